//! `meshctl swarm`: manages swarm membership, settings, certificates and backups.

mod settings;

use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::{Subcommand, ValueEnum};

use self::settings::Settings;
use super::client::{Client, escape};
use super::columns::{Listing, json, line, lines};
use super::table::Output;
use super::terminal::TerminalMode;
use super::{batch, units};
use crate::types;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Initialize a swarm.
    Init(Init),
    /// Join a swarm as a node and/or manager.
    Join(Join),
    /// Manage join tokens.
    JoinToken {
        /// Role of the joining node.
        role: Role,
        /// Rotate join token, invalidating the old one.
        #[arg(long)]
        rotate: bool,
        /// Only display token.
        #[arg(short, long)]
        quiet: bool,
        /// Output format (json prints a request body for `/swarm/join`).
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
    /// Leave the swarm.
    Leave {
        /// Force this node to leave the swarm, even if it is a manager.
        #[arg(short, long)]
        force: bool,
    },
    /// Update the swarm.
    Update {
        #[command(flatten)]
        settings: Settings,
        /// Webhook of Slack, Mattermost or ntfy that is told when something breaks ("-" reads it from STDIN; empty: none).
        #[arg(long, value_name = "URL")]
        notify: Option<String>,
    },
    /// Display and rotate the root CA.
    Ca(Ca),
    /// Unlock swarm (reads the key from STDIN).
    Unlock,
    /// Back up the swarm state, including secrets, to a file (encrypted with the unlock key if autolock is on).
    Backup {
        /// Path of the backup file (must not exist), or "-" for STDOUT.
        file: PathBuf,
    },
    /// Restore a swarm from a backup, with this node as its only manager.
    ///
    /// Workers reconnect if this node has the address of a former manager. Services that are newer than the backup are
    /// removed. Newer standalone containers stop and cannot start again; their files stay until `docker rm`.
    Restore(Restore),
    /// Manage the unlock key.
    UnlockKey {
        /// Rotate unlock key.
        #[arg(long)]
        rotate: bool,
        /// Only display the key.
        #[arg(short, long)]
        quiet: bool,
        /// Output format.
        #[arg(short, long, value_enum, default_value_t)]
        output: Output,
    },
}

#[derive(clap::Args)]
pub(super) struct Ca {
    /// Rotate the swarm CA - if no certificate or key are provided, new ones will be generated.
    #[arg(long)]
    rotate: bool,
    /// Exit immediately instead of waiting for the root rotation to converge.
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output.
    #[arg(short, long)]
    quiet: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    wanted: RootCaOpts,
}

/// Options of a root CA rotation.
#[derive(clap::Args)]
pub(super) struct RootCaOpts {
    /// Validity period for node certificates (ns|us|ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    cert_expiry: Option<i64>,
    /// Path to the PEM-formatted root CA certificate to use for the new cluster (requires --ca-key).
    #[arg(long, value_name = "FILE")]
    ca_cert: Option<PathBuf>,
    /// Path to the PEM-formatted root CA key to use for the new cluster.
    #[arg(long, value_name = "FILE")]
    ca_key: Option<PathBuf>,
}

impl RootCaOpts {
    fn is_nothing(&self) -> bool {
        self.cert_expiry.is_none() && self.ca_cert.is_none() && self.ca_key.is_none()
    }

    fn put(&self, config: &mut types::CaConfig) -> Result<()> {
        let read = |path: &PathBuf| std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()));
        config.node_cert_expiry = self.cert_expiry.unwrap_or(config.node_cert_expiry);
        config.signing_ca_cert = self.ca_cert.as_ref().map(read).transpose()?.unwrap_or_default();
        config.signing_ca_key = self.ca_key.as_ref().map(read).transpose()?.unwrap_or_default();
        if self.ca_cert.is_none() && self.ca_key.is_none() {
            config.force_rotate += 1;
        }
        Ok(())
    }
}

/// The role that a join token grants.
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Role {
    Worker,
    Manager,
}

impl Role {
    fn name(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }
}

/// Address options shared by `init`, `join` and `restore`.
#[derive(clap::Args)]
struct Addresses {
    /// Advertised address (format: `<ip|interface>[:port]`).
    #[arg(long, default_value = "", hide_default_value = true)]
    advertise_addr: String,
    /// Listen address (format: `<ip|interface>[:port]`).
    #[arg(long, default_value = "0.0.0.0:2377")]
    listen_addr: String,
    /// Address or interface to use for data path traffic (the advertised address if not set).
    #[arg(long, default_value = "", hide_default_value = true)]
    data_path_addr: String,
}

#[derive(clap::Args)]
pub(super) struct Init {
    #[command(flatten)]
    at: Addresses,
    /// UDP port number to use for data path traffic (0 = the default port).
    #[arg(long, default_value_t = 0)]
    data_path_port: u32,
    /// Default address pool in CIDR format (repeatable).
    #[arg(long, value_delimiter = ',')]
    default_addr_pool: Vec<String>,
    /// Default address pool subnet mask length.
    #[arg(long, default_value_t = 24)]
    default_addr_pool_mask_length: u32,
    /// Force create a new cluster from current state, after the other managers are lost.
    #[arg(long)]
    force_new_cluster: bool,
    /// Availability of the node ("active", "pause", "drain").
    #[arg(long, default_value = "active")]
    availability: String,
    #[command(flatten)]
    settings: Settings,
}

#[derive(clap::Args)]
pub(super) struct Join {
    /// Address of a manager (HOST:PORT).
    remote: String,
    /// Token for entry into the swarm.
    #[arg(long)]
    token: String,
    #[command(flatten)]
    at: Addresses,
    /// Availability of the node ("active", "pause", "drain").
    #[arg(long, default_value = "active")]
    availability: String,
}

#[derive(clap::Args)]
pub(super) struct Restore {
    /// Path to the backup file.
    file: PathBuf,
    #[command(flatten)]
    at: Addresses,
    /// Read the unlock key of an encrypted backup from STDIN.
    #[arg(long)]
    unlock: bool,
    /// Make a copy without egress, schedules or floating addresses, which cannot touch the original.
    #[arg(long)]
    rehearsal: bool,
}

pub(super) fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Init(init) => self::init(client, init),
        Command::Join(join) => self::join(client, join),
        Command::JoinToken { role, rotate, quiet, output } => join_token(client, role, rotate, quiet, output),
        Command::Leave { force } => {
            client.post_empty(if force { "/swarm/leave?force=1" } else { "/swarm/leave" }, &())?;
            line("Node left the swarm.")
        }
        Command::Update { settings, notify } => self::update(client, &settings, notify),
        Command::Ca(args) => ca(client, &args),
        Command::Unlock => unlock(client),
        Command::Backup { file } => backup(client, &file),
        Command::Restore(restore) => self::restore(client, &restore),
        Command::UnlockKey { rotate, quiet, output } => unlock_key(client, rotate, quiet, output),
    }
}

fn init(client: &Client, init: Init) -> Result<()> {
    let mut spec = types::SwarmSpec::default();
    init.settings.put(&mut spec);
    let request = types::InitRequest {
        listen_addr: init.at.listen_addr,
        advertise_addr: init.at.advertise_addr,
        data_path_addr: init.at.data_path_addr,
        data_path_port: init.data_path_port,
        force_new_cluster: init.force_new_cluster,
        auto_lock_managers: spec.encryption_config.auto_lock_managers,
        spec,
        availability: init.availability,
        default_addr_pool: init.default_addr_pool,
        subnet_size: init.default_addr_pool_mask_length,
        ..types::InitRequest::default()
    };
    let node: String = client.post("/swarm/init", &request).map_err(with_hint)?;
    lines([format!("Swarm initialized: current node ({node}) is now a manager."), String::new()])?;
    how_to_join(client, Role::Worker)?;
    line("To add a manager to this swarm, run 'meshctl swarm join-token manager' and follow the instructions.")?;
    if request.auto_lock_managers {
        lines([String::new(), how_to_unlock(&unlock_key_of(client)?)])?;
    }
    Ok(())
}

fn join(client: &Client, join: Join) -> Result<()> {
    let request = types::JoinRequest {
        listen_addr: join.at.listen_addr,
        advertise_addr: join.at.advertise_addr,
        data_path_addr: join.at.data_path_addr,
        remote_addrs: vec![join.remote],
        join_token: join.token,
        availability: join.availability,
        ..types::JoinRequest::default()
    };
    client.post_empty("/swarm/join", &request).map_err(with_hint)?;
    let info: types::SystemInfo = client.get("/info")?;
    let role = if info.swarm.control_available { "manager" } else { "worker" };
    line(format!("This node joined a swarm as a {role}."))
}

fn join_token(client: &Client, role: Role, rotate: bool, quiet: bool, output: Output) -> Result<()> {
    if rotate {
        change(
            client,
            |_| (),
            match role {
                Role::Worker => "&rotateWorkerToken=true",
                Role::Manager => "&rotateManagerToken=true",
            },
        )?;
        if !quiet && output == Output::Table {
            lines([format!("Successfully rotated {} join token.", role.name()), String::new()])?;
        }
    }
    if output == Output::Json {
        let (token, address) = token_and_address(client, role)?;
        return json(&serde_json::json!({ "JoinToken": token, "RemoteAddrs": [address] }));
    }
    if quiet {
        return line(token(client, role)?);
    }
    how_to_join(client, role)
}

fn token(client: &Client, role: Role) -> Result<String> {
    let swarm: types::Swarm = client.get("/swarm")?;
    let tokens = swarm.join_tokens.unwrap_or_default();
    Ok(match role {
        Role::Worker => tokens.worker,
        Role::Manager => tokens.manager,
    })
}

/// The join token and the address of the connected manager.
fn token_and_address(client: &Client, role: Role) -> Result<(String, String)> {
    let token = token(client, role)?;
    let info: types::SystemInfo = client.get("/info")?;
    let node: types::Node = client.get(&format!("/nodes/{}", info.swarm.node_id))?;
    Ok((token, node.manager_status.unwrap_or_default().addr))
}

fn how_to_join(client: &Client, role: Role) -> Result<()> {
    let (token, address) = token_and_address(client, role)?;
    lines([
        format!("To add a {} to this swarm, run the following command:", role.name()),
        String::new(),
        format!("    meshctl swarm join --token {token} {address}"),
        String::new(),
    ])
}

/// Adds the docker CLI's `--advertise-addr` hint to address selection errors.
fn with_hint(error: anyhow::Error) -> anyhow::Error {
    let message = format!("{error:#}");
    let is_of_addresses = ["could not choose an IP address", "could not find the system's IP address"]
        .iter()
        .any(|words| message.contains(words));
    if is_of_addresses { anyhow::anyhow!("{message} - specify one with --advertise-addr") } else { error }
}

/// Reads the swarm's settings, changes them, and writes them back.
fn change(client: &Client, edit: impl FnOnce(&mut types::SwarmSpec), rotate: &str) -> Result<()> {
    let mut swarm: types::Swarm = client.get("/swarm")?;
    edit(&mut swarm.spec);
    client.post_empty(&format!("/swarm/update?version={}{rotate}", swarm.version.index), &swarm.spec)
}

fn update(client: &Client, settings: &Settings, notify: Option<String>) -> Result<()> {
    if let Some(url) = notify {
        let url = if url == "-" {
            crate::input::decode(&crate::input::read(&url)?).map_err(anyhow::Error::msg)?
        } else {
            url
        };
        client.post_empty(
            "/mesh/notifications",
            &types::NotificationSettings { url: url.trim().to_owned(), ..Default::default() },
        )?;
    }
    let before: types::Swarm = client.get("/swarm")?;
    change(client, |spec| settings.put(spec), "")?;
    line("Swarm updated.")?;
    if settings.autolock == Some(true) && !before.spec.encryption_config.auto_lock_managers {
        line(how_to_unlock(&unlock_key_of(client)?))?;
    }
    Ok(())
}

fn ca(client: &Client, args: &Ca) -> Result<()> {
    let root = || {
        let swarm: types::Swarm = client.get("/swarm")?;
        match args.output {
            Output::Table => line(swarm.tls_info.trust_root.trim_end()),
            Output::Json => json(&swarm.tls_info),
        }
    };
    if !args.rotate {
        if !args.wanted.is_nothing() || args.detach || args.quiet {
            bail!("--cert-expiry, --ca-cert, --ca-key, --detach and --quiet require --rotate");
        }
        return root();
    }
    let mut swarm: types::Swarm = client.get("/swarm")?;
    args.wanted.put(&mut swarm.spec.ca_config)?;
    client.post_empty(&format!("/swarm/update?version={}", swarm.version.index), &swarm.spec)?;
    if args.detach {
        return Ok(());
    }
    let shows_progress = !args.quiet && args.output == Output::Table;
    let mut message = String::new();
    loop {
        let swarm: types::Swarm = client.get("/swarm")?;
        let nodes: Vec<types::Node> = client.get("/nodes")?;
        let (progress, is_done) = progress(&swarm, &nodes);
        if shows_progress && progress != message {
            line(&progress)?;
        }
        if is_done {
            break;
        }
        message = progress;
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    root()
}

/// The progress line of a root rotation, as the docker CLI words it, and whether the rotation is complete.
fn progress(swarm: &types::Swarm, nodes: &[types::Node]) -> (String, bool) {
    let wanted = &swarm.tls_info;
    let count =
        |fits: &dyn Fn(&types::TlsInfo) -> bool| nodes.iter().filter(|node| fits(&node.description.tls_info)).count();
    let certificates = count(&|tls| {
        tls.cert_issuer_public_key == wanted.cert_issuer_public_key
            && tls.cert_issuer_subject == wanted.cert_issuer_subject
    });
    let is_reissued = !swarm.root_rotation_in_progress && certificates == nodes.len();
    let roots = if is_reissued { count(&|tls| tls.trust_root == wanted.trust_root) } else { 0 };
    let all = nodes.len();
    let text =
        format!("  rotated TLS certificates: {certificates}/{all} nodes, rotated CA certificates: {roots}/{all} nodes");
    (text, is_reissued && roots == all)
}

fn unlock(client: &Client) -> Result<()> {
    let info: types::SystemInfo = client.get("/info")?;
    match info.swarm.local_node_state.as_str() {
        "inactive" => return Err(batch::bare("Error: This node is not part of a swarm")),
        "locked" => {}
        _ => return Err(batch::bare("Error: swarm is not locked")),
    }
    let request = types::UnlockRequest { unlock_key: prompt_key()?, ..types::UnlockRequest::default() };
    client.post_empty("/swarm/unlock", &request)
}

fn prompt_key() -> Result<String> {
    let mut stdin = std::io::stdin().lock();
    let hidden = stdin.is_terminal().then(TerminalMode::no_echo).transpose()?;
    if hidden.is_some() {
        super::table::to_stdout(|out| {
            write!(out, "Enter unlock key: ")?;
            Ok(out.flush()?)
        })?;
    }
    let mut key = String::new();
    stdin.read_line(&mut key)?;
    Ok(key.trim().to_owned())
}

fn backup(client: &Client, path: &Path) -> Result<()> {
    let to_stdout = path == Path::new("-");
    if to_stdout && std::io::stdout().is_terminal() {
        bail!("refusing to write a backup to a terminal: name a file, or redirect the output");
    }
    let backup = client.get_raw("/swarm/backup")?;
    if to_stdout {
        let mut out = std::io::stdout().lock();
        return out.write_all(&backup).and_then(|()| out.flush()).context("write the backup to STDOUT");
    }
    let mut options = std::fs::OpenOptions::new();
    // The backup contains all secrets: use mode 0600 and never reuse an existing file.
    let mut file = std::os::unix::fs::OpenOptionsExt::mode(options.write(true).create_new(true), 0o600)
        .open(path)
        .with_context(|| format!("create {}", path.display()))?;
    file.write_all(&backup).and_then(|()| file.sync_all()).with_context(|| format!("write {}", path.display()))?;
    line(format!(
        "Swarm saved to {} ({} bytes). The file contains all secrets and the CA key: store it securely.",
        path.display(),
        backup.len()
    ))
}

fn restore(client: &Client, restore: &Restore) -> Result<()> {
    let backup = std::fs::read(&restore.file).with_context(|| format!("read {}", restore.file.display()))?;
    let key = if restore.unlock { vec![("Mesh-Unlock-Key", prompt_key()?)] } else { Vec::new() };
    let path = format!(
        "/swarm/restore?advertiseAddr={}&listenAddr={}&dataPathAddr={}&rehearsal={}",
        escape(&restore.at.advertise_addr),
        escape(&restore.at.listen_addr),
        escape(&restore.at.data_path_addr),
        restore.rehearsal
    );
    let node: String = client.post_bytes(&path, backup, &key).map_err(with_hint)?;
    super::columns::warn(
        "WARNING: standalone containers that are newer than the backup stop; their files stay until `docker rm`",
    );
    super::columns::warn(
        "WARNING: a service with data waits unless its task has run on: `meshctl service ps` says how to release it",
    );
    super::columns::warn(
        "WARNING: the swarm knows where data is only as of the backup: wait until all hosts have joined and are ready, and check `meshctl volume ls`, before you deploy newer services again",
    );
    super::columns::warn(
        "WARNING: former managers and nodes newer than the backup must leave and join again, before you release a database",
    );
    let swarm: types::Swarm = client.get("/swarm").context("inspect the restored swarm")?;
    if let Some(original) = swarm.spec.labels.get(types::COPY_OF_LABEL) {
        let why = if restore.rehearsal { "" } else { ", which still runs" };
        super::columns::warn(&format!(
            "WARNING: this is a copy of the swarm at {original}{why}: it has no floating addresses, and will not stop that. \
             Its tasks have no egress, host network or network file systems, and its schedules rest, \
             until `meshctl swarm update --rehearsal=false`. \
             After a rehearsal, run `docker swarm leave --force` and `docker volume rm`"
        ));
    }
    line(format!("Swarm restored: current node ({node}) is now its only manager."))?;
    line("The join tokens and the keys of gossip and encrypted networks are new.".to_owned())?;
    let mut known: Vec<types::Node> = client.get("/nodes").context("list the nodes of the restored swarm")?;
    known.retain(|other| other.id != node);
    if known.is_empty() {
        return Ok(());
    }
    line(
        "\nThese nodes are members again. Remove any that was removed after the backup: meshctl node rm --force ID\n"
            .to_owned(),
    )?;
    let mut listing = Listing::new(["ID", "HOSTNAME", "ADDRESS"]);
    known.into_iter().for_each(|other| listing.push([other.id, other.description.hostname, other.status.addr]));
    listing.print()
}

fn unlock_key_of(client: &Client) -> Result<types::UnlockRequest> {
    let answer: types::UnlockRequest = client.get("/swarm/unlockkey")?;
    if answer.unlock_key.is_empty() {
        return Err(batch::bare("no unlock key is set"));
    }
    Ok(answer)
}

fn unlock_key(client: &Client, rotate: bool, quiet: bool, output: Output) -> Result<()> {
    if rotate {
        let swarm: types::Swarm = client.get("/swarm")?;
        if !swarm.spec.encryption_config.auto_lock_managers {
            return Err(batch::bare("cannot rotate because autolock is not turned on"));
        }
        change(client, |_| (), "&rotateManagerUnlockKey=true")?;
        if !quiet && output == Output::Table {
            lines(["Successfully rotated manager unlock key.".to_owned(), String::new()])?;
        }
    }
    let key = unlock_key_of(client)?;
    if output == Output::Json {
        return json(&key);
    }
    line(if quiet { key.unlock_key } else { how_to_unlock(&key) })
}

fn how_to_unlock(key: &types::UnlockRequest) -> String {
    let key = &key.unlock_key;
    format!(
        "To unlock a swarm manager after it restarts, run the `meshctl swarm unlock`\n\
         command and provide the following key:\n\n    {key}\n\n\
         Remember to store this key in a password manager, since without it you\n\
         will not be able to restart the manager."
    )
}
