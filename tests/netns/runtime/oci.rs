//! The embedded runtime: the suite, and what only it has.

use std::fs;
use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use mesh_daemon::model::container::{Mount, MountKind, VolumeOptions};
use mesh_daemon::runtime::netns;
use mesh_daemon::runtime::oci::OciRuntime;
use mesh_daemon::runtime::{Containers as _, State, Status};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::testbed::{Testbed, container, directory, is_running, options};
use super::{lifecycle, process, run_all};

#[test]
fn the_embedded_runtime_behaves() {
    let bed = Testbed::oci();
    run_all(&bed, &[lifecycle::ALL, lifecycle::CHECKED, process::ALL].concat());
}

#[test]
fn a_daemon_that_starts_adopts_what_runs_and_learns_what_ended() {
    let mut bed = Testbed::oci();
    let (runs, ends) = (container("sleep 1000"), container("sleep 1; echo late; exit 9"));
    let (runs, ends) = bed.block_on(async { (bed.start(&runs).await, bed.start(&ends).await) });
    bed.restart();
    bed.block_on(async {
        assert!(is_running(&bed.status(&runs).await));
        assert_eq!(bed.runtime.wait(&ends).await.unwrap().code, 9);
        assert_eq!(bed.written(&ends).await.0, "late\n");
        assert_eq!(bed.exec(&runs, "echo here").await, (0, "here\n".to_owned()));
        assert_eq!(bed.runtime.shutdown(&runs, None).await.unwrap().code, 137);
    });
}

/// The processes of a container's shim: those that were started with its directory. What started it may still be there.
pub(super) fn shim_of(bed: &Testbed, status: &Status) -> Vec<Pid> {
    let wanted = directory(bed).join("containers").join(&status.id.0);
    let is_it = |pid: &i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).into_owned();
        line.contains("shim") && line.contains(wanted.to_str().unwrap())
    };
    let pids = fs::read_dir("/proc").unwrap().flatten();
    let pids: Vec<i32> = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_it).collect();
    assert!(!pids.is_empty(), "the container has a shim");
    pids.into_iter().map(Pid::from_raw).collect()
}

#[test]
fn a_container_whose_shim_is_killed_is_ended_and_reported_as_lost() {
    let bed = Testbed::oci();
    bed.block_on(async {
        let id = bed.start(&container("sleep 1000")).await;
        let status = bed.status(&id).await;
        let State::Running { pid, .. } = status.state else { panic!("{status:?}") };
        for pid in shim_of(&bed, &status) {
            // One that has just ended is no matter.
            let _gone = kill(pid, Signal::SIGKILL);
        }
        let exit = bed.runtime.wait(&id).await.unwrap();
        assert_eq!(exit.code, 137);
        assert!(exit.error.unwrap().contains("container lost"));
        assert!(!Path::new(&format!("/proc/{pid}/ns/net")).exists(), "its process is gone");
    });
}

#[test]
fn a_volume_is_shown_and_goes_when_no_container_has_it() {
    let bed = Testbed::oci();
    let mut wanted = container("echo 12345 >/data/file; sleep 1000");
    wanted.spec.mounts = vec![Mount { source: "kept".to_owned(), target: "/data".to_owned(), ..Mount::default() }];
    bed.block_on(async {
        bed.runtime.make_volume("made", Default::default()).await.unwrap();
        let id = bed.start(&wanted).await;
        let volumes = bed.runtime.volumes().await.unwrap();
        let shown: Vec<_> = volumes.iter().map(|volume| (volume.name.as_str(), volume.containers.len())).collect();
        assert_eq!(shown, [("kept", 1), ("made", 0)]);
        let refused = bed.runtime.remove_volume("kept").await.unwrap_err().to_string();
        assert_eq!(refused, format!("remove kept: volume is in use - [{id}]"));
        bed.until("it has written", async || volumes[0].path.join("file").exists()).await;
        bed.runtime.remove(&id).await.unwrap();
        assert!(bed.runtime.remove_volume("kept").await.unwrap() >= 6);
        assert!(!volumes[0].path.exists());
        assert!(bed.runtime.remove_volume("..").await.is_err());
    });
}

/// As a loss of power leaves files that were not on the disk yet.
#[test]
fn a_torn_file_costs_its_container_what_it_says_and_no_other_anything() {
    let mut bed = Testbed::oci();
    let (runs, torn, ended) = (container("sleep 1000"), container("sleep 1000"), container("exit 3"));
    let [runs, torn, ended] = bed.block_on(async {
        let ids = [bed.start(&runs).await, bed.start(&torn).await, bed.start(&ended).await];
        bed.runtime.wait(&ids[2]).await.unwrap();
        ids
    });
    let tear = |id: &mesh_daemon::runtime::ContainerId, file: &str| {
        fs::write(directory(&bed).join("containers").join(&id.0).join(file), "").unwrap();
    };
    for file in ["running.json", "shim.json", "health.json", "probes.json", "bundle/config.json"] {
        tear(&runs, file);
    }
    tear(&torn, "record.json");
    tear(&ended, "exit.json");
    bed.restart();
    bed.block_on(async {
        let all = bed.runtime.list().await.unwrap();
        assert_eq!(all.len(), 3);
        assert!(is_running(&bed.status(&runs).await));
        assert!(is_running(&bed.status(&torn).await), "it can be seen, and ended");
        let State::Exited(exit) = bed.status(&ended).await.state else { panic!("it has ended") };
        assert!(exit.error.as_ref().unwrap().contains("exit.json is damaged"), "{exit:?}");
        assert_eq!(bed.runtime.shutdown(&runs, None).await.unwrap().code, 137);
        for id in [runs, torn, ended] {
            bed.runtime.remove(&id).await.unwrap();
        }
        assert_eq!(bed.runtime.list().await.unwrap(), []);
    });
    assert_eq!(fs::read_dir(directory(&bed).join("containers")).unwrap().count(), 0);
}

/// Whoever writes to a volume may leave links there, and exchange them at any time.
#[test]
fn a_part_of_a_volume_is_found_inside_it_and_stays_what_it_was() {
    let bed = Testbed::oci();
    let part = |line: &str, subpath: &str| {
        let mut wanted = container(line);
        let volume = Some(VolumeOptions { subpath: subpath.to_owned(), ..VolumeOptions::default() });
        let (source, target) = ("shared".to_owned(), "/data".to_owned());
        wanted.spec.mounts = vec![Mount { source, target, volume, ..Mount::default() }];
        wanted
    };
    let (outside, data) = (bed.files.path().join("outside"), directory(&bed).join("volumes/shared/_data"));
    for (folder, text) in [(&outside, "of the node"), (&data.join("a"), "of the volume")] {
        fs::create_dir_all(folder).unwrap();
        fs::write(folder.join("file"), text).unwrap();
    }
    std::os::unix::fs::symlink(&outside, data.join("out")).unwrap();
    std::os::unix::fs::symlink("/a", data.join("in")).unwrap();
    bed.block_on(async {
        let refused = bed.runtime.prepare(&part("true", "out")).await.unwrap_err().to_string();
        assert!(refused.ends_with("volume \"shared\" has no \"out\""), "{refused}");
        assert_eq!(bed.run(&part("cat /data/file", "in")).await.1, "of the volume");
        let mut one_file = part("cat /one", "a/file");
        one_file.spec.mounts[0].target = "/one".to_owned();
        assert_eq!(bed.run(&one_file).await.1, "of the volume");
        let id = bed.start(&part("sleep 1000", "a")).await;
        let late = bed.runtime.prepare(&part("cat /data/file", "a")).await.unwrap();
        fs::rename(data.join("a"), data.join("b")).unwrap();
        std::os::unix::fs::symlink(&outside, data.join("a")).unwrap();
        assert_eq!(bed.exec(&id, "cat /data/file").await.1, "of the volume");
        let refused = bed.runtime.start(&late).await.unwrap_err().to_string();
        assert!(refused.ends_with("volume \"shared\" has no \"a\""), "{refused}");
        bed.runtime.remove(&late).await.unwrap();
        let refused = bed.runtime.remove_volume("shared").await.unwrap_err().to_string();
        assert_eq!(refused, format!("remove shared: volume is in use - [{id}]"));
        bed.runtime.remove(&id).await.unwrap();
    });
    assert_eq!(fs::read_to_string(data.join("b/file")).unwrap(), "of the volume");
}

#[test]
fn the_driver_local_mounts_what_its_options_say_and_nothing_is_removed_through_it() {
    let bed = Testbed::oci();
    let path = bed.files.path().display().to_string();
    let run = |line: &str, options: &[(&str, &str)]| {
        let driver_options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let volume = Some(VolumeOptions { driver_options, ..VolumeOptions::default() });
        let mut wanted = container(line);
        let (source, target) = ("named".to_owned(), "/data".to_owned());
        wanted.spec.mounts = vec![Mount { source, target, volume, ..Mount::default() }];
        wanted
    };
    let of_path = run("echo there >/data/written", &[("type", "none"), ("o", "bind"), ("device", &path)]);
    assert_eq!(bed.block_on(bed.run(&of_path)).0.code, 0);
    assert_eq!(fs::read_to_string(bed.files.path().join("written")).unwrap(), "there\n");
    let memory = run("stat -f -c %T /data", &[("type", "tmpfs"), ("o", "size=1m"), ("device", "tmpfs")]);
    assert_eq!(bed.block_on(bed.run(&memory)).1, "tmpfs\n");
    // ramfs ignores the options that it does not know.
    let with_password = [("type", "ramfs"), ("o", "ro,username=a,password=b"), ("device", "none")];
    let share = run("stat -f -c %T /data; touch /data/x", &with_password);
    let (_, out, err) = bed.block_on(bed.run(&share));
    assert!(out == "ramfs\n" && err.contains("Read-only"), "{out}{err}");
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    assert!(!mounts.contains(&path), "{mounts}");
    for (options, said) in [
        (&[("device", "/nowhere"), ("o", "bind")][..], "/nowhere: mount: "),
        // The kernel's answer, not that of mount(8), whose arguments would show the password.
        (&[("type", "tmpfs"), ("o", "password=b"), ("device", "share")], "share: Invalid argument"),
        (&[("size", "1m")], "unknown option \"size\": valid options are type, o and device"),
    ] {
        let refused =
            bed.block_on(async { bed.runtime.start(&bed.runtime.prepare(&run("true", options)).await?).await });
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains(said), "{refused}");
    }
}

/// Traefik, Portainer and others ask the node that they run on, by Docker's socket.
#[test]
fn who_mounts_dockers_socket_gets_the_nodes_own() {
    let bed = Testbed::oci();
    let _listener = std::os::unix::net::UnixListener::bind(options(&bed.files).api.unwrap().path).unwrap();
    let mut wanted = container("test -S /var/run/docker.sock && echo there");
    let source = "/var/run/docker.sock".to_owned();
    wanted.spec.mounts = vec![Mount { kind: MountKind::Bind, target: source.clone(), source, ..Mount::default() }];
    assert_eq!(bed.block_on(bed.run(&wanted)).1, "there\n");
}

#[test]
fn health_is_known_at_once_after_a_restart_of_the_daemon() {
    let mut bed = Testbed::oci();
    let mut wanted = container("sleep 1000");
    wanted.spec.healthcheck = Some(mesh_daemon::model::container::Healthcheck {
        test: vec!["CMD".to_owned(), "/bin/sh".to_owned(), "-c".to_owned(), "echo well".to_owned()],
        interval: Some(Duration::from_millis(200)),
        ..Default::default()
    });
    let id = bed.block_on(async {
        let id = bed.start(&wanted).await;
        let mut health = bed.runtime.health(&id).await.unwrap();
        health.wait_for(|health| *health == mesh_daemon::runtime::Health::Healthy).await.unwrap();
        let kept = directory(&bed).join("containers").join(&id.0).join("health.json");
        bed.until("it is kept", async || kept.exists()).await;
        id
    });
    bed.restart();
    bed.block_on(async {
        let health = bed.runtime.health(&id).await.unwrap();
        assert_eq!(*health.borrow(), mesh_daemon::runtime::Health::Healthy);
        let first = bed.runtime.probes(&id).await.unwrap().last.remove(0);
        assert!(first.code == 0 && first.output == "well\n" && first.begun < first.ended, "{first:?}");
    });
}

#[test]
fn a_container_joins_the_network_namespace_that_is_there() {
    let bed = Testbed::oci();
    let path = bed.files.path().join("ns").join("task");
    netns::create(&path).unwrap();
    assert!(netns::exists(&path) && netns::create(&path).is_err());
    let inside =
        || fs::metadata("/proc/thread-self/ns/net").map(|of| std::os::unix::fs::MetadataExt::ino(&of)).unwrap();
    let inode = netns::enter(&path, inside).unwrap();
    assert_ne!(inode, inside());
    let mut wanted = container("readlink /proc/self/ns/net");
    wanted.netns = Some(path.clone());
    let (_, out, err) = bed.block_on(bed.run(&wanted));
    netns::remove(&path).unwrap();
    netns::remove(&path).unwrap();
    assert!(!netns::exists(&path) && !path.exists());
    assert_eq!(out, format!("net:[{inode}]\n"), "{err}");
}

#[test]
fn removed_means_gone_and_a_node_that_leaves_leaves_nothing() {
    let mut bed = Testbed::oci();
    let (ended, runs, made) = (container("exit 0"), container("sleep 1000"), container("exit 0"));
    bed.block_on(async {
        let id = bed.start(&ended).await;
        bed.runtime.wait(&id).await.unwrap();
        bed.runtime.remove(&id).await.unwrap();
        bed.start(&runs).await;
        bed.runtime.prepare(&made).await.unwrap();
    });
    let root = bed.files.path().to_owned();
    let mounts = || {
        let info = fs::read_to_string("/proc/self/mountinfo").unwrap();
        info.lines().filter(|line| line.contains(root.to_str().unwrap())).count()
    };
    assert_eq!((mounts(), fs::read_dir(directory(&bed).join("containers")).unwrap().count()), (3, 2));
    // What a crash left half made is no container, and goes.
    fs::remove_file(directory(&bed).join("containers").join(made_id(&bed, &made)).join("record.json")).unwrap();
    bed.restart();
    assert_eq!(mounts(), 2);
    bed.block_on(async {
        let runtime = OciRuntime::open(options(&bed.files), Timestamp::now).await.unwrap();
        runtime.leave().await.unwrap();
    });
    let groups = options(&bed.files).cgroup_parent;
    let left: Vec<_> = fs::read_dir("/sys/fs/cgroup")
        .unwrap()
        .flatten()
        .map(|entry| entry.path().join(groups.trim_start_matches('/')))
        .filter(|path| path.exists())
        .collect();
    assert_eq!((mounts(), left), (0, vec![]));
    assert_eq!(fs::read_dir(directory(&bed).join("containers")).unwrap().count(), 0);
    assert!(!options(&bed.files).state.exists());
}

fn made_id(bed: &Testbed, wanted: &mesh_daemon::runtime::Container) -> String {
    bed.block_on(async { bed.runtime.prepare(wanted).await.unwrap().0 })
}
