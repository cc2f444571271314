//! How much of the layers a run covers.

/// The tests that a run takes from each layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// Of the netns layer only [`SELECTED`], and neither [`SLOW`] nor doctests.
    Selection,
    /// What [`Self::Whole`] has beyond the selection.
    Rest,
    /// All tests that are not ignored.
    Whole,
    /// Also the slow ones and the variants.
    Long,
}

/// Parts of the names of netns tests: the main way through each area, and what guards users' data.
pub(super) const SELECTED: &[&str] = &[
    "a_task_resolves_by_its_own_node",
    "runtime::",
    "tasks_of_two_nodes_reach_each_other",
    "every_node_answers_for_every_task_and_the_task_sees",
    "a_vip_answers_on_every_port",
    "a_task_reaches_the_outside_and_its_node",
    "a_connection_outlives_the_drain_of_its_task",
    "no_packet_is_lost_when_another_version_takes_over",
    "a_removed_packet_path_leaves_nothing",
    "the_tutorial_works_as_it_is_written",
    "swarm::released::",
    "updates_of_both_orders_scaling_and_draining",
    "daemons_end_crash_and_hang",
    "a_swarm_is_begun_again_from_its_backup",
    "tasks_of_a_later_deployment_serve",
    "a_slot_stays_with_its_data",
    "a_volume_moves_with_all_that_it_has",
    "two_services_that_keep_data_never_write",
    "an_address_outlasts_the_only_manager",
    "a_locked_manager_waits_for_its_key",
];

/// Unit and cluster tests that fill a limit, damage a file at every place or simulate minutes, which takes long without optimisation.
pub(super) const SLOW: [&str; 7] = [
    "a_leader_whose_port_is_closed",
    "a_leader_without_a_quorum_sends",
    "a_log_of_large_entries_is_cut",
    "whoever_writes_beside_others",
    "a_file_that_is_too_long_says",
    "a_damaged_file_is_named_and_never",
    "many_addresses_are_remembered",
];

#[test]
fn every_selected_test_exists() {
    use crate::command;
    for part in SELECTED {
        let module = part.strip_suffix("::").and_then(|path| path.rsplit(':').next());
        let declaration = module.map_or(format!("fn {part}"), |module| format!("mod {module};"));
        command::read(command::program("grep").args(["-r", &declaration, "tests/netns"])).unwrap();
    }
}
