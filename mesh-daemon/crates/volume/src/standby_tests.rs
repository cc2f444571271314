//! The decisions on standby copies, on a store that the tests write.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use mesh_model::container::{Mount, MountKind};
use mesh_model::id::{NodeId, ServiceId, VolumeId};
use mesh_model::meta::Meta;
use mesh_model::node::{Availability, Node, NodeState, Role};
use mesh_model::service::{Service, ServiceSpec};
use mesh_model::standby::{STANDBY_LABEL, Standby, StandbyCopy};
use mesh_model::volume::{Claim, ClaimState, FoundCopy, Volume};
use mesh_store::{Tx, View};

use super::{Registry, Slot, Survey};

const DB: ServiceId = ServiceId::from_u128(1);
const DATA: VolumeId = VolumeId::from_u128(1);
const TAKEN_AT: Timestamp = Timestamp::UNIX_EPOCH;

type Change = fn(&mut Tx);

fn node(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

fn after(seconds: i64) -> Timestamp {
    TAKEN_AT + SignedDuration::from_secs(seconds)
}

fn slot(tx: &Tx) -> Slot {
    Slot::of_service(tx.services().get(DB).unwrap(), 1).unwrap()
}

/// `db` has its data on the first of three nodes, and a standby copy with an interval of a minute on the second.
fn swarm(change: Change) -> Registry {
    let mut tx = Tx::draft(View::default());
    for number in 1..=3 {
        let mut new = Node::new(node(number), Role::Worker);
        (new.status.state, new.spec.annotations.name) = (NodeState::Ready, format!("node{number}"));
        tx.create(new).unwrap();
    }
    let mut spec = ServiceSpec::default();
    spec.annotations.name = "db".to_owned();
    spec.annotations.labels.insert(STANDBY_LABEL.to_owned(), "1m".to_owned());
    spec.task.container.mounts.push(mount(MountKind::Volume, "data"));
    tx.create(Service::new(DB, spec)).unwrap();
    hold(&mut tx, DATA, "data", 1);
    let copy =
        StandbyCopy { node: node(2), hostname: String::new(), volumes: vec!["data".to_owned()], taken_at: TAKEN_AT };
    tx.modify::<Volume>(DATA, |it| it.standby = Some(Standby { copy: Some(copy.clone()), ..Standby::default() }))
        .unwrap();
    change(&mut tx);
    Registry::new(&tx)
}

fn mount(kind: MountKind, source: &str) -> Mount {
    Mount { kind, source: source.to_owned(), target: format!("/in/{source}"), ..Mount::default() }
}

fn hold(tx: &mut Tx, id: VolumeId, source: &str, at: u128) {
    let claims = vec![Claim::new(slot(tx).user, Some(DB), ClaimState::Bound)];
    let (source, hostname) = (source.to_owned(), String::new());
    tx.create(Volume { id, meta: Meta::default(), source, node: node(at), hostname, claims, standby: None }).unwrap();
}

fn down(tx: &mut Tx, number: u128) {
    tx.modify::<Node>(node(number), |it| it.status.state = NodeState::Down).unwrap();
}

fn drain(tx: &mut Tx, number: u128) {
    tx.modify::<Node>(node(number), |it| it.spec.availability = Availability::Drain).unwrap();
}

fn claim(tx: &mut Tx, change: fn(&mut Claim)) {
    tx.modify::<Volume>(DATA, |it| change(&mut it.claims[0])).unwrap();
}

/// Only this node has the volume.
fn survey(at: u128, has_files: bool) -> Survey {
    let mut survey = Survey::default();
    survey.copies.insert(node(at), vec![FoundCopy { name: "data".to_owned(), has_files, ..FoundCopy::default() }]);
    survey
}

fn held(tx: &mut Tx) {
    tx.modify::<Volume>(DATA, |it| it.standby.as_mut().unwrap().is_held = true).unwrap();
}

fn unlabel(tx: &mut Tx) {
    tx.modify::<Service>(DB, |it| it.spec.annotations.labels.clear()).unwrap();
}

#[test]
fn a_round_goes_from_the_latest_data_to_a_node_that_could_run_the_slot() {
    let with_directory: Change = |tx| {
        tx.modify::<Service>(DB, |it| it.spec.task.container.mounts.push(mount(MountKind::Bind, "/srv/wal"))).unwrap();
        hold(tx, VolumeId::from_u128(2), "/srv/wal", 1);
    };
    let constrained: Change = |tx| {
        tx.modify::<Service>(DB, |it| it.spec.task.placement.constraints.push("node.role==manager".to_owned()))
            .unwrap();
    };
    let cases: [(&str, Change, i64, Result<u128, &str>); 12] = [
        ("its volume was emptied", held, 60, Err("volume choose db.1 --node node1")),
        ("all is well", |_| {}, 60, Ok(2)),
        ("its node is drained", |tx| drain(tx, 2), 60, Ok(3)),
        ("its node reboots", |tx| down(tx, 2), 300, Err("node2 does not answer")),
        ("its node stays away", |tx| down(tx, 2), 400, Ok(3)),
        ("no node is left", |tx| [2, 3].into_iter().for_each(|at| drain(tx, at)), 60, Err("no other node")),
        ("constraints", constrained, 60, Err("no other node")),
        ("the home is down", |tx| down(tx, 1), 60, Err("node1 does not answer")),
        ("the files are missing", |tx| claim(tx, |it| it.is_missing = true), 60, Err("may not have its latest data")),
        ("a restore", |tx| claim(tx, |it| it.state = ClaimState::Unverified), 60, Err("may not have its latest data")),
        ("data in a directory", with_directory, 60, Err("/srv/wal")),
        (
            "a move to its node",
            |tx| {
                drain(tx, 1);
                tx.modify::<Volume>(DATA, |it| it.node = node(2)).unwrap();
            },
            60,
            Ok(3),
        ),
    ];
    for (what, change, age, expected) in cases {
        let registry = swarm(change);
        let wish = registry.standby_wish(registry.volumes().get(DATA).unwrap()).unwrap();
        match (registry.standby_route(&wish, None, &BTreeSet::new(), after(age)), expected) {
            (Ok(route), Ok(to)) => assert_eq!(route.to, node(to), "{what}"),
            (Err(why), Err(words)) => assert!(why.contains(words), "{what}: {why}"),
            (found, _) => panic!("{what}: {found:?}"),
        }
    }
}

#[test]
fn a_copy_goes_only_if_its_label_has_gone_while_its_volume_is_well() {
    let cases: [(&str, Change, bool); 6] = [
        ("it is wanted", |_| {}, false),
        ("the label has gone", unlabel, true),
        ("and the home is down", |tx| [unlabel, |tx: &mut Tx| down(tx, 1)].iter().for_each(|step| step(tx)), false),
        (
            "and the files are missing",
            |tx| [unlabel, |tx: &mut Tx| claim(tx, |it| it.is_missing = true)].iter().for_each(|step| step(tx)),
            false,
        ),
        ("the service is removed", |tx| tx.remove::<Service>(DB).unwrap(), false),
        ("the slot has started afresh elsewhere", |tx| claim(tx, |it| it.state = ClaimState::Left), false),
    ];
    for (what, change, expected) in cases {
        let registry = swarm(change);
        assert_eq!(registry.is_standby_obsolete(registry.volumes().get(DATA).unwrap()), expected, "{what}");
    }
}

#[test]
fn a_choice_passes_a_standby_over_only_for_the_present_files_or_without_the_label() {
    let cases: [(Change, u128, bool, &str); 6] = [
        (|_| {}, 1, true, ""),
        (|_| {}, 1, false, "has no files"),
        (|_| {}, 3, false, "has no files"),
        (|tx| down(tx, 1), 3, true, "has other files"),
        (unlabel, 3, true, ""),
        (unlabel, 3, false, ""),
    ];
    for (change, at, has_files, refusal) in cases {
        let registry = swarm(change);
        let slot = Slot::of_service(registry.services().get(DB).unwrap(), 1).unwrap();
        let checked =
            registry.check_passing_over(&slot, registry.nodes().get(node(at)).unwrap(), &survey(at, has_files));
        assert!(checked.as_ref().map_or_else(|why| why.contains(refusal), |()| true), "node{at}: {checked:?}");
        assert_eq!(checked.is_ok(), refusal.is_empty(), "node{at}");
    }
    let registry = swarm(held);
    let slot = Slot::of_service(registry.services().get(DB).unwrap(), 1).unwrap();
    assert_eq!([1, 2, 3].map(|at| registry.released_standby(&slot, node(at))), [Some(DATA), None, None]);
}

#[test]
fn a_choice_takes_the_standby_of_the_present_data_before_an_earlier_copy_of_that_node() {
    let cases: [(&str, Change, u128, bool, bool); 6] = [
        ("the home is down", |tx| down(tx, 1), 2, false, true),
        ("and the node was the home before", |tx| down(tx, 1), 2, true, true),
        ("another node", |tx| down(tx, 1), 3, false, false),
        ("the files are missing", |tx| claim(tx, |it| it.is_missing = true), 2, true, true),
        ("the home is well", |_| {}, 2, true, true),
        ("the node has nothing else", |_| {}, 2, false, true),
    ];
    for (what, change, chosen, has_files, expected) in cases {
        let (registry, survey) = (swarm(change), survey(chosen, has_files));
        let slot = Slot::of_service(registry.services().get(DB).unwrap(), 1).unwrap();
        assert_eq!(registry.promotion(&slot, node(chosen), &survey).is_some(), expected, "{what}");
    }
}

/// A second service with the label writes to `data` too, and to a volume of its own.
fn share(tx: &mut Tx, own: &str) {
    let (id, mut spec) = (ServiceId::from_u128(2), tx.services().get(DB).unwrap().spec.clone());
    spec.annotations.name = "sibling".to_owned();
    spec.task.container.mounts.push(mount(MountKind::Volume, own));
    tx.create(Service::new(id, spec)).unwrap();
    let claim =
        Claim::new(Slot::of_service(tx.services().get(id).unwrap(), 1).unwrap().user, Some(id), ClaimState::Bound);
    hold(tx, VolumeId::from_u128(2), own, 1);
    tx.modify::<Volume>(VolumeId::from_u128(2), |it| it.claims = vec![claim.clone()]).unwrap();
    tx.modify::<Volume>(DATA, |it| it.claims.push(claim.clone())).unwrap();
}

#[test]
fn slots_with_a_volume_in_common_get_one_copy_of_all_their_volumes() {
    let cases: [(Change, _); 2] = [(|tx| share(tx, "a"), ["a", "data"]), (|tx| share(tx, "z"), ["data", "z"])];
    for (change, expected) in cases {
        let registry = swarm(change);
        let wishes = Vec::from_iter(registry.volumes().iter().filter_map(|volume| registry.standby_wish(volume)));
        let [wish] = &wishes[..] else { panic!("{} wishes", wishes.len()) };
        assert_eq!(registry.standby_route(wish, None, &BTreeSet::new(), after(60)).unwrap().set.volumes, expected);
        assert_eq!((wish.slots.len(), wish.volume.source.as_str()), (2, expected[0]));
    }
}

#[test]
fn a_choice_takes_the_copy_with_all_volumes_before_a_newer_one_with_some() {
    let registry = swarm(|tx| {
        share(tx, "a");
        let volumes = vec!["a".to_owned(), "data".to_owned()];
        let copy = StandbyCopy { node: node(2), hostname: String::new(), volumes, taken_at: after(-5) };
        let standby = Standby { copy: Some(copy), ..Standby::default() };
        tx.modify::<Volume>(VolumeId::from_u128(2), |it| it.standby = Some(standby.clone())).unwrap();
    });
    let slot = Slot::of_service(registry.services().named("sibling").unwrap(), 1).unwrap();
    let promotion = registry.promotion(&slot, node(2), &Survey::default()).unwrap();
    assert_eq!(promotion.set.volumes, ["a", "data"]);
    assert_eq!(Vec::from_iter(promotion.sharers.iter().map(ToString::to_string)), ["db.1"]);
}

#[test]
fn a_copy_is_kept_from_removal_while_a_slot_asks_for_it() {
    let is_protected = |change, at| {
        let registry = swarm(change);
        !registry.protections(node(at), &[registry.volumes().get(DATA).unwrap().standby_name()]).is_empty()
    };
    assert_eq!([is_protected(|_| {}, 2), is_protected(|_| {}, 3), is_protected(unlabel, 2)], [true, false, false]);
}

#[test]
fn a_copy_is_late_a_minute_after_its_interval_and_so_is_none() {
    let none: Change = |tx| tx.modify::<Volume>(DATA, |it| it.standby = Some(Standby::default())).unwrap();
    let is_late = |change, age| swarm(change).standbys(after(age))[0].is_late;
    assert_eq!([120, 121].map(|age| is_late(|_| {}, age)), [false, true]);
    assert_eq!([60, 61].map(|age| is_late(none, age)), [false, true]);
}
