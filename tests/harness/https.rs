//! What sites need around them: an image of real Caddy, and Pebble as the authority, with a name server.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mesh_daemon::model::https::DEFAULT_PROXY_IMAGE;
use serde_json::json;

use crate::image::{Image, ImagePlan};
use crate::nodes::{NodeOptions, Nodes};
use crate::{Netns, Proc, Testbed, Transport, program};

/// That build of Caddy needs no library, but this.
const LOADER: &str = "/lib64/ld-linux-x86-64.so.2";
const SERVER_TIMEOUT: Duration = Duration::from_secs(30);
const DIRECTORY_PORT: u16 = 14000;
const MANAGEMENT_PORT: u16 = 15000;
const RECORDS_PORT: u16 = 8055;

/// The Caddy that `cargo xtask setup` installs where there is micromamba. Debian's is too old. CI must have it.
pub fn caddy() -> Result<Option<PathBuf>> {
    let meshd = program("meshd")?;
    let found = meshd.ancestors().map(|folder| folder.join("caddy/bin/caddy")).find(|path| path.exists());
    let advice = "there is no Caddy: install micromamba, and run `cargo xtask setup`";
    ensure!(found.is_some() || std::env::var_os("MESH_CI").is_none(), advice);
    Ok(found)
}

/// Gives each node a stand-in for the proxy's image, which has nothing but that program.
pub fn load_proxy(nodes: &Nodes, caddy: &Path) -> Result<()> {
    static ARCHIVE: Mutex<Vec<u8>> = Mutex::new(Vec::new());
    let mut archive = ARCHIVE.lock().unwrap_or_else(PoisonError::into_inner);
    if archive.is_empty() {
        let files = vec![
            ("bin/caddy".to_owned(), std::fs::read(caddy)?, 0o755),
            (LOADER[1..].to_owned(), std::fs::read(LOADER)?, 0o755),
        ];
        let (reference, env) = (DEFAULT_PROXY_IMAGE.to_owned(), vec!["PATH=/bin".to_owned()]);
        Image::pack(&ImagePlan { reference, files, env, ..ImagePlan::default() })?.write_tar(&mut *archive)?;
    }
    nodes.nodes.iter().try_for_each(|node| node.command(&["load"]).input(&archive).run().map(drop))
}

/// Pebble on the first client. No name has an address until [`Authority::point`].
pub struct Authority {
    pebble: Proc,
    _names: Proc,
    ns: Netns,
    folder: PathBuf,
    /// The URL of its directory.
    pub directory: String,
}

impl Authority {
    /// Starts one whose certificates last so long.
    pub fn start(bed: &Testbed, life: Duration) -> Result<Self> {
        let (host, folder) = (bed.clients.first().context("no client")?, bed.folder("authority")?);
        let (ns, address) = (host.ns.clone(), host.ip4);
        let own = format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble -keyout pebble.key \
             -out pebble.crt -addext subjectAltName=IP:{address} -addext basicConstraints=CA:FALSE"
        );
        ns.command(own.split(' ')).dir(&folder).run()?;
        let settings = json!({"pebble": {
            "listenAddress": format!("{address}:{DIRECTORY_PORT}"),
            "managementListenAddress": format!("{address}:{MANAGEMENT_PORT}"),
            "certificate": "pebble.crt", "privateKey": "pebble.key", "httpPort": 80, "tlsPort": 443,
            "certificateValidityPeriod": life.as_secs(),
        }});
        std::fs::write(folder.join("pebble.json"), settings.to_string())?;
        std::fs::write(folder.join("resolv.conf"), format!("nameserver {address}\n"))?;
        let line = format!(
            "pebble-challtestsrv -defaultIPv4= -defaultIPv6= -http01= -https01= -tlsalpn01= -dns01 {address}:53"
        );
        let mut names = ns.spawn(line.split(' '))?;
        names.wait_listening(&ns, Transport::Tcp, RECORDS_PORT, SERVER_TIMEOUT)?;
        let command =
            ns.command(["pebble", "-config", "pebble.json", "-dnsserver", &format!("{address}:53")]).dir(&folder);
        // By default it refuses one nonce in twenty, so three in a row now and then.
        let mut pebble = command.env("PEBBLE_VA_NOSLEEP", "1").env("PEBBLE_WFE_NONCEREJECT", "0").spawn()?;
        pebble.wait_listening(&ns, Transport::Tcp, MANAGEMENT_PORT, SERVER_TIMEOUT)?;
        let root = format!(
            "curl -fsS --noproxy * --cacert pebble.crt -o root.crt https://{address}:{MANAGEMENT_PORT}/roots/0"
        );
        ns.command(root.split(' ')).dir(&folder).run()?;
        Ok(Self { pebble, _names: names, ns, folder, directory: format!("https://{address}:{DIRECTORY_PORT}/dir") })
    }

    /// The options of a node that trusts its server, and asks its name server.
    pub fn node_options(&self) -> NodeOptions {
        let [trusted, resolv_conf] = ["pebble.crt", "resolv.conf"].map(|name| Some(self.folder.join(name)));
        NodeOptions { trusted, resolv_conf, ..NodeOptions::default() }
    }

    /// The file with the root of the certificates that it issues.
    pub fn root(&self) -> PathBuf {
        self.folder.join("root.crt")
    }

    /// Gives a name its address.
    pub fn point(&self, name: &str, address: IpAddr) -> Result<()> {
        let record = json!({"host": name, "addresses": [address]}).to_string();
        self.ns
            .run(["curl", "-fsS", "--noproxy", "*", "-d", &record, &format!("http://127.0.0.1:{RECORDS_PORT}/add-a")])
            .map(drop)
    }

    /// How many orders it has had.
    pub fn orders(&self) -> Result<usize> {
        Ok(self.pebble.stdout()?.matches("Added order").count())
    }
}
