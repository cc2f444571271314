//! The disk of a test behaves as that of a machine.

use std::fs::{self, File};
use std::time::Duration;

use harness::Plan;
use harness::disk::{self, FileSystem};

use super::testbed;

#[test]
fn a_disk_keeps_only_what_was_synced_although_another_mount_namespace_holds_it() {
    let bed = testbed(&Plan::default());
    for kind in [FileSystem::Ext4, FileSystem::Xfs] {
        let top = bed.folder("disks").unwrap().join(format!("{kind:?}"));
        disk::mount_new(&top, 400, kind).unwrap();
        let mut holder = bed.wire.spawn(["unshare", "--mount", "sh", "-c", "echo holding; exec sleep 600"]).unwrap();
        holder.wait_line("holding", Duration::from_secs(20)).unwrap();

        fs::write(top.join("synced"), "kept").unwrap();
        nix::unistd::syncfs(File::open(&top).unwrap()).unwrap();
        fs::write(top.join("unsynced"), "lost").unwrap();
        disk::lose_unsynced(&top).unwrap();

        assert_eq!(fs::read_to_string(top.join("synced")).unwrap(), "kept");
        assert_ne!(fs::read_to_string(top.join("unsynced")).unwrap_or_default(), "lost");
        fs::write(top.join("later"), "written").unwrap();
    }
}
