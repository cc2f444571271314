//! Histories of services with volumes, each with its outcome. [`super::volume_steps`] has the words.

use super::volume_steps::Swarm;

/// Each line has steps, and after `=>` the start of the outcome: the node with `ok` or its notice, why the slot waits, or the refusal
/// of the last step. The first service begins on node 3. Left to itself, the scheduler takes node 1.
#[track_caller]
fn check(table: &str) {
    let mut wrong = Vec::new();
    for (steps, expected) in table.lines().filter_map(|line| line.trim().split_once(" => ")) {
        let (mut swarm, mut steps_left) = (Swarm::new(), steps.split(", "));
        swarm.begin(steps_left.next().unwrap());
        let refusal = steps_left.map(|step| swarm.play(step).err()).last().flatten();
        let outcome = refusal.map_or_else(|| swarm.outcome(), |why| format!("refused: {why}"));
        if !outcome.starts_with(expected) {
            wrong.push(format!("{steps} => {outcome}\n    not {expected}"));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn without_a_label_a_replica_waits_for_the_files_that_it_has_written() {
    check(
        "db data, drain 3 => waits for node node3, which has its data: the node is drained
         db data, off 3, minutes 9 => waits for node node3, which has its data: the node is down; bring that node back, or give
         db data, off 3, up 3 => 3 ok
         db data, off 3, choose db 2 => 2 ok
         db data, drain 3, db data move => 1 data stayed on node node3
         db data, db data =0, db data @1 => waits for node node3
         db data, lose 3 => waits for node node3, which has its data: the node was removed
         db data /srv, rejoin 3 => 3 ok
         db /srv, force db => 3 ok
         db /srv, drain 3 => waits for node node3
         db /srv, -db, pg /srv => 3 ok
         db a=/dev/sdb, drain 3 => waits for node node3
         db data lazy, write db, drain 3 => waits for node node3
         db data saves, drain 3 => waits for node node3
         db data saves, drain 3, up 3 => 3 ok
         db data, db data:ro, drain 3 => waits for node node3
         db part-{{.Task.Slot}}, db part-{{.Task.Slot}} =2, off 1 => 3 ok | waits for node node1
         db data =2, drain 3 => waits for node node3
         db data, backup, crash db, restore => waits after a restore
         db /srv lazy, backup, write db, crash db, restore => waits after a restore
         db data, backup, crash db, restore, db data wait => waits after a restore
         db data lazy, backup, write db, crash db, restore => waits after a restore
         db data, backup, move data 2, idle, idle, idle, restore, force db => 2 ok
         db data, backup, crash db, restore, force db, rollback db, backup, crash db, restore, rollback db => waits after",
    );
}

#[test]
fn without_a_label_a_replica_moves_if_it_has_no_files_to_lose() {
    check(
        "db data lazy, force db => 3 ok
         db data lazy, drain 3 => 1 ok
         db data lazy, off 3 => 1 ok
         db /srv lazy, drain 3 => 1 ok
         db /nfs, off 3 => 1 ok
         db /srv:ro, drain 3 => 1 ok
         db part-{{.Task.Slot}}, db part-{{.Task.Slot}} =2, lose 3 => 2 data stayed on node node3: the volume here started without it | 1 ok
         db part-{{.Task.Slot}}, db part-{{.Task.Slot}} =2, off 1, lose 3 => waits for node node3
         web data lazy, worker data lazy, drain 3, force web => 1 ok
         web data lazy, worker data lazy, drain 3, force worker => 1 ok
         fill 3 site, web site:ro, drain 3 => 1 data stayed on node node3",
    );
}

#[test]
fn scaling_does_not_split_the_files_of_a_lone_replica() {
    check(
        "db data, db data =2 => refused: its one replica has files in data
         db data wait, db data wait =2 => refused: its one replica has files in data
         db /srv, db /srv =3 => refused: its one replica has files in /srv
         db data, db data =0, db data =2 => refused: its one replica
         db data, -db, db data =2 => refused: its one replica
         db data, db data move =2 => 3 ok | 1 ok
         db data lazy, db data lazy =2 => 3 ok | 1 ok
         db /nfs, db /nfs =2 => 3 ok | 1 ok
         db part-{{.Task.Slot}}, db part-{{.Task.Slot}} =2 => 3 ok | 1 ok
         db data =2, db data =1, db data =3 => 3 ok | 3 ok | 1 ok",
    );
}

#[test]
fn volumes_that_are_needed_together_stay_together_or_the_move_is_named() {
    check(
        "db rows, dump rows:ro uploads:ro job, app uploads => 3 ok
         db rows, app uploads, dump rows:ro uploads:ro job => refused: volume uploads is on node node1, apart from its other data on node node3; run `meshctl volume move uploads --to node3 --from node1`
         db rows, app uploads, move uploads 3, idle, idle, dump rows:ro uploads:ro job => 3 ok
         db rows, dump rows:ro uploads:ro job, app uploads, move rows 2, idle, idle, force dump => 2 ok
         db rows, dump rows:ro uploads:ro job, app uploads @1, force dump => refused: volume uploads is on node node1
         db rows, drain 3, dump rows:ro uploads:ro job, app uploads @1, crash dump => rejected: volume uploads is on node node1
         db rows, app uploads, app uploads rows:ro => refused: volume
         db rows, dump rows:ro job @1 => refused: volume rows has data on node node3, which the service's constraints exclude
         collect static job, web static:ro =3 => 3 ok | 3 ok | 3 ok
         collect static job, web static =2 => 3 ok | 3 ok
         app static, web static:ro =2 => 3 ok | 3 ok
         app static, web static:ro, drain 3 => waits for node node3
         web static:ro, collect static job, drain 3, force web => waits for node node3
         fill 1 certs, fill 2 certs, web certs:ro =2 => 2 ok | 1",
    );
}

#[test]
fn the_latest_copy_of_an_existing_service_is_protected() {
    check(
        "db data, db data =0, rm 3 data => refused: Latest
         db data move, db data move =0, rm 3 data => refused: Latest
         db data, drain 3, rm 3 data => refused: Latest
         db data-{{.Task.Slot}} =2, db data-{{.Task.Slot}} =1, rm 3 data-2 => refused: Latest
         db data, -db, rm 3 data => refused: free
         db data, -db, pg data =0, rm 3 data => refused: Latest
         db data, db other, rm 3 data => refused: free
         db data ignore, db data ignore =0, rm 3 data => refused: free
         db data, fill 1 data, rm 1 data => refused: free
         db data move, drain 3, rm 3 data => refused: Superseded
         db data, backup, move data 2, idle, idle, idle, restore, rm 2 data => refused: Latest
         db data, db data =0, rejoin 3, rm 3 data => refused: Latest
         agent {{.Node.Hostname}}-logs global, drain 2, rm 2 node2-logs => refused: Latest",
    );
}

#[test]
fn a_new_service_finds_the_latest_data_of_its_volumes_or_says_where_that_stayed() {
    check(
        "db data, -db, pg data => 3 ok
         db data move, -db, pg data move, pg data move @2, -pg, db data => 2 data stayed on node node3
         db data wait, -db, tool data move @2, -tool, db data wait => 3 ok
         db data wait, -db, tool data move @2, -tool, pg data wait => 3 node node2 has another copy
         db data, -db, dump data job move @2, -dump, db data => 3 ok
         db data dumps, -db, tool dumps move @2, -tool, pg data dumps => 3 node node2 has another copy
         tool dumps, -tool, pg data dumps => 3 ok
         tool data, -tool, pg data:ro => 3 ok
         db {{.Service.Name}}, -db, pg {{.Service.Name}} => 1 ok
         db {{.Service.Name}}, -db, pg db => 3 ok
         db data-1, -db, pg data-{{.Task.Slot}} => 3 ok
         db data-{{.Task.Slot}} =2, -db, pg data-2 => 3 ok
         db /srv wait, -db, pg /srv/ wait => 3 ok
         db /srv wait, pg /srv wait => 3 ok
         db a=/srv wait, -db, pg b=/srv wait => 3 ok
         db a=/dev/sdb wait, -db, pg b=/dev/sdb wait => 3 ok
         db a=/dev/sdb wait, pg b=/dev/sdb wait => 3 ok
         db a=/dev/sdb wait, pg b=/dev/sdb wait @1 => 1 ok
         db a /dev/shm wait, pg b /dev/shm wait => 1 ok
         db /srv wait, -db, pg /srv wait @1 => 1 data stayed on node node3
         db a /etc:ro wait, -db, pg b /etc:ro wait => 1 ok
         db data wait, -db, pg data more wait => 3 ok
         db data /srv wait, -db, pg /srv wait => 3 ok
         a a dumps wait, b b dumps wait @2, -a, -b, c a dumps more wait => 3 node node2 has another copy
         db data, db data =0, pg data => 3 ok
         db data, db other, pg data => 3 ok
         old data, old data =0, cur data move, cur data move @2, -cur, -old, new data => 2 node node3 has another copy
         e3 data wait, e1 data wait @1 => 1 ok
         e3 data wait @3, e1 data wait @1, -e3, -e1, e3 data wait @3 => 3 ok
         db data wait, -db, pg data wait @2 => refused: volume data has data on node node3
         db data wait, cut 3, -db, pg data wait => waits for node node3",
    );
}

#[test]
fn services_and_jobs_that_share_a_volume_run_together() {
    check(
        "db data, web data => 3 ok
         db data wait, web data => 3 ok
         fill 3 html, web html:ro =2 => 3 ok | 3 ok
         collect html job, -collect, web html:ro =2 => 3 ok | 3 ok
         db data wait, dump data job => 3 ok
         db /srv, dump /srv:ro job => 3 ok
         db /srv, dump /srv /backups job => 3 ok
         db /srv, drain 3, dump /srv:ro job => waits for node node3
         db /srv, -db, dump /srv:ro job => 1 ok
         db /logs, z z, dump z /logs job => 1 ok
         db data wait, drain 3, dump data job => waits for node node3
         db data, web data @1 => 1 ok
         db data, z z, dump data z job move => 3 data stayed on node node1: volume z
         db data, z z, both data z move => 3 data stayed on node node1: volume z
         db data, z z, both data z wait => refused: volume z is on node node1, apart from its other data
         db data, z z, move z 3, idle, idle, both data z wait => 3 ok
         db data, web data @1, web data => 1 ok
         db data, web data @1, web data, force db => 3 ok
         db data move, web data move, drain 3, force db => 1 ok
         db data move, web data move, drain 3, force web => 1 ok",
    );
}

#[test]
fn a_slot_finds_data_that_was_copied_to_a_node() {
    check(
        "fill 2 data, db data => 2 ok
         fill 2 data, mute 3, db data => 2 ok
         off 2, db data => 1 ok
         fill 2 data, look 3 data, db data wait => 2 ok
         fill 1 data, fill 2 data, db data wait => 2 node node1 has another copy
         fill 3 data, db data wait @2 => refused: volume data has data on node node3, which the service's constraints exclude
         fill 3 data, db data move @2 => 2 data stayed on node node3
         fill 3 data, look 2 data, db data wait @2 => refused: volume data has data on node node3
         fill 3 data, create 2 data, db data wait @2 => 2 data stayed on node node3
         db data wait, db data wait =0, fill 2 data, db data wait => 3 ok
         db data wait, db data wait =0, fill 2 data, wipe 3 data, db data wait @2 => 2 its data was not on node node3
         db data wait, db data wait =0, fill 2 data, wipe 3 data, db data wait => refused: volume data is empty or gone on node node3
         db data wait, db data wait =0, wipe 3 data, mute 2, db data wait => refused: volume data is no longer on node node3, and node node2
         db data wait, -db, wipe 3 data, db data wait => 3 its data was not on node node3: it started with an empty volume
         db a=/dev/sdb wait, db a=/dev/sdb wait =0, fill 2 a, db a=/dev/sdb wait => 3 ok
         db data wait, rejoin 3 => 3 ok
         db data wait, off 3, wipe 3 data, rejoin 3 => waits for node node3, which has its data: the node was removed
         db data wait, off 3, choose db 2 => 2 ok
         db data wait, choose db 2 => refused: db.1 runs on node node3",
    );
}

#[test]
fn after_a_restore_a_slot_goes_where_it_ran_last_or_waits_for_the_user() {
    check(
        "db data wait, backup, restore, crash db => 3 ok
         db data wait, backup, crash db, restore => waits after a restore: its data was last seen on node node3
         db data wait, backup, crash db, restore, db data wait =0, db data wait => waits after a restore
         db data wait, backup, crash db, restore, force db => 3 ok
         db data wait, backup, crash db, restore, force db, rollback db => 3 ok
         db data wait, backup, crash db, restore, force db, -db, pg data wait => 3 ok
         db data wait, backup, crash db, restore, db data move, db data wait, crash db => 3
         db data wait, backup, mute 2, restore, crash db => waits after a restore
         db data wait, backup, mute 2, restore, minutes 3, crash db => 3 ok
         db data wait, backup, crash db, restore, mute 2, force db => refused: node node2 has not answered
         db data wait, backup, crash db, restore, mute 2, db data move => refused: node node2 has not answered
         db data wait, backup, move data 2, idle, idle, idle, restore, force db => 2 ok
         db data wait, backup, off 3, choose db 2, up 3, restore, force db => 2 ok
         db data wait, backup, cut 3, choose db 2, restore, up 3 => waits
         db data wait, backup, off 3, choose db 2, -db, pg data wait, up 3, restore, force db => 2 ok
         db data wait, backup, db new wait, restore, force db => refused: the service has changed to volume new on node node3
         db data wait, backup, db new wait, restore, db new wait force => 3 ok
         db data wait, backup, off 3, wipe 3 data, restore, up 3, force db => refused: volume data is not on node node3
         db data wait, backup, off 3, wipe 3 data, restore, up 3, create 3 data, force db => 3 ok
         db data wait, backup, restore, rejoin 3, force db => 3 ok
         db data wait, restore, db data wait => 3 ok
         db data wait, restore, mute 2, db data wait => refused: volume data may have data from before the recovery
         db data wait, restore, mute 2, db data wait @3 => 3 ok
         db data wait, restore, mute 2, db data move => 3 hosts that do not answer
         db data move, backup, crash db, restore => 3 placed as a restored backup says
         db data move, backup, drain 3, restore => 1 a restored backup had its data on node node3",
    );
}

#[test]
fn a_move_takes_its_slots_along_or_leaves_them_where_they_were() {
    check(
        "db data wait, move data 2, idle => waits
         db data wait, move data 2, idle, idle => 2 ok
         db data, web data, move data 2, idle, idle => 2 ok
         db data wait, drain 3, move data 2, idle, idle => 2 ok
         db data wait, db data wait =0, db data wait @2, create 2 data, minutes 3, move data 2, idle, idle => 2 ok
         db data wait @3, move data 2 => refused: the constraints of service db exclude node node2
         db data, move data 2, off 2, idle => 3 ok
         db data, move data 2, idle, off 2 => 3 ok
         db data wait, move data 2, idle, idle, off 3 => 2 ok
         db data move, move data 2, idle, idle, idle, drain 1, drain 2 => 3 data stayed on node node2
         db data /srv wait, move data 2 => refused: service db has data in /srv",
    );
}

#[test]
fn a_move_outlasts_the_restart_of_a_daemon_in_each_phase() {
    use mesh_model::node::NodeState::{Disconnected, Ready, Unknown};
    for (node, state) in [(2, Disconnected), (2, Unknown), (3, Disconnected)] {
        let mut swarm = Swarm::new();
        swarm.begin("db data wait");
        for step in ["move data 2", "idle", "idle", "idle"] {
            swarm.play(step).unwrap();
            [state, Ready].into_iter().for_each(|state| swarm.world.on_node(node, |it| it.status.state = state));
        }
        assert_eq!(swarm.outcome(), "2 ok", "{node} {state:?}");
    }
}
