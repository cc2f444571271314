//! Storage compatibility: every later version must read a manager's folder and a backup written by a released version.
//! Their keys and tokens belong to a swarm that no longer exists.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mesh_daemon::agent;
use mesh_daemon::cluster::backup;
use mesh_daemon::cluster::ca::NodeFiles;
use mesh_daemon::cluster::raft::{RecoveredState, Storage};
use mesh_daemon::cluster::trust::{KeyStore, Opened};
use mesh_daemon::model::clock::Clock;
use mesh_daemon::model::format::OLDEST_PEER;
use mesh_daemon::model::state::TaskState;
use mesh_daemon::store::{Local, Store, Tables, View, conversion};

/// Three services, a container by hand, two networks and ingress, a secret and a config, at two managers.
const FORMAT_1: &[u8] = include_bytes!("0.1.tar.gz");

fn unpacked(archive: &[u8]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    tar::Archive::new(flate2::read::GzDecoder::new(archive)).unpack(folder.path()).unwrap();
    folder
}

/// A day after the last archive was written. The certificates of all are good then.
fn clock() -> Clock {
    let then = SystemTime::UNIX_EPOCH + Duration::from_secs(1_799_204_400);
    Clock::new(move || then)
}

#[track_caller]
fn assert_whole(remains: &RecoveredState) {
    let view = remains.replica.view();
    let mut services: Vec<_> = view.services().iter().map(|it| it.spec.annotations.name.as_str()).collect();
    services.sort_unstable();
    assert_eq!(services, ["everywhere", "job", "web"]);
    let mut networks: Vec<_> = view.networks().iter().map(|it| it.spec.annotations.name.as_str()).collect();
    networks.sort_unstable();
    assert_eq!(networks, ["dual", "front", "ingress"]);
    let web = view.services().iter().find(|it| it.spec.annotations.name == "web").unwrap();
    let endpoint = web.endpoint.as_ref().unwrap();
    assert!(web.previous_spec.is_some() && !endpoint.ports.is_empty() && !endpoint.vips.is_empty());
    let mut secrets = view.secrets().iter();
    let secret = secrets.next().unwrap();
    assert!(secret.spec.annotations.name == "password" && !secret.spec.data.0.is_empty() && secrets.next().is_none());
    let mut configs = view.configs().iter();
    let config = configs.next().unwrap();
    assert!(config.spec.annotations.name == "settings" && !config.spec.data.0.is_empty() && configs.next().is_none());
    assert!(view.nodes().iter().all(|node| node.manager.is_some()) && view.nodes().len() == 2);
    let running = view.tasks().iter().filter(|task| task.status.state == TaskState::Running);
    assert_eq!(running.count(), 6);
    let keys = &view.cluster().unwrap().shared_keys;
    assert!(!keys.is_empty());
}

fn open_log(folder: &Path) -> RecoveredState {
    let Opened::Ready(keeper) = KeyStore::open(NodeFiles::new(folder), clock()).unwrap() else {
        panic!("it is a node")
    };
    let disk = Storage::open(&folder.join("raft.redb"), keeper.cipher().unwrap()).unwrap();
    RecoveredState::of_log(&disk).unwrap()
}

#[test]
fn a_managers_folder_and_a_backup_of_format_1_open_whole() {
    let folder = unpacked(FORMAT_1);
    assert_whole(&open_log(&folder.path().join("node1/swarm")));
    assert_whole(&backup::read(&std::fs::read(folder.path().join("backup")).unwrap(), None).unwrap());
    let assignments = agent::load_assignments(&folder.path().join("node1/swarm/assignments.json")).unwrap();
    assert_eq!((assignments.services.len(), assignments.members.len()), (3, 2));
    assert!(!assignments.tasks.is_empty() && assignments.backends.len() >= assignments.tasks.len());
}

async fn converted(state: RecoveredState) -> View {
    let store = Store::new(state.replica.clone(), Arc::new(Local::new(state.replica)), clock());
    conversion::convert(&store, None).await.unwrap();
    store.view()
}

fn claims(view: &Tables) -> Vec<String> {
    let mut lines = Vec::new();
    for volume in view.volumes().iter() {
        for claim in &volume.claims {
            lines.push(format!("{} on {}: {} {:?}", volume.source, volume.hostname, claim.user.service, claim.state));
        }
    }
    lines.sort();
    lines
}

#[tokio::test]
async fn the_logs_of_both_managers_and_the_backup_of_each_release_are_converted_whole() {
    let of_0_3 = [
        "db-data on node3: shop_db Bound",
        "moved on node2: moved Left",
        "moved on node3: moved Bound",
        "removed on node2: removed Bound",
    ];
    let of_0_4 = [
        "carried on node3: carried Bound",
        "db-data on node2: shop_db Bound",
        "moved on node2: moved Left",
        "moved on node3: moved Bound",
        "plain on node3: plain Bound",
        "removed on node2: removed Bound",
    ];
    for (version, archive, services, expected) in [
        ("0.1", FORMAT_1, 3, &[][..]),
        ("0.2", include_bytes!("0.2.tar.gz"), 3, &[]),
        ("0.3", include_bytes!("0.3.tar.gz"), 3, &of_0_3),
        ("0.4", include_bytes!("0.4.tar.gz"), 6, &of_0_4),
    ] {
        let folder = unpacked(archive);
        let backup = backup::read(&std::fs::read(folder.path().join("backup")).unwrap(), None).unwrap();
        let [first, second] = ["node1/swarm", "node2/swarm"].map(|files| open_log(&folder.path().join(files)));
        for state in [backup, first, second] {
            assert_eq!(conversion::is_due(&state.replica.view()), version != "0.4", "{version}");
            let view = converted(state).await;
            assert!(!conversion::is_due(&view) && view.lineage().is_some(), "{version}");
            assert!(view.cluster().unwrap().format >= OLDEST_PEER, "{version}");
            assert_eq!(
                (view.services().len(), claims(&view)),
                (services, Vec::from_iter(expected.iter().map(ToString::to_string))),
                "{version}"
            );
            // A field that the model has dropped without a conversion would be left here.
            assert!(view.cluster().unwrap().meta.unknown.is_empty(), "{version}");
            assert!(view.services().iter().all(|service| service.meta.unknown.is_empty()), "{version}");
        }
    }
}
