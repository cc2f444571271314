use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_runtime::fake::{FakeRuntime, Script};

use super::watch::{EMPTY_DELAY, INIT_TIMEOUT};
use super::*;

/// A container that is older than all files.
const RUN: Run = Run { created: Timestamp::MIN, ended: None };

/// A ledger, and a task of a service with `wait`. It has the directories `data` and `spool`, which have a file each.
struct Fixture {
    folder: tempfile::TempDir,
    ledger: Ledger,
    mounts: DataMounts,
}

impl Fixture {
    fn new() -> Self {
        // /tmp may be a tmpfs.
        let folder = tempfile::tempdir_in("/var/tmp").unwrap();
        let runtime = FakeRuntime::new(Timestamp::UNIX_EPOCH, Box::new(|_| Script::default()));
        let ledger = Ledger::new(folder.path().join("ledger"), Arc::new(Runtime::new(Arc::new(runtime))));
        let mounts = ["data", "spool"].map(|name| {
            let path = folder.path().join(name);
            fs::create_dir_all(path.join("lost+found")).unwrap();
            fs::write(path.join("file"), "").unwrap();
            Mount {
                kind: MountKind::Bind,
                source: path.display().to_string(),
                target: name.to_owned(),
                ..Mount::default()
            }
        });
        let mounts = DataMounts {
            service: ServiceId::from_u128(1),
            service_name: "db".to_owned(),
            mounts: mounts.into(),
            confirmed: None,
            is_exclusive: true,
            guards_files: true,
        };
        Self { folder, ledger, mounts }
    }

    fn without_label() -> Self {
        let mut fixture = Self::new();
        (fixture.mounts.is_exclusive, fixture.mounts.guards_files) = (false, false);
        fixture
    }

    /// The same mounts for another service without a label.
    fn other_service(&self) -> DataMounts {
        let (service, service_name, mounts) = (ServiceId::from_u128(2), "other".to_owned(), self.mounts.mounts.clone());
        DataMounts { service, service_name, mounts, confirmed: None, is_exclusive: false, guards_files: false }
    }

    /// `-NAME` empties a directory, `!NAME` removes it, and `=NAME` puts an empty one in its place.
    fn change(&self, steps: &str) {
        for (how, name) in steps.split_whitespace().map(|step| step.split_at(1)) {
            let path = self.folder.path().join(name);
            if how == "-" {
                fs::remove_file(path.join("file")).unwrap();
            } else {
                fs::rename(&path, path.with_extension("old")).unwrap();
            }
            if how == "=" {
                fs::create_dir(path).unwrap();
            }
        }
    }

    async fn watch(&self) -> Watch<'_> {
        Watch::new(&self.ledger, &self.mounts, RUN).await
    }

    async fn losses(&self) -> String {
        let mut all: Vec<_> = self.ledger.losses(&self.mounts).await.iter().map(Loss::to_string).collect();
        // A mount has a second entry by its place.
        all.dedup();
        all.join(", ").replace(&format!("directory {}/", self.folder.path().display()), "")
    }
}

#[tokio::test]
async fn files_are_lost_unless_their_task_has_deleted_them() {
    // None: a power loss.
    for (while_running, end, afterwards, expected) in [
        ("", Some(Ending::CleansUp), "", ""),
        ("", Some(Ending::CleansUp), "-data", "data is empty"),
        ("", None, "!data =spool", "data is gone, spool is empty"),
        ("-data -spool", Some(Ending::CleansUp), "", ""),
        ("-spool", Some(Ending::Orderly), "", ""),
        ("-data -spool", Some(Ending::Orderly), "", "data is empty, spool is empty"),
        ("-data", Some(Ending::Sudden), "", "data is empty"),
        ("-data -spool", Some(Ending::Sudden), "", "data is empty, spool is empty"),
        ("=data", Some(Ending::CleansUp), "", "data is empty"),
    ] {
        let fixture = Fixture::new();
        fixture.watch().await.finish(Ending::Sudden).await;
        let watch = fixture.watch().await;
        fixture.change(while_running);
        assert_eq!(fixture.losses().await, "", "a successor is prepared beside the task");
        match end {
            Some(end) => drop(watch.finish(end).await),
            None => drop(watch),
        }
        fixture.change(afterwards);
        assert_eq!(fixture.losses().await, expected, "{while_running} {end:?} {afterwards}");
        fixture.ledger.accept(&fixture.mounts).await;
        assert_eq!(fixture.losses().await, "");
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_runs_on_with_its_other_files_does_not_need_the_deleted_ones() {
    for (steps, runs_for, expected) in [
        ("-spool", EMPTY_DELAY / 2, "spool is empty"),
        ("-spool", 2 * EMPTY_DELAY, ""),
        ("-data -spool", 2 * EMPTY_DELAY, "data is empty, spool is empty"),
    ] {
        let fixture = Fixture::new();
        let mut watch = fixture.watch().await;
        fixture.change(steps);
        tokio::time::timeout(runs_for, watch.follow(drop)).await.unwrap_err();
        drop(watch);
        assert_eq!(fixture.losses().await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_initialisation_loses_nothing() {
    for (runs_for, expected) in [(INIT_TIMEOUT / 2, ""), (INIT_TIMEOUT, "data is empty, spool is empty")] {
        let fixture = Fixture::new();
        let watch = fixture.watch().await;
        tokio::time::sleep(runs_for).await;
        fixture.change("-data -spool");
        watch.finish(Ending::Sudden).await;
        assert_eq!(fixture.losses().await, expected);
    }
}

#[tokio::test]
async fn the_successor_of_a_running_task_misses_a_directory_that_only_the_task_still_has() {
    let fixture = Fixture::new();
    let _running = fixture.watch().await;
    fixture.change("!data");
    assert_eq!(fixture.losses().await, "data is gone");
}

#[tokio::test]
async fn a_directory_on_a_missing_disk_lacks_that_disk() {
    let fixture = Fixture::new();
    let DataMounts { service, .. } = &fixture.mounts;
    let mount_point = fixture.folder.path().canonicalize().unwrap();
    let entry = Entry { service: *service, mount_point, below: Vec::new(), target: String::new(), lost_at: None };
    fixture.ledger.save(&fixture.ledger.files(&fixture.mounts).await[0].1, Some(entry)).await;
    // A new daemon adopts a task that still has the disk.
    drop(fixture.watch().await);
    assert!(fixture.losses().await.starts_with("data lacks the disk that was mounted at /"));
    fixture.change("!data");
    assert!(fixture.losses().await.starts_with("data lacks the disk that was mounted at /"));
}

#[tokio::test]
async fn restored_files_count_after_a_forced_update_only() {
    let mut fixture = Fixture::new();
    drop(fixture.watch().await);
    fixture.change("-data");
    assert_eq!(fixture.losses().await, "data is empty");
    fixture.mounts.confirmed = Some(Version(7));
    assert_eq!(fixture.losses().await, "data is empty");
    fs::write(fixture.folder.path().join("data/first"), "").unwrap();
    fixture.ledger = Ledger::new(fixture.ledger.folder.clone(), Arc::clone(&fixture.ledger.runtime));
    assert_eq!(fixture.losses().await, "files are back in data");
    fixture.mounts.confirmed = Some(Version(9));
    assert_eq!(fixture.losses().await, "");
    drop(fixture.watch().await);
    fixture.mounts.confirmed = None;
    assert_eq!(fixture.losses().await, "", "a restored backup");
}

#[tokio::test]
async fn an_empty_directory_alone_is_not_data() {
    let fixture = Fixture::new();
    drop(fixture.watch().await);
    let inner = fixture.folder.path().join("data/18/docker");
    fs::create_dir_all(&inner).unwrap();
    fixture.change("-data");
    assert_eq!(fixture.losses().await, "data is empty");
    fs::write(inner.join("PG_VERSION"), "").unwrap();
    assert_eq!(fixture.losses().await, "files are back in data");
}

#[tokio::test]
async fn a_disk_that_only_its_task_sees_has_a_known_target() {
    let mut fixture = Fixture::without_label();
    let options = serde_json::json!({"driver_options": {"type": "ext4", "device": "/dev/vdb"}});
    let volume = Some(serde_json::from_value(options).unwrap());
    let (source, target) = ("disk".to_owned(), "/data".to_owned());
    fixture.mounts.mounts = vec![Mount { kind: MountKind::Volume, source, target, volume, ..Mount::default() }];
    assert_eq!(fixture.ledger.targets(&fixture.mounts).await, []);
    fixture.watch().await.finish(Ending::Sudden).await;
    assert_eq!(fixture.ledger.targets(&fixture.mounts).await, [("disk", "/data".to_owned())]);
    assert_eq!(fixture.losses().await, "");
}

#[tokio::test]
async fn sockets_and_lock_files_are_not_data() {
    let fixture = Fixture::new();
    drop(fixture.watch().await);
    let spool = fixture.folder.path().join("spool");
    let _socket = std::os::unix::net::UnixListener::bind(spool.join(".s.PGSQL.5432")).unwrap();
    [".s.PGSQL.5432.lock", "mysqld.pid"].into_iter().for_each(|name| fs::write(spool.join(name), "").unwrap());
    fixture.change("-spool");
    assert_eq!(fixture.losses().await, "spool is empty");
}

#[tokio::test]
async fn what_cannot_be_read_does_not_pass() {
    let fixture = Fixture::new();
    drop(fixture.watch().await);
    fs::write(&fixture.ledger.files(&fixture.mounts).await[0].1, "{").unwrap();
    assert_eq!(fixture.losses().await, "");
    fixture.change("-data !spool");
    std::os::unix::fs::symlink("spool", fixture.folder.path().join("spool")).unwrap();
    assert!(fixture.losses().await.starts_with("data is empty, spool cannot be read: Too many levels"));
}

#[tokio::test(start_paused = true)]
async fn a_directory_that_hangs_holds_one_thread() {
    let (inspector, path, (release, held)) = (Inspector::default(), Path::new("/"), std::sync::mpsc::channel::<()>());
    let hangs = inspector.look_by(path, move |_| held.recv().map_or(Directory::Missing, |()| Directory::Other));
    let (found, ()) = tokio::join!(hangs, tokio::time::advance(Duration::from_mins(1)));
    assert!(matches!(found, Directory::Unreadable(_)));
    assert!(matches!(inspector.look(path).await, Directory::Unreadable(_)));
    drop(release);
    for _ in 0..100_000 {
        if matches!(inspector.look(path).await, Directory::Present { .. }) {
            return;
        }
        std::thread::sleep(Duration::from_micros(100));
    }
    panic!("it is not read again");
}

#[tokio::test]
async fn another_service_changes_no_entry() {
    let fixture = Fixture::new();
    drop(fixture.watch().await);
    fixture.change("-data");
    let backup = fixture.other_service();
    Watch::new(&fixture.ledger, &backup, RUN).await.finish(Ending::CleansUp).await;
    let _running = Watch::new(&fixture.ledger, &backup, RUN).await;
    assert_eq!(fixture.losses().await, "data is empty");
}

#[tokio::test]
async fn without_a_label_files_that_go_before_the_end_of_a_task_have_not_vanished() {
    for (while_running, afterwards, expected) in
        [("-data -spool", "", ""), ("-spool", "-data", "data is empty"), ("=data", "", "data is empty")]
    {
        let fixture = Fixture::without_label();
        let watch = fixture.watch().await;
        fixture.change(while_running);
        watch.finish(Ending::Sudden).await;
        fixture.change(afterwards);
        assert_eq!(fixture.losses().await, expected, "{while_running} {afterwards}");
    }
}

#[tokio::test]
async fn the_time_of_an_unwatched_end_says_whether_the_files_had_gone() {
    for (ended, expected) in [(Timestamp::MAX, ""), (Timestamp::MIN, "data is empty")] {
        let fixture = Fixture::without_label();
        drop(fixture.watch().await);
        fixture.change("-data");
        let run = Run { ended: Some(ended), ..RUN };
        Watch::new(&fixture.ledger, &fixture.mounts, run).await.finish(Ending::Sudden).await;
        assert_eq!(fixture.losses().await, expected);
    }
}

#[tokio::test]
async fn a_spool_that_another_service_has_emptied_is_no_loss() {
    let fixture = Fixture::without_label();
    drop(fixture.watch().await);
    let worker = fixture.other_service();
    let watch = Watch::new(&fixture.ledger, &worker, RUN).await;
    fixture.change("-spool");
    assert_eq!(fixture.losses().await, "");
    watch.finish(Ending::Sudden).await;
    assert_eq!(fixture.losses().await, "");
    fs::write(fixture.folder.path().join("spool/file"), "").unwrap();
    drop(fixture.watch().await);
    fixture.change("-spool");
    assert_eq!(fixture.losses().await, "spool is empty");
}

#[tokio::test]
async fn a_directory_has_files_once_something_in_it_is_newer_than_the_container() {
    let fixture = Fixture::without_label();
    fixture.change("-spool");
    let [data, spool] = ["data", "spool"].map(str::to_owned);
    let unwritten = BTreeMap::from([(data, Contents::Untouched), (spool.clone(), Contents::Empty)]);
    assert_eq!(fixture.ledger.contents(&fixture.mounts).await, unwritten);
    let watch = Watch::new(&fixture.ledger, &fixture.mounts, Run { created: Timestamp::now(), ended: None }).await;
    assert_eq!(watch.contents(), unwritten);
    // The kernel stamps files by a clock that ticks every few milliseconds.
    tokio::time::sleep(Duration::from_millis(50)).await;
    fs::write(fixture.folder.path().join("data/file"), "row").unwrap();
    let written = BTreeMap::from([(spool, Contents::Empty)]);
    assert_eq!(watch.finish(Ending::Sudden).await, written);
    assert_eq!(fixture.ledger.contents(&fixture.mounts).await, written, "for the next task");
}

#[test]
fn the_files_below_a_missing_disk_are_not_its_data() {
    for (path, former, now, is_lost) in [
        ("/mnt/disk/pg", "/mnt/disk", "/", true),
        ("/mnt/disk/pg", "/", "/mnt/disk", false),
        ("/mnt/disk/pg", "/mnt/disk", "/mnt/disk", false),
        ("/srv/pg", "/mnt/disk", "/", false),
    ] {
        let found = Directory::Present { path: path.into(), inode: (1, 1), mount_point: now.into(), has_files: true };
        assert_eq!(found.lack(Path::new(former)).is_some(), is_lost, "{path} {former} {now}");
    }
}

#[test]
fn the_oldest_unused_entries_are_forgotten() {
    let folder = tempfile::tempdir().unwrap();
    let files = ["used", "old", "new"].map(|name| folder.path().join(name));
    for (second, file) in (0..).zip(&files) {
        fs::File::create(file).unwrap().set_modified(std::time::UNIX_EPOCH + Duration::from_secs(second)).unwrap();
    }
    forget_oldest(folder.path(), &[files[0].clone()].into(), 2).unwrap();
    assert_eq!(files.map(|file| file.exists()), [true, false, true]);
}
