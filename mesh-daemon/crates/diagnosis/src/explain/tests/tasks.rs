//! What the tasks and the update of a service show.

use super::*;

#[tokio::test]
async fn a_waiting_task_and_a_rolled_back_update_have_their_causes() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    let task = swarm.add("web", &["open"], &none).add("pinned", &["open"], &none).task();
    (task.node_id, task.status.state, task.status.err) = (None, TaskState::Pending, "no suitable node".to_owned());
    task.spec.placement.constraints = vec![format!("node.id=={}", NodeId::from_u128(4))];
    let mut failed = Task { id: TaskId::from_u128(99), ..swarm.add("back", &["open"], &none).task().clone() };
    (failed.status.state, failed.spec.force_update) = (TaskState::Failed, 1);
    "dockerexec: unhealthy container".clone_into(&mut failed.status.err);
    swarm.tasks.push(failed);
    swarm.service().update_status =
        Some(UpdateStatus { state: UpdateState::RollbackCompleted, ..UpdateStatus::default() });
    let cases = [
        ("web pinned 80", Level::Broken, "; its constraints are node.id=="),
        ("web pinned 80", Level::Broken, "; node4 is drained ->"),
        ("web back 80", Level::Warning, "its update was rolled back; back.1 on node2: dockerexec: unhealthy"),
    ];
    swarm.check(&cases).await;
}

#[tokio::test]
async fn an_update_that_hangs_is_named_and_the_way_is_that_of_the_old_tasks() {
    let (mut swarm, none) = (Swarm::default(), json!([]));
    swarm.add("web", &["open"], &none).add("far", &["other"], &none);
    for (name, state, error) in [("full", TaskState::Pending, "no suitable node"), ("sick", TaskState::Starting, "")] {
        let old = swarm.add(name, &["open"], &port(8001, "ingress")).task().clone();
        let mut new = Task { id: TaskId::from_u128(old.id.to_u128() + 100), ..old.clone() };
        (new.status.state, new.status.err) = (state, error.to_owned());
        swarm.tasks.push(new);
        let service = swarm.service();
        service.spec.task.networks[0].network_id = network_id("other");
        service.update_status = Some(UpdateStatus::begun(Timestamp::UNIX_EPOCH));
        let endpoint = service.endpoint.as_mut().unwrap();
        let former = json!({"spec_version": old.spec_version, "protocol": Protocol::Tcp, "published_port": 8001, "target_port": 80});
        (endpoint.ports[0].target_port, endpoint.former_targets) = (81, vec![from_value(former).unwrap()]);
    }
    swarm.elapsed = std::time::Duration::from_secs(61);
    let cases = [
        ("web full 80", Level::Warning, "its update hangs, and the old tasks serve; full.1 on node2: no suitable node"),
        ("web sick 80", Level::Warning, "its update hangs, and the old tasks serve; sick.1 on node2 is still"),
        ("web full 80", Level::Warning, "still runs in its former networks"),
        ("far full 80", Level::Broken, "full is in open, and far is in other"),
        ("outside full 8001", Level::Warning, "its update hangs"),
    ];
    swarm.check(&cases).await;
}

#[tokio::test]
async fn power_cuts_are_no_crash_loop() {
    for (error, level, text) in [(mesh_model::reason::LOST, Level::Ok, "1/1"), ("exit", Level::Broken, "crash loop")] {
        let mut swarm = Swarm::default();
        let mut ended = swarm.add("web", &["open"], &json!([])).task().clone();
        (ended.status.state, ended.status.err) = (TaskState::Failed, error.to_owned());
        swarm.tasks.extend((1..=3).map(|id| Task { id: TaskId::from_u128(id), ..ended.clone() }));
        swarm.check(&[("web web 80", level, text)]).await;
    }
}

#[tokio::test]
async fn rejected_tasks_break_nothing_once_their_successor_runs() {
    let mut swarm = Swarm::default();
    let mut ended = swarm.add("web", &["open"], &json!([])).task().clone();
    (ended.status.state, ended.status.err) = (TaskState::Rejected, "no such image".to_owned());
    swarm.tasks.extend((1..=3).map(|id| Task { id: TaskId::from_u128(id), ..ended.clone() }));
    swarm.check(&[("web web 80", Level::Warning, "1/1 tasks run")]).await;
}

#[tokio::test]
async fn a_crash_loop_breaks_no_way_to_a_task_that_has_run_for_a_minute() {
    for (state, slot, lifetime, level, text) in [
        (TaskState::Failed, 1, 1, Level::Warning, "1/1 tasks run again for a minute or more, after 3 ends"),
        (TaskState::Failed, 2, 1, Level::Warning, "1/2 tasks run, in a crash loop"),
        (TaskState::Complete, 1, 1, Level::Warning, "exited with 0"),
        (TaskState::Complete, 1, 70, Level::Ok, "1/1 tasks run"),
    ] {
        let mut swarm = Swarm { elapsed: std::time::Duration::from_secs(90), ..Swarm::default() };
        let mut ended = swarm.add("web", &["open"], &json!([])).task().clone();
        swarm.service().spec.mode = mesh_model::service::ServiceMode::Replicated { replicas: slot };
        (ended.status.state, ended.slot) = (state, slot);
        ended.status.timestamp = Timestamp::from_second(lifetime).unwrap();
        swarm.tasks.extend((1..=3).map(|id| Task { id: TaskId::from_u128(id), ..ended.clone() }));
        swarm.check(&[("web web 80", level, text)]).await;
    }
}

#[tokio::test]
async fn an_update_that_waits_for_what_its_old_task_has_is_told_to_stop_that_first() {
    for (reserved, advice) in [(1 << 30, "the old task keeps its reservation"), (0, "or ask for less")] {
        let mut swarm = Swarm { elapsed: std::time::Duration::from_secs(6), ..Swarm::default() };
        let old = swarm.add("web", &["open"], &json!([])).task();
        old.spec.resources.reservations.memory_bytes = reserved;
        let mut new = Task { id: TaskId::from_u128(99), starts_first: true, ..old.clone() };
        new.status.state = TaskState::Pending;
        "no suitable node (insufficient resources on 2 nodes)".clone_into(&mut new.status.err);
        swarm.tasks.push(new);
        swarm.check(&[("web web 80", Level::Warning, advice)]).await;
    }
}

#[tokio::test]
async fn a_periodic_service_is_healthy_between_runs_that_end_well() {
    const HOUR: u64 = 3600;
    let (waits, starts) = (TaskState::Ready, TaskState::Running);
    for (delay, end, desired, elapsed, expected) in [
        (HOUR, TaskState::Complete, waits, 1800, Some((Level::Ok, "runs again after its restart delay of 1h"))),
        (HOUR, TaskState::Complete, starts, HOUR + 5, None),
        (HOUR, TaskState::Complete, starts, HOUR + 90, Some((Level::Broken, "backup.1 on node2 is still ready"))),
        (HOUR, TaskState::Failed, waits, 1800, Some((Level::Broken, "non-zero exit (1); its restart delay is 1h"))),
        (5, TaskState::Complete, waits, 1, Some((Level::Broken, "its program has exited with 0"))),
    ] {
        let mut swarm = Swarm::default();
        swarm.add("backup", &["open"], &json!([])).service().spec.task.restart.delay =
            std::time::Duration::from_secs(delay);
        let last = swarm.task();
        last.spec.restart.delay = std::time::Duration::from_secs(delay);
        let mut next = Task { id: TaskId::from_u128(999), desired_state: desired, ..last.clone() };
        next.status.state = TaskState::Ready;
        (last.desired_state, last.status.state) = (TaskState::Shutdown, end);
        last.status.err = if end == TaskState::Failed { "task: non-zero exit (1)" } else { "" }.to_owned();
        swarm.tasks.push(next);
        let view = swarm.store().await.view();
        let Party { service, tasks, .. } = &Party::find(&view, "backup").unwrap();
        let now = Timestamp::UNIX_EPOCH + std::time::Duration::from_secs(elapsed);
        let found = Examined::new(&view, service, tasks, &swarm.inspections, now).tasks();
        let is_expected =
            |it: &Finding| expected.is_some_and(|(level, text)| it.level == level && it.found.contains(text));
        assert!(found.as_ref().map_or(expected.is_none(), is_expected), "{expected:?}: {found:?}");
    }
}

#[tokio::test]
async fn the_update_of_a_periodic_service_is_not_paused_for_a_failure_that_it_has_mended() {
    let mut swarm = Swarm::default();
    let service = swarm.add("backup", &["open"], &json!([])).service();
    service.spec.task.restart.delay = std::time::Duration::from_secs(60);
    let spec = service.spec.task.clone();
    swarm.task().status.state = TaskState::Failed;
    let mut new = Task { id: TaskId::from_u128(999), spec, ..swarm.task().clone() };
    new.status.state = TaskState::Complete;
    swarm.tasks.push(new);
    for state in [UpdateState::Paused, UpdateState::RollbackPaused] {
        swarm.service().update_status = Some(UpdateStatus { state, ..UpdateStatus::begun(Timestamp::UNIX_EPOCH) });
        let view = swarm.store().await.view();
        let Party { service, tasks, .. } = &Party::find(&view, "backup").unwrap();
        let (inspections, now) = (&swarm.inspections, Timestamp::UNIX_EPOCH);
        let found = Examined::new(&view, service, tasks, inspections, now).update().unwrap();
        assert!(found.level == Level::Warning && found.fix.contains("deploy the same spec again"), "{found:?}");
    }
}

#[tokio::test]
async fn a_paused_update_whose_new_task_has_recovered_is_a_warning() {
    let mut swarm = Swarm::default();
    let mut failed = Task { id: TaskId::from_u128(99), ..swarm.add("web", &["open"], &json!([])).task().clone() };
    (failed.desired_state, failed.status.state) = (TaskState::Shutdown, TaskState::Failed);
    swarm.tasks.push(failed);
    swarm.service().update_status = Some(UpdateStatus { state: UpdateState::Paused, ..UpdateStatus::default() });
    let view = swarm.store().await.view();
    let Party { service, tasks, .. } = &Party::find(&view, "web").unwrap();
    for (seconds, level) in [(10, Level::Broken), (70, Level::Warning)] {
        let (inspections, now) = (&swarm.inspections, Timestamp::from_second(seconds).unwrap());
        assert_eq!(Examined::new(&view, service, tasks, inspections, now).update().unwrap().level, level);
    }
}

#[tokio::test]
async fn a_periodic_run_that_has_lost_a_process_or_was_the_last_is_named() {
    let mut swarm = Swarm::default();
    swarm.add("backup", &["open"], &json!([])).service().spec.task.restart.delay = std::time::Duration::from_hours(24);
    let (spec, task) = (swarm.service().spec.task.clone(), swarm.task());
    (task.spec, task.desired_state, task.status.state) = (spec, TaskState::Shutdown, TaskState::Complete);
    for (error, is_last, expected) in [
        ("task: a process was killed: out of memory", false, "its work may be incomplete"),
        ("not restarted: the limit of 1 attempts is reached", true, "--restart-max-attempts 0"),
        ("", false, "no other is on its way"),
    ] {
        let task = swarm.task();
        (task.status.err, task.is_last_attempt) = (error.to_owned(), is_last);
        let view = swarm.store().await.view();
        let Party { service, tasks, .. } = &Party::find(&view, "backup").unwrap();
        let (inspections, now) = (&swarm.inspections, Timestamp::from_second(7200).unwrap());
        let examined = Examined::new(&view, service, tasks, inspections, now);
        let found = format!("{:?}", examined.killed_run().or(examined.tasks()));
        assert!(found.contains(expected), "{found}");
    }
}

#[tokio::test]
async fn a_task_that_is_not_restarted_is_missed_unless_it_has_done_its_work() {
    use mesh_model::service::ServiceMode::{Global, GlobalJob, Replicated};
    let (failed, complete, one) = (TaskState::Failed, TaskState::Complete, Replicated { replicas: 1 });
    for (mode, node, end, expected) in [
        (Global, 2, failed, Some(Level::Broken)),
        (GlobalJob, 2, failed, Some(Level::Broken)),
        (one, 2, failed, Some(Level::Broken)),
        (Global, 4, failed, Some(Level::Warning)),
        (GlobalJob, 2, complete, None),
        (one, 2, complete, None),
    ] {
        let mut swarm = Swarm::default();
        let spec = &mut swarm.add("app", &["open"], &json!([])).service().spec;
        (spec.mode, spec.task.restart.condition) = (mode, mesh_model::task::RestartCondition::OnFailure);
        let (spec, task) = (spec.task.clone(), swarm.task());
        (task.spec, task.desired_state, task.status.state) = (spec, TaskState::Shutdown, failed);
        (task.node_id, task.slot) = (Some(NodeId::from_u128(node)), (mode == one).into());
        let earlier = task.clone();
        (task.is_last_attempt, task.status.state) = (true, end);
        // The store stamps each with the same time, so the last one has the highest id.
        swarm.tasks.extend((1..=3).map(|id| Task { id: TaskId::from_u128(id), ..earlier.clone() }));
        let view = swarm.store().await.view();
        let Party { service, tasks, .. } = &Party::find(&view, "app").unwrap();
        let (inspections, now) = (&swarm.inspections, Timestamp::UNIX_EPOCH);
        let found = Examined::new(&view, service, tasks, inspections, now).tasks();
        assert_eq!(found.as_ref().map(|it| it.level), expected, "{mode:?} {node} {end}: {found:?}");
    }
}

#[tokio::test]
async fn a_rollback_is_advised_only_to_the_spec_that_still_serves() {
    // Specs are told apart by `force_update`: 0 serves, 1 has failed, and 2 is the present one, which has failed too.
    for (previous, is_advised) in [(0, true), (1, false), (2, false)] {
        let mut swarm = Swarm::default();
        let good = swarm.add("s_web", &["open"], &json!([])).task().clone();
        let service = swarm.service();
        service.update_status = Some(UpdateStatus { state: UpdateState::Paused, ..UpdateStatus::default() });
        service.spec.task.force_update = previous;
        service.previous_spec = Some(Box::new(service.spec.clone()));
        service.spec.task.force_update = 2;
        for number in [1, 2] {
            let mut failed = Task { id: TaskId::from_u128(number.into()), slot: 2, ..good.clone() };
            (failed.spec.force_update, failed.status.state) = (number, TaskState::Failed);
            swarm.tasks.push(failed);
        }
        let view = swarm.store().await.view();
        let Party { service, tasks, .. } = &Party::find(&view, "s_web").unwrap();
        let (inspections, now) = (&swarm.inspections, Timestamp::UNIX_EPOCH);
        let fix = Examined::new(&view, service, tasks, inspections, now).update().unwrap().fix;
        assert!(
            fix.contains(if is_advised { "service rollback s_web" } else { "stack history s" }),
            "{previous}: {fix}"
        );
    }
}

#[tokio::test]
async fn the_paused_update_of_a_migration_that_has_succeeded_since_is_a_warning() {
    let mut swarm = Swarm::default();
    let done = swarm.add("migrate", &["open"], &json!([])).task();
    (done.desired_state, done.status.state) = (TaskState::Shutdown, TaskState::Failed);
    let failed = Task { id: TaskId::from_u128(1), ..done.clone() };
    (done.status.state, done.is_last_attempt) = (TaskState::Complete, true);
    swarm.tasks.push(failed);
    swarm.service().update_status = Some(UpdateStatus { state: UpdateState::Paused, ..UpdateStatus::default() });
    let view = swarm.store().await.view();
    let Party { service, tasks, .. } = &Party::find(&view, "migrate").unwrap();
    let (inspections, now) = (&swarm.inspections, Timestamp::UNIX_EPOCH);
    let found = Examined::new(&view, service, tasks, inspections, now).update().unwrap();
    assert!(found.level == Level::Warning && found.found.contains("a failure that has passed"), "{found:?}");
}

#[tokio::test]
async fn a_task_with_data_is_not_sent_to_another_node() {
    let mut swarm = Swarm::default();
    let task = swarm.add("web", &["open"], &json!([])).add("db", &["open"], &json!([])).task();
    (task.node_id, task.status.state, task.status.err) = (None, TaskState::Pending, "no suitable node".to_owned());
    task.spec.container.mounts = from_value(json!([{"source": "data", "target": "/data"}])).unwrap();
    swarm.service().spec.task = swarm.task().spec.clone();
    let claim = json!({"user": {"service": "db", "slot": 1, "rank": "service", "stamp": {}}, "state": "bound"});
    let (id, node) = (mesh_model::id::VolumeId::from_u128(1), NodeId::from_u128(4));
    let volume = json!({"id": id, "source": "data", "node": node, "hostname": "node4", "claims": [claim]});
    swarm.volumes.push(from_value(volume).unwrap());
    swarm
        .check(&[("web db 80", Level::Broken, "-> it has last run on node4, and starts without that data elsewhere")])
        .await;
}
