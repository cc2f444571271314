//! Generated trees, changed between passes, must arrive as they are.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::fs::XattrFlags;

use super::attributes::{Attributes, Subject};
use super::wire::{BLOCK, Step};
use super::*;

/// Returns the bytes that were sent.
fn pass(from: &Path, to: &Path, manifest: &mut Vec<u8>, settled: Option<SystemTime>) -> usize {
    let (before, mut out) = (std::mem::take(manifest), Vec::new());
    let writers = if settled.is_some() { Writers::Running { settled } } else { Writers::Still };
    Pass { before: &mut &before[..], after: manifest, out: &mut out, writers, progress: &mut |_| Ok(()) }
        .send(from)
        .unwrap();
    receive(to, &mut &out[..]).unwrap();
    out.len()
}

fn manifest_of(root: &Path) -> Vec<u8> {
    let mut manifest = Vec::new();
    describe(root, &mut manifest).unwrap();
    manifest
}

fn paths(root: &Path) -> Vec<PathBuf> {
    let mut below = Vec::from_iter(fs::read_dir(root).into_iter().flatten().map(|it| it.unwrap().path()));
    below.sort();
    let of = |path: PathBuf| if path.is_symlink() || !path.is_dir() { vec![path] } else { paths(&path) };
    [root.to_owned()].into_iter().chain(below.into_iter().flat_map(of)).collect()
}

/// All that a copy keeps, by path. A file with several names is known by the first.
pub(super) fn picture(root: &Path) -> BTreeMap<PathBuf, String> {
    picture_with(root, |file| file.mtime_nsec())
}

/// All that an archive keeps.
pub(super) fn picture_in_seconds(root: &Path) -> BTreeMap<PathBuf, String> {
    picture_with(root, |_| 0)
}

fn picture_with(root: &Path, nanoseconds: fn(&fs::Metadata) -> i64) -> BTreeMap<PathBuf, String> {
    let mut first = BTreeMap::new();
    let entry = |path: PathBuf| {
        let (it, mut value) = (fs::symlink_metadata(&path).unwrap(), [0; 64]);
        let name = path.strip_prefix(root).unwrap().to_owned();
        let hash = it.is_file().then(|| blake3::hash(&fs::read(&path).unwrap()));
        let content = (hash, first.entry(it.ino()).or_insert(name.clone()).clone());
        let extended = rustix::fs::lgetxattr(&path, "user.a", &mut value[..]).map(|len| value[..len].to_vec());
        let attributes = (it.mode(), it.uid(), it.gid(), it.mtime(), nanoseconds(&it));
        (name, format!("{attributes:?} {content:?} {extended:?} {:?}", fs::read_link(&path).ok()))
    };
    paths(root).into_iter().map(entry).collect()
}

/// Any change may fail, as when its name is taken.
pub(super) fn change(root: &Path, outside: &Path, random: &mut StdRng) {
    let all = paths(root);
    let [one, other] = [(); 2].map(|()| all[random.random_range(0..all.len())].clone());
    let is_real = |path: &Path| !path.is_symlink();
    let names: [&[u8]; 4] = [b"a", b"b", b"caf\xe9", b"a b\n"];
    let new = Some(&other)
        .filter(|it| is_real(it))
        .map_or(root, |it| it)
        .join(OsStr::from_bytes(names[random.random_range(0..4)]));
    let file =
        || File::options().write(true).open(Some(&one).filter(|it| is_real(it) && it.is_file()).map_or(root, |it| it));
    let (offset, len) = (random.random_range(0..6 * BLOCK), random.random_range(0..3 * BLOCK));
    let _may_fail = match random.random_range(0..16) {
        0 | 1 => fs::create_dir(new),
        2..=4 => File::create_new(new).map(drop),
        5..=7 => file().and_then(|it| it.write_all_at(&vec![random.random(); len as usize], offset)),
        8 => file().and_then(|it| it.set_len(offset)),
        9 => file().and_then(|it| {
            let flags = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
            Ok(rustix::fs::fallocate(it, flags, offset, len + 1)?)
        }),
        10 => fs::hard_link(&one, new),
        11 => symlink(outside, &new).or_else(|_| {
            Ok(rustix::fs::mkfifoat(
                rustix::fs::CWD,
                one.with_file_name("pipe").strip_prefix(root).map_or(root.join("pipe"), |it| root.join(it)),
                Mode::RUSR,
            )?)
        }),
        12 if one != root => mesh_base::tree::remove(&one),
        13 if one != root => fs::rename(&one, new),
        14 if is_real(&one) => {
            fs::set_permissions(&one, fs::Permissions::from_mode(0o700 | random.random_range(0..0o7777)))
        }
        _ if len % 2 == 0 => {
            rustix::fs::lsetxattr(&one, "user.a", &len.to_le_bytes(), XattrFlags::empty()).map_err(Into::into)
        }
        _ => rustix::fs::lremovexattr(&one, "user.a").map_err(Into::into),
    };
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the kernel sets a ctime by this clock")]
fn a_tree_arrives_as_it_is_whatever_changes_between_the_passes() {
    for seed in 0..150 {
        let ([from, to, outside], mut random) =
            ([(); 3].map(|()| tempfile::tempdir().unwrap()), StdRng::seed_from_u64(seed));
        let (from, to, outside) = (from.path(), to.path(), outside.path());
        fs::write(outside.join("a"), "kept").unwrap();
        let (untouched, mut manifest) = (picture(outside), manifest_of(to));
        for round in 0..6 {
            (0..random.random_range(0..40)).for_each(|_| change(from, outside, &mut random));
            if random.random_bool(0.2) {
                manifest = manifest_of(to);
            }
            // The pause is longer than a tick of the file system's clock, so every ctime is proof.
            std::thread::sleep(Duration::from_millis(if seed % 4 == 0 { 11 } else { 0 }));
            pass(from, to, &mut manifest, (seed % 4 == 0).then(SystemTime::now));
            assert_eq!(picture(to), picture(from), "seed {seed}, round {round}");
        }
        assert_eq!(picture(outside), untouched, "seed {seed}");
    }
}

#[test]
fn a_later_pass_sends_only_what_has_changed_and_holes_stay_holes() {
    let [from, to] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (file, mut manifest) = (File::create(from.path().join("f")).unwrap(), manifest_of(to.path()));
    file.write_all_at(&vec![7; 3 << 20], 1 << 30).unwrap();
    assert!(pass(from.path(), to.path(), &mut manifest, None) < 4 << 20);
    // The size and the mtime stay.
    let before = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"x", (1 << 30) + (1 << 20)).and_then(|()| file.set_modified(before)).unwrap();
    assert_eq!(pass(from.path(), to.path(), &mut manifest, None) as u64 / BLOCK, 1);
    let (copy, mut byte) = (File::open(to.path().join("f")).unwrap(), [0]);
    copy.read_exact_at(&mut byte, (1 << 30) + (1 << 20)).unwrap();
    assert!(byte == *b"x" && copy.metadata().unwrap().blocks() * 512 < 4 << 20);
}

/// The bytes that a file takes once it is written back.
fn allocated(path: &Path) -> u64 {
    let file = File::open(path).unwrap();
    file.sync_all().unwrap();
    file.metadata().unwrap().blocks() * 512
}

#[test]
fn small_holes_stay_holes_and_a_copy_takes_the_room_that_was_measured() {
    const PAGES: u64 = 500;
    let [from, to] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (original, copy) = (from.path().join("f"), to.path().join("f"));
    let (file, mut manifest) = (File::create(&original).unwrap(), manifest_of(to.path()));
    let mut assert_copy_takes = |pages: u64| {
        assert_eq!(measure(from.path()).unwrap().bytes, pages * 4096);
        pass(from.path(), to.path(), &mut manifest, None);
        assert_eq!(picture(to.path()), picture(from.path()));
        // The file system needs a few blocks to list the extents.
        assert!(allocated(&copy) <= (pages + 8) * 4096, "{} bytes for {pages} pages", allocated(&copy));
    };
    file.set_len(PAGES * (16 << 10)).unwrap();
    (0..PAGES).for_each(|number| file.write_all_at(&[7; 4096], number * (16 << 10)).unwrap());
    assert_copy_takes(PAGES);

    let flags = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
    (0..PAGES / 2).for_each(|number| rustix::fs::fallocate(&file, flags, number * BLOCK, 4096).unwrap());
    assert_copy_takes(PAGES / 2);
}

#[test]
fn a_file_keeps_the_room_that_it_has_reserved() {
    const RESERVED: u64 = 4 << 20;
    let [from, to] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let file = File::create(from.path().join("f")).unwrap();
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, RESERVED).unwrap();
    assert_eq!(measure(from.path()).unwrap().bytes, RESERVED);
    pass(from.path(), to.path(), &mut manifest_of(to.path()), None);
    assert!(allocated(&to.path().join("f")) >= RESERVED);
}

#[test]
fn the_names_of_a_special_file_stay_together_when_it_changes() {
    let [from, to] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (at, mut manifest) = (|name: &str| from.path().join(name), manifest_of(to.path()));
    rustix::fs::mkfifoat(rustix::fs::CWD, at("pipe"), Mode::RUSR).unwrap();
    symlink("nowhere", at("link")).unwrap();
    for name in ["pipe", "link"] {
        fs::hard_link(at(name), at(&format!("same-{name}"))).unwrap();
    }
    for mode in [0o600, 0o644] {
        fs::set_permissions(at("pipe"), fs::Permissions::from_mode(mode)).unwrap();
        pass(from.path(), to.path(), &mut manifest, None);
        assert_eq!(picture(to.path()), picture(from.path()));
    }
}

#[test]
fn no_steps_lead_the_receiver_out_of_its_tree() {
    let outside = tempfile::tempdir().unwrap();
    fs::write(outside.path().join("f"), "kept").unwrap();
    let (untouched, name) = (picture(outside.path()), |name: &str| name.as_bytes().to_vec());
    let link = |target: &Path| {
        let top = open_root(outside.path()).unwrap();
        let mut attributes = Attributes::of(Subject::Open(top.as_fd()), &rustix::fs::fstat(&top).unwrap()).unwrap();
        attributes.mode = FileType::Symlink.as_raw_mode();
        Step::Make { name: name("l"), attributes, device: 0, target: target.as_os_str().as_bytes().to_vec() }
    };
    let open = |it: &str, is_new| Step::Open { name: name(it), size: 0, is_new };
    for (is_to_file, step) in [
        (false, Step::Enter(name("l"))),
        (false, Step::Enter(name(".."))),
        (false, open("l/f", false)),
        (false, Step::Remove(name("l/f"))),
        (false, Step::Link(name("g"), vec![name("l"), name("f")])),
        (true, open("l", false)),
        (true, open("l", true)),
    ] {
        let (root, mut steps) = (tempfile::tempdir().unwrap(), Vec::new());
        let target = if is_to_file { outside.path().join("f") } else { outside.path().to_owned() };
        [&link(&target), &step].into_iter().for_each(|it| wire::write(&mut steps, it).unwrap());
        let error = receive(root.path(), &mut &steps[..]).unwrap_err();
        assert_ne!(error.source.kind(), io::ErrorKind::UnexpectedEof, "{step:?} was taken");
        assert_eq!(picture(outside.path()), untouched);
    }
}

#[test]
fn a_mirror_is_exact_after_each_pass() {
    for seed in 0..40 {
        let ([from, folder, outside], mut random) =
            ([(); 3].map(|()| tempfile::tempdir().unwrap()), StdRng::seed_from_u64(seed));
        let mirror = Mirror::new(from.path(), folder.path()).unwrap();
        for round in 0..5 {
            (0..random.random_range(0..40)).for_each(|_| change(from.path(), outside.path(), &mut random));
            mirror.update(Writers::Still, &mut |_| Ok(())).unwrap();
            assert_eq!(picture(&mirror.root()), picture(from.path()), "seed {seed}, round {round}");
        }
    }
}
