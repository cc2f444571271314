//! The services that keep data, and the evidence of what happens to it.
//!
//! `db` is Debian's PostgreSQL, which has no label and so waits for the node that has its volume. `notes` may leave its volume behind.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use harness::Proc;
use harness::nodes::Nodes;
use harness::postgres::{CONNECTION, IMAGE, LIBRARIES, WITNESS, WRITER, image, psql};
use harness::process::Cmd;

/// The names of the services.
pub(crate) const SERVICES: [&str; 2] = ["db", "notes"];
/// The device of a volume of `notes` that has mount options, as the table of mounts shows it.
pub(crate) const SCRATCH_DEVICE: &str = "drill-scratch";
/// psql prints a row only after the server has committed it. After an error the next node is asked.
const CLIENT: &str = r#"while :; do for node; do
    printf '%s\n' 'insert into orders default values returning id \watch 0.1' | $PSQL "host=$node $OPTIONS"
    sleep 0.5
done; done"#;

/// The two services and the database's client.
pub(crate) struct Data {
    /// The node that has the database's volume.
    pub(crate) home: usize,
    witness: PathBuf,
    client: Proc,
}

impl Data {
    /// Starts both services on the node `home`, without a constraint, and then the client.
    pub(crate) fn start(nodes: &Nodes, home: usize) -> Result<Self> {
        let witness = nodes.bed.folder(WITNESS)?;
        let archive = witness.join("image.tar").display().to_string();
        image()?.write_tar(std::fs::File::create(&archive)?)?;
        let set_others = |availability: &str| {
            let mut others = nodes.nodes.iter().enumerate().filter(|(at, _)| *at != home);
            others.try_for_each(|(_, node)| {
                nodes.docker(0, &["node", "update", "--availability", availability, &node.host.name]).map(drop)
            })
        };
        nodes.nodes.iter().try_for_each(|node| node.docker(&["load", "--quiet", "--input", &archive]).map(drop))?;
        nodes.nodes[0].command(&["secret", "create", "password", "-"]).input(b"secret").run()?;
        set_others("pause")?;
        let create = |name: &str, check: &str, own: &str| {
            let line = format!(
                "service create -d -q --no-resolve-image --name {name} --network net --secret password \
                 --env TASK={{{{.Task.ID}}}} --mount src={name},dst=/data --mount {LIBRARIES} \
                 --mount type=bind,src={},dst=/witness --restart-delay 1s --stop-grace-period 30s \
                 --health-interval 1s --health-retries 2 --health-start-period 60s {own}",
                witness.display()
            );
            let words: Vec<_> = line.split(' ').chain(["--health-cmd", check, IMAGE, name]).collect();
            nodes.docker(0, &words)
        };
        create("db", "pg_isready -h 127.0.0.1 -U postgres", "-p 5432:5432")?;
        let scratch = format!(
            "--label mesh.volumes=move --mount src=scratch,dst=/scratch,volume-opt=type=tmpfs,volume-opt=device={SCRATCH_DEVICE}"
        );
        create("notes", "test -s /run/secrets/password", &scratch)?;
        for service in SERVICES {
            let log = || std::fs::read_to_string(witness.join("db.log")).unwrap_or_default();
            nodes.until_running(0, service, 1).with_context(log)?;
        }
        set_others("active")?;
        let entries = nodes.nodes.iter().map(|node| node.host.ip4.to_string());
        let argv = ["sh", "-c", CLIENT, "sh"].map(str::to_owned).into_iter().chain(entries);
        let client = nodes.bed.clients[0].ns.command(argv).env("PSQL", psql().join(" ")).env("OPTIONS", CONNECTION);
        Ok(Self { home, witness, client: client.spawn()? })
    }

    /// Sets how long tasks take to stop from now on.
    pub(crate) fn set_stop_time(&self, seconds: u64) -> Result<()> {
        let (new, file) = (self.witness.join("new"), self.witness.join("stop-seconds"));
        std::fs::write(&new, seconds.to_string())?;
        Ok(std::fs::rename(new, file)?)
    }

    /// The rows that the server has acknowledged to the client.
    pub(crate) fn acknowledged(&self) -> Result<BTreeSet<String>> {
        let printed = self.client.stdout()?;
        let whole_lines = printed.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        Ok(whole_lines.filter(|line| !line.is_empty()).map(str::to_owned).collect())
    }

    /// The command that prints the rows that the database has now.
    pub(crate) fn select(&self, nodes: &Nodes) -> Cmd {
        let server = format!("host={} {CONNECTION}", nodes.nodes[self.home].host.ip4);
        let query = ["-c".to_owned(), "select id from orders".to_owned(), server];
        nodes.bed.clients[0].ns.command(psql().into_iter().chain(query))
    }

    /// What tasks have noted that found their directory in use.
    pub(crate) fn overlaps(&self) -> String {
        std::fs::read_to_string(self.witness.join("overlaps")).unwrap_or_default()
    }

    /// The output of all runs of the server.
    pub(crate) fn log(&self) -> Result<String> {
        std::fs::read_to_string(self.witness.join("db.log")).context("reading the database's log")
    }
}

/// Whether a process is in a container of these services.
pub(crate) fn is_writer(pid: i32) -> bool {
    Path::new(&format!("/proc/{pid}/root/{WRITER}")).exists()
}
