//! Debian's PostgreSQL as an image, with an entry point that notices a second writer.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::image::{Image, ImagePlan};

/// The entry point. Only containers of this image have the file.
pub const WRITER: &str = "writer.sh";
/// The image's name.
pub const IMAGE: &str = "postgres:drill";
const PROGRAMS: &str = "/usr/lib/postgresql/15/bin";
/// The host's shared libraries are mounted: packing and unpacking their 60 MB would take a fifth of a short drill.
pub const LIBRARIES: &str = "type=bind,readonly,src=/usr/lib/x86_64-linux-gnu,dst=/usr/lib/x86_64-linux-gnu";
/// The name of the folder that tasks have at /witness. mesh takes a path that ends so for no data, which a move would have to refuse.
pub const WITNESS: &str = "witness.sock";
/// A connection to a server that is gone ends within seconds.
pub const CONNECTION: &str = "user=postgres sslmode=disable gssencmode=disable connect_timeout=2 \
                          tcp_user_timeout=3000 keepalives_idle=1 keepalives_interval=1";

/// The client, which prints nothing but rows.
#[must_use]
pub fn psql() -> [String; 2] {
    [format!("{PROGRAMS}/psql"), "-XAqt".to_owned()]
}

/// Packs the host's PostgreSQL, with a shell.
pub fn image() -> Result<Image> {
    let mut copied: Vec<(String, PathBuf)> = [
        ("bin/sh", "/bin/busybox"),
        ("bin/flock", "/usr/bin/flock"),
        ("bin/setpriv", "/usr/bin/setpriv"),
        ("lib64/ld-linux-x86-64.so.2", "/lib64/ld-linux-x86-64.so.2"),
    ]
    .map(|(name, source)| (name.to_owned(), source.into()))
    .into();
    let mut own: Vec<PathBuf> =
        ["bin/postgres", "bin/initdb", "bin/pg_isready", "lib/plpgsql.so", "lib/dict_snowball.so"]
            .map(|name| Path::new(PROGRAMS).with_file_name(name))
            .into();
    for folder in ["", "timezonesets", "tsearch_data", "extension"] {
        let entries = std::fs::read_dir(Path::new("/usr/share/postgresql/15").join(folder));
        let paths = entries.context("postgresql-15 is installed")?.flatten().map(|entry| entry.path());
        own.extend(paths.filter(|path| path.is_file()));
    }
    copied.extend(own.into_iter().map(|path| (path.display().to_string().split_off(1), path)));
    let mut files = vec![
        (WRITER.to_owned(), include_bytes!("writer.sh").to_vec(), 0o755),
        ("etc/passwd".to_owned(), b"root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n".to_vec(), 0o644),
    ];
    for (name, source) in copied {
        files.push((name, std::fs::read(&source).with_context(|| format!("reading {}", source.display()))?, 0o755));
    }
    Image::pack(&ImagePlan {
        reference: IMAGE.to_owned(),
        files,
        entrypoint: vec![format!("/{WRITER}")],
        env: vec![format!("PATH=/bin:{PROGRAMS}")],
        exposed_ports: Vec::new(),
        volumes: Vec::new(),
    })
}
