//! A developer's machine: a project with a Dockerfile, Debian's buildah with a store of its own, and the system's ssh.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use crate::nodes::Node;
use crate::process::{Cmd, Proc};
use crate::{Host, Testbed, image, program};

/// Time for a command that builds, pushes and deploys on a busy machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
const SSHD_TIMEOUT: Duration = Duration::from_secs(30);

/// The machine, and the daemon that its commands go to.
pub struct Workstation {
    /// The project's directory, in which commands run.
    pub project: PathBuf,
    /// `DOCKER_HOST`.
    pub daemon: String,
    host: Host,
    home: PathBuf,
    sshd: Option<Proc>,
}

impl Workstation {
    /// One whose commands use the socket of a node.
    pub fn new(bed: &Testbed, host: &Host, node: &Node) -> Result<Self> {
        let home = bed.folder("workstation")?;
        let project = home.join("project");
        [&project, &home.join("bin")].into_iter().try_for_each(fs::create_dir)?;
        fs::copy(image::static_whoami()?, project.join("whoami"))?;
        let store =
            format!("[storage]\ndriver = \"vfs\"\ngraphroot = \"{0}/graph\"\nrunroot = \"{0}/run\"\n", home.display());
        fs::write(home.join("storage.conf"), store)?;
        Ok(Self {
            project,
            daemon: format!("unix://{}", node.socket().display()),
            host: host.clone(),
            home,
            sshd: None,
        })
    }

    /// Starts Debian's sshd on a node, and goes through that from now on.
    pub fn use_ssh(&mut self, node: &Node) -> Result<()> {
        let home = self.home.display().to_string();
        for key in ["host", "user"] {
            self.host.ns.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", &format!("{home}/{key}")])?;
        }
        // The node has no docker CLI, and meshctl answers in its place.
        fs::create_dir_all(self.home.join("node"))?;
        for name in ["meshctl", "docker"] {
            symlink(program("meshctl")?, self.home.join("node").join(name))?;
        }
        let server = format!(
            "HostKey {home}/host\nAuthorizedKeysFile {home}/authorized_keys\nPidFile none\nStrictModes no\nUsePAM no\n\
             DisableForwarding yes\nMaxSessions 1\nSetEnv HOME={home} PATH={home}/node\n"
        );
        fs::write(self.home.join("sshd_config"), server)?;
        fs::copy(self.home.join("user.pub"), self.home.join("authorized_keys"))?;
        fs::write(self.home.join("known_hosts"), format!("* {}", fs::read_to_string(self.home.join("host.pub"))?))?;
        // ssh finds its files by the user's entry in /etc/passwd, and not by HOME.
        let client = format!(
            "#!/bin/sh\nexec /usr/bin/ssh -F none -i {home}/user -o UserKnownHostsFile={home}/known_hosts \"$@\"\n"
        );
        fs::write(self.home.join("bin/ssh"), client)?;
        fs::set_permissions(self.home.join("bin/ssh"), fs::Permissions::from_mode(0o755))?;
        fs::create_dir_all("/run/sshd")?;
        let mut sshd =
            node.ns().command(["/usr/sbin/sshd", "-D", "-e", "-f", &format!("{home}/sshd_config")]).spawn()?;
        sshd.wait_line("Server listening", SSHD_TIMEOUT)?;
        (self.sshd, self.daemon) = (Some(sshd), format!("ssh://root@{}{}", node.host.ip4, node.socket().display()));
        Ok(())
    }

    /// Lets its key reach the API of that node and nothing else, as that of a pipeline.
    pub fn restrict_key(&mut self, node: &Node) -> Result<()> {
        let command = format!("DOCKER_HOST=unix://{} meshctl system dial-stdio", node.socket().display());
        let key = fs::read_to_string(self.home.join("user.pub"))?;
        self.daemon = format!("ssh://root@{}", node.host.ip4);
        Ok(fs::write(self.home.join("authorized_keys"), format!("restrict,command=\"{command}\" {key}"))?)
    }

    /// How often sshd has let somebody in.
    pub fn logins(&self) -> Result<usize> {
        Ok(self.sshd.as_ref().map(Proc::stderr).transpose()?.unwrap_or_default().matches("Accepted publickey").count())
    }

    /// Writes a file of the project.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
        Ok(fs::write(self.project.join(name), content)?)
    }

    /// Writes a Dockerfile whose image has `whoami` with these arguments, and a layer for each further file.
    pub fn write_dockerfile(&self, files: &[&str], arguments: &[&str]) -> Result<()> {
        let copies: String = ["whoami"].iter().chain(files).map(|file| format!("COPY {file} /\n")).collect();
        self.write("Dockerfile", format!("FROM scratch\n{copies}ENTRYPOINT {:?}\n", [&["/whoami"], arguments].concat()))
    }

    /// A command line without quotes.
    pub fn command(&self, line: &str) -> Result<Cmd> {
        let meshctl = program("meshctl")?.display().to_string();
        self.with_words(line.split(' ').map(|word| if word == "meshctl" { &meshctl } else { word }))
    }

    /// A line of the shell.
    pub fn shell(&self, line: &str) -> Result<Cmd> {
        self.with_words(["sh", "-c", line])
    }

    /// A line of the shell, on a terminal.
    pub fn typed(&self, line: &str) -> Result<Cmd> {
        self.with_words(["script", "-qec", line, "/dev/null"])
    }

    fn with_words<'a>(&self, words: impl IntoIterator<Item = &'a str>) -> Result<Cmd> {
        let programs = program("meshctl")?.with_file_name("");
        let path = format!("{}/bin:{}:{}", self.home.display(), programs.display(), std::env::var("PATH")?);
        let command = self.host.ns.command(words).dir(&self.project).limit(COMMAND_TIMEOUT).env("PATH", path);
        let command = command
            .env("DOCKER_HOST", &self.daemon)
            .env("DOCKER_CONFIG", self.home.join("docker"))
            .env("TMPDIR", &self.home);
        Ok(command.env("MESH_BUILDER", "buildah").env("CONTAINERS_STORAGE_CONF", self.home.join("storage.conf")))
    }

    /// The bytes that have left its network card.
    pub fn sent_bytes(&self) -> Result<u64> {
        let links = self.host.ns.run(["ip", "-s", "-j", "link", "show", self.host.uplink])?.stdout;
        Ok(serde_json::from_str::<serde_json::Value>(&links)?[0]["stats64"]["tx"]["bytes"].as_u64().unwrap_or(0))
    }
}

/// Bytes that do not compress.
pub fn noise(count: u64) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::io::Read::read_to_end(&mut std::io::Read::take(fs::File::open("/dev/urandom")?, count), &mut bytes)?;
    Ok(bytes)
}
