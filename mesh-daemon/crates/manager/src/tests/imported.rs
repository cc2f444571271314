//! Tests of services that an import has created.

use mesh_model::constraint::FORMER_ID_LABEL;
use mesh_model::container::MountKind;
use mesh_model::import::Imported;
use mesh_model::node::Availability;
use mesh_model::task::RestartCondition;

use super::homes::{pending, place, set};
use super::*;

fn imported(imported: &Imported, change: impl Fn(&mut ServiceSpec)) -> Fixture {
    let (mut world, mut spec) = (Fixture::new(3), ServiceSpec::default());
    spec.annotations.name = "db".to_owned();
    change(&mut spec);
    world.write(|tx| tx.create(Service { imported: Some(imported.clone()), ..Service::new(SERVICE, spec.clone()) }));
    world.pass_time(1.0);
    world
}

#[test]
fn even_with_move_a_slot_waits_for_its_former_node_until_the_finish() {
    for kind in [MountKind::Volume, MountKind::Bind] {
        let homes = [(1, NodeId::from_u128(3))].into();
        let mut world = imported(&Imported { homes, has_completed: false }, |spec| {
            super::homes::cache(spec);
            spec.task.container.mounts[0].kind = kind;
        });
        assert_eq!(place(&world), (3, String::new()));
        set(&mut world, 3, Availability::Drain);
        world.pass_time(120.0);
        assert!(world.running().is_empty() && pending(&world).contains("drained"), "{}", pending(&world));
        world.write(|tx| tx.modify::<Service>(SERVICE, |it| it.imported = None));
        world.pass_time(10.0);
        assert_ne!(place(&world).0, 3);
    }
}

#[test]
fn what_has_run_under_docker_runs_again_only_with_an_update() {
    let job = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 3 };
    for mode in [job, ServiceMode::GlobalJob, ServiceMode::Replicated { replicas: 3 }, ServiceMode::Global] {
        let mut world = imported(&Imported { has_completed: true, ..Imported::default() }, |spec| {
            (spec.mode, spec.task.restart.condition) = (mode, RestartCondition::OnFailure);
        });
        world.write(|tx| tx.modify::<Service>(SERVICE, |it| it.imported = Some(Imported::default())));
        world.new_leader();
        world.pass_time(60.0);
        assert_eq!(
            Vec::from_iter(world.tasks().iter().map(|it| it.status.state)),
            [TaskState::Complete; 3],
            "{mode:?}"
        );
        let view = world.store.view();
        assert!(view.tasks().iter().all(|it| it.status.message == "ran under Docker"), "{mode:?}");
        world.change(image("new"));
        world.pass_time(1.0);
        // A simulated job completes at once.
        let has_run =
            |it: &&Arc<Task>| it.status.state >= TaskState::Running && it.status.message != "ran under Docker";
        assert_eq!(world.store.view().tasks().iter().filter(has_run).count(), 3, "{mode:?}");
    }
}

#[test]
fn a_one_shot_service_does_not_run_again_for_what_would_replace_no_task() {
    for mode in [ServiceMode::Replicated { replicas: 3 }, ServiceMode::Global] {
        let mut world = imported(&Imported { has_completed: true, ..Imported::default() }, |spec| {
            (spec.mode, spec.task.restart.condition) = (mode, RestartCondition::None);
        });
        let before = world.tasks();
        world.change(|spec| spec.task.placement.platforms = vec![Default::default()]);
        world.pass_time(10.0);
        assert_eq!((before.len(), world.tasks()), (3, before), "{mode:?}");
    }
}

#[test]
fn constraints_match_the_id_and_the_engine_labels_that_a_node_had_under_docker() {
    for (constraint, expected) in
        [("node.id==former", &[2][..]), ("node.id!=former", &[1, 3]), ("engine.labels.a==b", &[2])]
    {
        let mut world = Fixture::new(3);
        let labels =
            [(FORMER_ID_LABEL, "former"), ("engine.labels.a", "b")].map(|(key, it)| (key.to_owned(), it.to_owned()));
        world.on_node(2, |node| node.spec.annotations.labels.extend(labels.clone()));
        world.with_service(|spec| {
            (spec.mode, spec.task.placement.constraints) = (ServiceMode::Global, vec![constraint.to_owned()])
        });
        assert_eq!(Vec::from_iter(world.on_nodes().into_keys()), expected, "{constraint}");
    }
}
