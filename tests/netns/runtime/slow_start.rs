//! A start that does not finish leaves no process and no mount, however it ends.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::time::Duration;

use harness::loop_disk::LoopDisk;
use jiff::Timestamp;
use mesh_daemon::runtime::oci::{OciOptions, OciRuntime};
use mesh_daemon::runtime::{ContainerId, State};
use nix::sys::signal::{Signal, kill};

use super::oci::shim_of;
use super::testbed::{Testbed, WAIT_TIMEOUT, is_running, options, text};
use super::volumes::{held, on_disk};

/// Replaces the runtime by one whose runc does not return from a start while the file `stuck` exists. That file holds the
/// PID of the hanging program. `first` runs before it hangs, and `then` afterwards.
fn hang(bed: &mut Testbed, start_timeout: Duration, first: &str, then: &str) {
    let (program, stuck) = (bed.files.path().join("slow-runc"), bed.files.path().join("stuck"));
    let wait = format!("echo $$ >{0}.new; mv {0}.new {0}; while test -e {0}; do sleep 0.05; done", stuck.display());
    let script = format!("#!/bin/sh\ntest \"$3\" = run || exec runc \"$@\"\n{first}\n{wait}\n{then}\n");
    let _absent = fs::remove_file(stuck);
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let options = OciOptions { program: Some(program), start_timeout, ..options(&bed.files) };
    bed.runtime = Arc::new(bed.block_on(OciRuntime::open(options, Timestamp::now)).unwrap());
}

/// Begins a start, and abandons it as a daemon that is killed does.
async fn abandon_start(bed: &Testbed, disk: &LoopDisk) -> ContainerId {
    let id = bed.runtime.prepare(&on_disk("sleep 1000", disk)).await.unwrap();
    tokio::select! {
        started = bed.runtime.start(&id) => panic!("{started:?}"),
        () = bed.until("the start hangs", async || bed.files.path().join("stuck").exists()) => id,
    }
}

async fn assert_nothing_is_left(bed: &Testbed, id: &ContainerId, disk: &LoopDisk) {
    assert_eq!((disk.is_mounted(), held(bed)), (false, vec![]));
    assert!(matches!(bed.status(id).await.state, State::Exited(_)));
    // On a busy machine, a timeout may come before the file.
    if let Ok(pid) = fs::read_to_string(bed.files.path().join("stuck")) {
        let stat = fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
        assert!(stat.is_empty() || stat.contains(") Z "), "it could still start the container: {stat}");
    }
    bed.runtime.start(id).await.expect_err("it has ended");
}

#[test]
fn a_start_that_hangs_is_ended_with_all_that_it_has_begun() {
    const RUN: &str = "runc \"$@\"";
    let (disk, mut bed) = (LoopDisk::new().unwrap(), Testbed::oci());
    hang(&mut bed, Duration::from_secs(1), RUN, "");
    bed.block_on(async {
        let id = bed.runtime.prepare(&on_disk("sleep 1000", &disk)).await.unwrap();
        let error = text(&bed.runtime.start(&id).await.unwrap_err());
        assert!(error.contains("took longer than 1 s"), "{error}");
        assert_nothing_is_left(&bed, &id, &disk).await;
    });
    for (first, then) in [(RUN, ""), ("", RUN)] {
        hang(&mut bed, WAIT_TIMEOUT, first, then);
        bed.block_on(async {
            let id = abandon_start(&bed, &disk).await;
            bed.runtime.shutdown(&id, None).await.unwrap();
            assert_nothing_is_left(&bed, &id, &disk).await;
        });
        hang(&mut bed, WAIT_TIMEOUT, first, then);
        bed.block_on(async {
            let id = abandon_start(&bed, &disk).await;
            for pid in shim_of(&bed, &bed.status(&id).await) {
                kill(pid, Signal::SIGKILL).unwrap();
            }
            bed.runtime.wait(&id).await.unwrap();
            assert_nothing_is_left(&bed, &id, &disk).await;
        });
    }
    // The next daemon continues a start that is only slow.
    hang(&mut bed, WAIT_TIMEOUT, "", RUN);
    let id = bed.block_on(abandon_start(&bed, &disk));
    bed.restart();
    bed.block_on(async {
        let resume = async { fs::remove_file(bed.files.path().join("stuck")).unwrap() };
        tokio::join!(bed.runtime.start(&id), resume).0.unwrap();
        assert!(is_running(&bed.status(&id).await));
        assert_eq!(bed.exec(&id, "cat /run/secrets/key").await.1, "secret");
    });
}
