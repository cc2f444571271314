//! Scheduled jobs. The fixture's clock starts 40 s after a full minute.

use mesh_model::schedule::{RunResult, SCHEDULE_LABEL, ScheduleStatus, TIMEOUT_LABEL};
use proptest::prelude::*;

use super::*;

const ONCE: ServiceMode = ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 };

fn every_minute(mode: ServiceMode) -> Fixture {
    let mut world = Fixture::new(2);
    world.change(|spec| {
        (spec.mode, spec.annotations) = (mode, Annotations::named("web"));
        spec.annotations.labels.insert(SCHEDULE_LABEL.to_owned(), "* * * * *".to_owned());
    });
    world
}

impl Fixture {
    fn status(&self) -> ScheduleStatus {
        self.store.view().services().get(SERVICE).unwrap().schedule_status.clone().unwrap()
    }

    fn result(&self) -> Option<RunResult> {
        self.status().last_end.map(|(result, _)| result)
    }

    /// The tasks that have ever started.
    fn starts(&self) -> usize {
        BTreeSet::from_iter(self.log.iter().filter(|(_, state)| *state == TaskState::Starting).map(|(id, _)| id)).len()
    }

    fn set_clock_by(&mut self, seconds: i64) {
        self.clock.fetch_add(seconds * 1000, Ordering::Relaxed);
        self.settle();
    }
}

#[test]
fn only_the_clock_starts_a_run_and_the_last_runs_stay() {
    let mut world = every_minute(ONCE);
    world.change(image("next"));
    world.pass_time(19.9);
    assert_eq!(world.starts(), 0);
    world.pass_time(0.1);
    assert_eq!((world.starts(), world.result()), (1, Some(RunResult::Succeeded)));
    world.change(image("third"));
    (0..9).for_each(|_| world.set_clock_by(60));
    assert_eq!((world.starts(), world.tasks().len()), (10, 6));
}

#[test]
fn a_run_outlasts_an_update_and_the_next_is_skipped_until_a_timeout_ends_it() {
    let mut world = every_minute(ONCE);
    world.last_state = Some(TaskState::Running);
    world.set_clock_by(20);
    world.change(image("next"));
    world.set_clock_by(60);
    assert!(world.starts() == 1 && world.status().skipped_at.is_some(), "{:?}", world.states());
    world.change(|spec| drop(spec.annotations.labels.insert(TIMEOUT_LABEL.to_owned(), "70".to_owned())));
    world.pass_time(9.9);
    assert_eq!(world.result(), None);
    world.pass_time(0.1);
    assert_eq!((world.result(), world.states()[0].1), (Some(RunResult::TimedOut), TaskState::Shutdown));
    world.last_state = None;
    world.set_clock_by(50);
    assert_eq!((world.starts(), world.result()), (2, Some(RunResult::Succeeded)));
}

#[test]
fn a_job_without_replicas_skips_its_runs_and_never_succeeds() {
    let mut world = every_minute(ServiceMode::ReplicatedJob { max_concurrent: 0, total_completions: 0 });
    world.set_clock_by(60);
    assert!(world.result().is_none() && world.status().skipped_at.is_some(), "{:?}", world.status());
    world.change(|spec| spec.mode = ONCE);
    assert_eq!(world.starts(), 0);
    world.set_clock_by(60);
    assert_eq!((world.starts(), world.result(), world.status().skipped_at), (1, Some(RunResult::Succeeded), None));
}

#[test]
fn each_run_has_its_own_bounded_attempts() {
    let mut world = every_minute(ONCE);
    world.fails.lock().insert(String::new());
    for runs in 1..=2 {
        world.pass_time(60.0);
        assert_eq!(
            (world.starts(), world.result(), world.status().last_success),
            (4 * runs, Some(RunResult::Failed), None)
        );
    }
}

#[test]
fn a_run_without_a_node_takes_a_corrected_spec_and_gives_way_to_the_next() {
    let mut world = every_minute(ONCE);
    world.change(|spec| spec.task.placement.constraints = vec!["node.labels.none==1".to_owned()]);
    world.set_clock_by(20);
    world.set_clock_by(60);
    assert_eq!((world.result(), world.tasks().len()), (Some(RunResult::Failed), 1));
    world.change(|spec| spec.task.placement.constraints.clear());
    assert_eq!((world.starts(), world.result()), (1, Some(RunResult::Succeeded)));
}

#[test]
fn a_lost_node_fails_one_run_of_a_global_job_and_holds_up_no_other() {
    let mut world = every_minute(ServiceMode::GlobalJob);
    world.last_state = Some(TaskState::Running);
    world.set_clock_by(20);
    world.on_node(2, |node| node.status.state = NodeState::Down);
    world.last_state = None;
    world.settle();
    assert_eq!((world.starts(), world.result()), (2, Some(RunResult::Failed)));
    world.set_clock_by(60);
    assert_eq!((world.starts(), world.result()), (3, Some(RunResult::Succeeded)));
    world.write(|tx| tx.create(node(3)));
    world.settle();
    assert_eq!(world.starts(), 3, "a new node waits for the next run");
}

#[test]
fn a_restore_makes_up_no_run() {
    let mut world = every_minute(ONCE);
    world.clock.fetch_add(3_600_000, Ordering::Relaxed);
    let now = world.now();
    world.write(|tx| tx.modify::<Service>(SERVICE, |it| it.schedule_status.as_mut().unwrap().restore(now)));
    world.new_leader();
    assert_eq!(world.starts(), 0);
}

#[test]
fn after_a_clock_that_was_ahead_the_runs_go_on_from_now() {
    for seconds in [3600, 30 * 86_400] {
        let mut world = every_minute(ONCE);
        world.set_clock_by(seconds);
        world.set_clock_by(-seconds);
        assert_eq!(world.starts(), 1);
        world.set_clock_by(20);
        world.set_clock_by(60);
        assert_eq!(world.starts(), 3);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// A run follows exactly when the clock is in a minute that it has never reached, whoever leads, and whatever was written in part.
    #[test]
    fn leaders_neither_double_nor_lose_a_run(steps in prop::collection::vec((-150_i64..200, 0_u8..4), 1..24)) {
        let mut world = every_minute(ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 2 });
        let (mut reached, mut runs) = (world.now().as_second() / 60, 0);
        let mut latest = world.now().as_second();
        for (seconds, kind) in steps {
            // The clocks differ by no more than they may.
            let seconds = seconds.max(latest - 300 - world.now().as_second());
            latest = latest.max(world.now().as_second() + seconds);
            world.clock.fetch_add(seconds * 1000, Ordering::Relaxed);
            world.is_forgetful = kind == 0;
            if kind == 1 {
                // A leader whose writes arrive twice.
                let (now, pass) = (world.now(), world.controllers.pass(&world.view, world.now()));
                (0..2).for_each(|_| world.write(|tx| pass.actions.iter().try_for_each(|it| it.apply(tx, now))));
            }
            if kind == 2 {
                // A leader that is gone before it has written.
                world.controllers.pass(&world.view, world.now());
                world.replace_leader();
            }
            world.settle();
            let minute = world.now().as_second() / 60;
            (runs, reached) = (runs + usize::from(minute > reached), reached.max(minute));
            prop_assert_eq!(world.starts(), 2 * runs);
        }
    }
}
