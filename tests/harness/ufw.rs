//! Real ufw for one namespace, with a copy of its configuration.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use crate::{Host, Netns, Testbed};

/// Runs a command with the directory `$0` as /etc/ufw, and with a lock of its own.
const OWN_FILES: &str = "mount --bind \"$0\" /etc/ufw && mount -t tmpfs lock /run && exec \"$@\"";

/// `ufw enable` takes more than a minute in an emulator.
const TIMEOUT: Duration = Duration::from_mins(5);

/// The firewall of one machine.
#[derive(Debug)]
pub struct Ufw {
    ns: Netns,
    folder: PathBuf,
}

impl Ufw {
    /// Turns it on with its default deny, after allowing these ports, as `22/tcp`.
    pub fn enable(bed: &Testbed, host: &Host, allowed: &[&str]) -> Result<Self> {
        let ufw = Self { ns: host.ns.clone(), folder: bed.folder(&format!("ufw-{}", host.name))? };
        ufw.ns.run(["cp", "-a", "/etc/ufw/.", &ufw.folder.display().to_string()])?;
        // This machine's own rules are none of its business.
        for file in ["user.rules", "user6.rules", "ufw.conf"] {
            let fresh = if file == "ufw.conf" { "/usr/share/ufw" } else { "/usr/share/ufw/iptables" };
            std::fs::copy(PathBuf::from(fresh).join(file), ufw.folder.join(file))?;
        }
        for port in allowed {
            ufw.run(&format!("allow {port}"))?;
        }
        ufw.run("--force enable")?;
        Ok(ufw)
    }

    /// Runs `ufw` with these words.
    pub fn run(&self, line: &str) -> Result<()> {
        let folder = self.folder.display().to_string();
        let start = ["unshare", "--mount", "--propagation", "slave", "sh", "-c", OWN_FILES, &folder, "ufw"];
        self.ns.command(start.into_iter().chain(line.split(' '))).limit(TIMEOUT).run().map(drop)
    }
}
