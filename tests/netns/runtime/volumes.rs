//! When the embedded runtime mounts volumes and secrets, and how it fills volumes.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use harness::loop_disk::LoopDisk;
use harness::mounts_below;
use mesh_daemon::model::container::{BindOptions, FileTarget, Mount, MountKind, VolumeOptions};
use mesh_daemon::model::payload::Payload;
use mesh_daemon::runtime::{Container, ContainerId, FileContent, SERVICE_TASK_LABEL, State};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};

use super::oci::shim_of;
use super::testbed::{Testbed, container, directory, is_running, text};
use super::{Behaviour, run_all};

const ALL: &[Behaviour] = &[
    ("disk and secrets are mounted from each start to its exit", |bed| Box::pin(mounted_while_it_runs(bed))),
    ("a container with the host's root keeps no disk mounted", |bed| Box::pin(no_namespace_pins_a_disk(bed))),
    ("an exit is reported only once the disk is free", |bed| Box::pin(a_busy_disk_delays_the_exit(bed))),
    ("a killed shim and a failed start leave no mount", |bed| Box::pin(failures_leave_no_mount(bed))),
    ("an exit that cannot be written anew leaves no mount", |bed| Box::pin(an_exit_needs_no_space(bed))),
    ("a copy mounts the volumes for its time", |bed| Box::pin(a_copy_mounts_for_its_time(bed))),
    ("a copy never mounts the disk of an ended task", |bed| Box::pin(a_copy_leaves_the_disk_of_a_task(bed))),
    ("a copy from the disk of a task delays its exit", |bed| Box::pin(a_copy_delays_the_exit_of_a_task(bed))),
    ("containers share a tmpfs volume until the last has ended", |bed| Box::pin(one_mount_is_shared(bed))),
    ("an empty volume is filled, whoever has it mounted", |bed| Box::pin(an_empty_volume_is_filled(bed))),
    ("a volume with options gets files, owner and mode", |bed| Box::pin(one_with_options_is_filled(bed))),
    ("an empty subpath is filled", |bed| Box::pin(a_subpath_is_filled(bed))),
    ("a read-only bind mount is so all the way down", |bed| Box::pin(read_only_is_recursive(bed))),
    ("a mount below a shared bind mount reaches the host", |bed| Box::pin(a_shared_bind_propagates(bed))),
    ("a volume without a free inode is full", |bed| Box::pin(no_inode_is_no_space(bed))),
    ("a mounted /etc/passwd gives the home directory", |bed| Box::pin(a_mounted_passwd_gives_the_home(bed))),
    ("the table of mounts has the container's id", |bed| Box::pin(the_mounts_name_the_container(bed))),
];

#[test]
fn volumes_are_mounted_and_filled_as_in_docker() {
    run_all(&Testbed::oci(), ALL);
}

#[test]
fn mounts_end_without_a_daemon_and_those_of_an_earlier_version_with_the_next() {
    let (disk, mut bed) = (LoopDisk::new().unwrap(), Testbed::oci());
    let (runs, waits) = (on_disk("sleep 1000", &disk), on_disk("cat /run/secrets/key", &disk));
    let (ends, former) = bed.block_on(async {
        bed.runtime.prepare(&waits).await.unwrap();
        let former = bed.start(&container("exit 3")).await;
        bed.runtime.wait(&former).await.unwrap();
        (bed.start(&runs).await, former)
    });
    let State::Running { pid, .. } = bed.block_on(bed.status(&ends)).state else { panic!("it runs") };
    // Nothing waits for the container, so only its shim can unmount.
    kill(nix::unistd::Pid::from_raw(pid.cast_signed()), Signal::SIGKILL).unwrap();
    bed.block_on(bed.until("it is unmounted", async || held(&bed).is_empty() && !disk.is_mounted()));

    // What an exited container of an earlier version holds.
    let state = directory(&bed).join("containers").join(&former.0);
    mount_on("tmpfs", "tmpfs", &state.join("files"));
    fs::write(state.join("files/hosts"), "").unwrap();
    mount_on(&disk.device, "ext4", &state.join("mounts/0a"));
    bed.restart();
    assert_eq!((held(&bed), disk.is_mounted()), (vec![], false));
    bed.block_on(async {
        assert_eq!(bed.runtime.wait(&former).await.unwrap().code, 3);
        assert_eq!(bed.run(&waits).await.1, "secret");
    });
}

/// The mounts of the runtime, except the roots of containers.
pub(super) fn held(bed: &Testbed) -> Vec<PathBuf> {
    mounts_below(&directory(bed)).unwrap().into_iter().filter(|path| !path.ends_with("rootfs")).collect()
}

fn mount_on(source: &str, kind: &str, point: &Path) {
    fs::create_dir_all(point).unwrap();
    mount(Some(source), point, Some(kind), MsFlags::empty(), None::<&str>).unwrap();
}

/// A container with a volume at /data, where the image has the file `seed`.
fn with_volume(line: &str, name: &str, options: &[(&str, &str)]) -> Container {
    let driver_options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let volume = Some(VolumeOptions { driver_options, ..VolumeOptions::default() });
    let mut wanted = container(line);
    wanted.spec.mounts =
        vec![Mount { source: name.to_owned(), target: "/data".to_owned(), volume, ..Mount::default() }];
    wanted
}

fn with_bind(line: &str, source: &Path, bind: BindOptions) -> Container {
    let (source, target) = (source.display().to_string(), "/host".to_owned());
    let mut wanted = container(line);
    let mount = Mount { kind: MountKind::Bind, source, target, read_only: true, ..Mount::default() };
    wanted.spec.mounts = vec![Mount { bind: Some(bind), ..mount }];
    wanted
}

pub(super) fn with_secret(wanted: Container) -> Container {
    let target = FileTarget { name: "key".to_owned(), uid: "0".to_owned(), gid: "0".to_owned(), mode: 0o400 };
    Container { secrets: vec![FileContent { target, data: Payload(b"secret".to_vec()) }], ..wanted }
}

/// A container with the disk at /data and a secret.
pub(super) fn on_disk(line: &str, disk: &LoopDisk) -> Container {
    with_secret(with_volume(line, "disk", &[("type", "ext4"), ("device", &disk.device)]))
}

async fn kill_and_wait(bed: &Testbed, id: &ContainerId) {
    bed.runtime.shutdown(id, Some(Duration::ZERO)).await.unwrap();
}

async fn mounted_while_it_runs(bed: &Testbed) {
    let disk = LoopDisk::new().unwrap();
    let wanted = on_disk("cat /run/secrets/key >>/data/runs; cat /data/runs; echo", &disk);
    let id = bed.runtime.prepare(&wanted).await.unwrap();
    assert_eq!((held(bed), disk.is_mounted()), (vec![], false));
    bed.runtime.start(&id).await.unwrap();
    bed.runtime.wait(&id).await.unwrap();
    assert_eq!((disk.is_mounted(), held(bed)), (false, vec![]));
    bed.runtime.relaunch(&id, &wanted).await.unwrap();
    bed.runtime.wait(&id).await.unwrap();
    assert_eq!((disk.is_mounted(), held(bed)), (false, vec![]));
    assert_eq!(bed.written(&id).await.0, "secret\nsecretsecret\n");
}

async fn no_namespace_pins_a_disk(bed: &Testbed) {
    let disk = LoopDisk::new().unwrap();
    let id = bed.start(&on_disk("sleep 1000", &disk)).await;
    let exporter = bed.start(&with_bind("sleep 1000", bed.files.path(), BindOptions::default())).await;
    let seen =
        format!("grep -c '^{} ' /proc/mounts; cat /host/oci/containers/{id}/files/file-0 2>/dev/null", disk.device);
    assert_eq!(bed.exec(&exporter, &seen).await.1, "1\nsecret");
    kill_and_wait(bed, &id).await;
    assert!(!disk.is_mounted());
    assert_eq!(bed.exec(&exporter, &seen).await.1, "0\n");
    bed.runtime.remove(&exporter).await.unwrap();
}

async fn a_busy_disk_delays_the_exit(bed: &Testbed) {
    let disk = LoopDisk::new().unwrap();
    let id = bed.start(&on_disk("sleep 1000", &disk)).await;
    let details = bed.runtime.details(&id, Default::default()).await.unwrap();
    let open = File::create(details.mounts[0].1.join("open")).unwrap();
    bed.runtime.kill(&id, "SIGKILL").await.unwrap();
    bed.until("its shim has given up", async || matches!(bed.status(&id).await.state, State::Running { pid: 0, .. }))
        .await;
    assert!(disk.is_mounted());
    drop(open);
    let exit = bed.runtime.wait(&id).await.unwrap();
    assert_eq!((exit.code, exit.error, disk.is_mounted()), (137, None, false));
}

async fn failures_leave_no_mount(bed: &Testbed) {
    let disk = LoopDisk::new().unwrap();
    let id = bed.start(&on_disk("sleep 1000", &disk)).await;
    for pid in shim_of(bed, &bed.status(&id).await) {
        kill(pid, Signal::SIGKILL).unwrap();
    }
    bed.until("its shim is gone", async || !matches!(bed.status(&id).await.state, State::Running { pid: 1.., .. }))
        .await;
    assert!(is_running(&bed.status(&id).await), "its process is still there");
    bed.runtime.wait(&id).await.unwrap();
    assert_eq!((disk.is_mounted(), held(bed)), (false, vec![]));

    let mut no_program = on_disk("", &disk);
    no_program.spec.command = vec!["/no/such".to_owned()];
    let mut no_device = on_disk("true", &disk);
    let second = with_volume("", "absent", &[("type", "ext4"), ("device", "/dev/absent")]).spec.mounts.remove(0);
    no_device.spec.mounts.push(Mount { target: "/second".to_owned(), ..second });
    for (wanted, said) in [(no_program, "/no/such"), (no_device, "/dev/absent")] {
        let id = bed.runtime.prepare(&wanted).await.unwrap();
        let error = text(&bed.runtime.start(&id).await.unwrap_err());
        assert!(error.contains(said), "{error}");
        assert_eq!((disk.is_mounted(), held(bed)), (false, vec![]));
        assert!(matches!(bed.status(&id).await.state, State::Exited(_)));
    }
}

async fn an_exit_needs_no_space(bed: &Testbed) {
    let id = bed.start(&with_secret(container("sleep 1000"))).await;
    // As on a full disk, the temporary file cannot be created.
    fs::create_dir(directory(bed).join("containers").join(&id.0).join("exit.json.new")).unwrap();
    let exit = bed.runtime.shutdown(&id, Some(Duration::ZERO)).await.unwrap();
    assert_eq!((exit.code, exit.error, held(bed)), (137, None, vec![]));
}

async fn a_copy_mounts_for_its_time(bed: &Testbed) {
    let disk = LoopDisk::new().unwrap();
    let id = bed.start(&on_disk("mkdir /data/in; echo written >/data/file", &disk)).await;
    bed.runtime.wait(&id).await.unwrap();
    let (_, archive) = bed.runtime.read_files(&id, Path::new("/data/file")).await.unwrap();
    let chunks: Vec<_> = archive.try_collect().await.unwrap();
    assert!(!disk.is_mounted());
    let archive = stream::iter(chunks.into_iter().map(Ok)).boxed();
    bed.runtime
        .write_files(&id, Path::new("/data/in"), archive, mesh_daemon::runtime::FileOwner::Archive)
        .await
        .unwrap();
    assert!(!disk.is_mounted());
    let unread = bed.runtime.read_files(&id, Path::new("/data")).await.unwrap();
    assert!(disk.is_mounted());
    drop(unread);
    bed.until("an abandoned copy unmounts", async || !disk.is_mounted()).await;
    assert_eq!(bed.run(&on_disk("cat /data/in/file", &disk)).await.1, "written\n");
}

async fn a_copy_leaves_the_disk_of_a_task(bed: &Testbed) {
    let disk = LoopDisk::new().unwrap();
    let mut task = on_disk("echo dump >/core", &disk);
    task.labels.insert(SERVICE_TASK_LABEL.to_owned(), String::new());
    let id = bed.start(&task).await;
    bed.runtime.wait(&id).await.unwrap();
    for path in ["/", "data", "/data/lost+found"] {
        let refusal = bed.runtime.read_files(&id, Path::new(path)).await.map(drop).unwrap_err().to_string();
        assert!(refusal.contains(&format!("another node may have mounted {}", disk.device)), "{refusal}");
    }
    let (found, _unread) = bed.runtime.read_files(&id, Path::new("/core")).await.unwrap();
    assert_eq!((found.size, disk.is_mounted()), (5, false));
}

async fn a_copy_delays_the_exit_of_a_task(bed: &Testbed) {
    let disk = LoopDisk::new().unwrap();
    let mut task = on_disk("cat /bin/sh >/data/large; exec sleep 99", &disk);
    task.labels.insert(SERVICE_TASK_LABEL.to_owned(), String::new());
    let id = bed.start(&task).await;
    let large =
        async || bed.runtime.read_files(&id, Path::new("/data/large")).await.ok().filter(|it| it.0.size > 1 << 20);
    bed.until("the file is written", async || large().await.is_some()).await;
    let unread = large().await.unwrap();
    let mut stopped = std::pin::pin!(bed.runtime.shutdown(&id, Some(Duration::ZERO)));
    assert!(
        tokio::time::timeout(Duration::from_secs(2), &mut stopped).await.is_err(),
        "mounted: {}",
        disk.is_mounted()
    );
    drop(unread);
    stopped.await.unwrap();
    assert!(!disk.is_mounted());
}

async fn one_mount_is_shared(bed: &Testbed) {
    let memory = |line| with_volume(line, "memory", &[("type", "tmpfs"), ("device", "tmpfs"), ("o", "uid=7")]);
    let first = bed.start(&memory("sleep 1000")).await;
    bed.run(&memory("echo shared >/data/file")).await;
    let second = bed.start(&with_volume("sleep 1000", "memory", &[])).await;
    kill_and_wait(bed, &first).await;
    assert_eq!(bed.run(&memory("cat /data/file; stat -c %u /data")).await.1, "shared\n7\n");
    kill_and_wait(bed, &second).await;
    assert_eq!(bed.run(&memory("ls -A /data")).await.1, "seed\n");
}

async fn an_empty_volume_is_filled(bed: &Testbed) {
    let mut front = with_volume("sleep 1000", "site", &[]);
    front.spec.mounts[0].target = "/site".to_owned();
    let front = bed.start(&front).await;
    let mut no_copy = with_volume("ls -A /data", "site", &[]);
    no_copy.spec.mounts[0].volume.as_mut().unwrap().no_copy = true;
    assert_eq!(bed.run(&no_copy).await.1, "");
    for _ in 0..2 {
        let several = [(); 3].map(|()| with_volume("ls -A /data; cat /data/seed", "site", &[]));
        for (_, out, err) in join_all(several.iter().map(|wanted| bed.run(wanted))).await {
            assert_eq!(out, "seed\nseed\n", "{err}");
        }
        assert_eq!(bed.exec(&front, "cat /site/seed; rm /site/seed").await.1, "seed\n");
    }
    bed.exec(&front, "touch /site/own").await;
    assert_eq!(bed.run(&with_volume("ls -A /data", "site", &[])).await.1, "own\n");
    bed.runtime.remove(&front).await.unwrap();
}

async fn one_with_options_is_filled(bed: &Testbed) {
    let host = tempfile::tempdir().unwrap();
    let options = [("type", "none"), ("o", "bind"), ("device", host.path().to_str().unwrap())];
    let id = bed.runtime.prepare(&with_volume("true", "bound", &options)).await.unwrap();
    let image = directory(bed).join("containers").join(&id.0).join("bundle/rootfs/data");
    for path in [image.join("seed"), image] {
        std::os::unix::fs::chown(path, Some(1000), Some(1001)).unwrap();
    }
    bed.runtime.start(&id).await.unwrap();
    bed.runtime.wait(&id).await.unwrap();
    let facts = |name| fs::metadata(host.path().join(name)).map(|of| (of.uid(), of.gid(), of.mode() & 0o7777)).ok();
    assert_eq!([".", "seed"].map(facts), [Some((1000, 1001, 0o755)), Some((1000, 1001, 0o640))]);
}

async fn a_subpath_is_filled(bed: &Testbed) {
    bed.run(&with_volume("mkdir /data/part", "parts", &[])).await;
    let mut part = with_volume("cat /data/seed", "parts", &[]);
    part.spec.mounts[0].volume.as_mut().unwrap().subpath = "part".to_owned();
    assert_eq!(bed.run(&part).await.1, "seed\n");
}

async fn read_only_is_recursive(bed: &Testbed) {
    let (host, below) = (bed.files.path().join("host"), bed.files.path().join("host/be low"));
    mount_on("tmpfs", "tmpfs", &below);
    fs::write(below.join("file"), "").unwrap();
    let line = "cd /host; touch top; cd 'be low'; ls; touch file && echo writable";
    let mut seen = Vec::new();
    for bind in [
        BindOptions::default(),
        BindOptions { read_only_force_recursive: true, ..BindOptions::default() },
        BindOptions { read_only_non_recursive: true, ..BindOptions::default() },
        BindOptions { non_recursive: true, ..BindOptions::default() },
    ] {
        let id = bed.start(&with_bind(line, &host, bind)).await;
        bed.runtime.wait(&id).await.unwrap();
        let (_, archive) = bed.runtime.read_files(&id, Path::new("/data/seed")).await.unwrap();
        let is_copied = bed
            .runtime
            .write_files(&id, Path::new("/host/be low"), archive, mesh_daemon::runtime::FileOwner::Archive)
            .await
            .is_ok();
        seen.push((bed.written(&id).await.0, is_copied));
    }
    umount2(&below, MntFlags::MNT_DETACH).unwrap();
    let expected = [("file\n", false), ("file\n", false), ("file\nwritable\n", true), ("", false)];
    assert_eq!(seen, expected.map(|(out, is_copied)| (out.to_owned(), is_copied)));
    assert!(!host.join("top").exists());
}

async fn a_shared_bind_propagates(bed: &Testbed) {
    let host = bed.files.path().join("shared");
    mount_on("tmpfs", "tmpfs", &host);
    mount(None::<&str>, &host, None::<&str>, MsFlags::MS_SHARED, None::<&str>).unwrap();
    let mut seen = Vec::new();
    for propagation in ["", "rslave", "shared", "rshared"] {
        let line =
            format!("cd /host; mkdir m{propagation}; mount -t tmpfs own m{propagation} && touch m{propagation}/f");
        let mut wanted = with_bind(&line, &host, BindOptions { propagation: propagation.into(), ..Default::default() });
        (wanted.spec.mounts[0].read_only, wanted.spec.cap_add) = (false, vec!["CAP_SYS_ADMIN".to_owned()]);
        seen.push((bed.run(&wanted).await.2, host.join(format!("m{propagation}/f")).exists()));
    }
    umount2(&host, MntFlags::MNT_DETACH).unwrap();
    assert_eq!(seen, [false, false, true, true].map(|is_seen| (String::new(), is_seen)));
}

async fn a_mounted_passwd_gives_the_home(bed: &Testbed) {
    let file = bed.files.path().join("passwd");
    fs::write(&file, "own:x:1234:4321::/home/own:/bin/sh\n").unwrap();
    let mut wanted = with_bind("echo $HOME", &file, BindOptions::default());
    (wanted.spec.mounts[0].target, wanted.spec.user) = ("/etc/passwd".to_owned(), "1234".to_owned());
    assert_eq!(bed.run(&wanted).await.1, "/home/own\n");
}

async fn the_mounts_name_the_container(bed: &Testbed) {
    let wanted = container("grep /etc/hostname /proc/self/mountinfo");
    let id = bed.runtime.prepare(&wanted).await.unwrap();
    let line = bed.run(&wanted).await.1;
    assert!(line.contains(&format!("/docker/containers/{id}/hostname ")), "{line}");
}

async fn no_inode_is_no_space(bed: &Testbed) {
    let host = bed.files.path().join("inodes");
    fs::create_dir(&host).unwrap();
    mount(Some("tmpfs"), &host, Some("tmpfs"), MsFlags::empty(), Some("nr_inodes=2")).unwrap();
    let mut wanted = with_bind("true", &host, BindOptions::default());
    wanted.spec.mounts[0].read_only = false;
    let id = bed.runtime.prepare(&wanted).await.unwrap();
    let with_one = bed.runtime.check_start(&id, &wanted).await;
    fs::write(host.join("last"), "").unwrap();
    let with_none = bed.runtime.check_start(&id, &wanted).await;
    umount2(&host, MntFlags::MNT_DETACH).unwrap();
    bed.runtime.remove(&id).await.unwrap();
    with_one.unwrap();
    assert!(text(&with_none.unwrap_err()).contains("No space left on device"));
}
