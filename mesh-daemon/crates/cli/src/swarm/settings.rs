//! The options that `swarm init` and `swarm update` share.

use mesh_model::https::{ACME_DIRECTORY_LABEL, PROXY_IMAGE_LABEL};

use crate::{types, units};

#[derive(clap::Args)]
pub(crate) struct Settings {
    /// Enable manager autolocking (requiring an unlock key to start a stopped manager).
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(super) autolock: Option<bool>,
    /// Task history retention limit.
    #[arg(long)]
    task_history_limit: Option<i64>,
    /// Validity period for node certificates (ns|us|ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    cert_expiry: Option<i64>,
    /// Dispatcher heartbeat period (ns|us|ms|s|m|h).
    #[arg(long, value_parser = units::duration)]
    dispatcher_heartbeat: Option<i64>,
    /// Number of additional Raft snapshots to retain.
    #[arg(long)]
    max_snapshots: Option<u64>,
    /// Number of log entries between Raft snapshots.
    #[arg(long)]
    snapshot_interval: Option<u64>,
    /// Addresses to publish ports on, unless a label binds them: all node addresses, or the data path interface.
    #[arg(long, value_name = "WHERE", value_parser = ["all", "data-path"])]
    published_at: Option<String>,
    /// Pairs of nodes that encrypt all their traffic: those with a public data path address (auto), all, or none.
    #[arg(long, value_name = "WHEN", value_parser = ["auto", "always", "never"])]
    encrypt: Option<String>,
    /// Keep a restored copy from egress, the host's network, network file systems and its schedules.
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    rehearsal: Option<bool>,
    /// UDP port to carry encrypted traffic in, usually 4500 (0 for plain ESP, IP protocol 50).
    #[arg(long, value_name = "PORT")]
    esp_udp_port: Option<u16>,
    /// Send bulk TCP between nodes as plain TCP where cards cannot segment VXLAN (default: between private addresses).
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    tunnel_tso: Option<bool>,
    /// Image of Caddy that serves the label mesh.https (empty: the default).
    #[arg(long, value_name = "IMAGE")]
    proxy_image: Option<String>,
    /// ACME directory of the authority that issues certificates for sites (empty: that of Let's Encrypt).
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
}

impl Settings {
    pub(super) fn put(&self, spec: &mut types::SwarmSpec) {
        fn set<T: Copy>(field: &mut T, value: Option<T>) {
            *field = value.unwrap_or(*field);
        }
        set(&mut spec.encryption_config.auto_lock_managers, self.autolock);
        set(&mut spec.ca_config.node_cert_expiry, self.cert_expiry);
        spec.labels.extend(self.published_at.clone().map(|at| ("mesh.published-at".to_owned(), at)));
        spec.labels.extend(self.encrypt.clone().map(|when| (mesh_model::encryption::ENCRYPT_LABEL.to_owned(), when)));
        spec.labels
            .extend(self.rehearsal.map(|is_on| (mesh_model::cluster::REHEARSAL_LABEL.to_owned(), is_on.to_string())));
        spec.labels.extend(self.esp_udp_port.map(|port| ("mesh.esp-udp-port".to_owned(), port.to_string())));
        spec.labels.extend(self.tunnel_tso.map(|is_on| ("mesh.tunnel-tso".to_owned(), is_on.to_string())));
        spec.labels.extend(self.proxy_image.clone().map(|image| (PROXY_IMAGE_LABEL.to_owned(), image)));
        spec.labels.extend(self.acme_directory.clone().map(|url| (ACME_DIRECTORY_LABEL.to_owned(), url)));
        set(&mut spec.dispatcher.heartbeat_period, self.dispatcher_heartbeat);
        set(&mut spec.raft.snapshot_interval, self.snapshot_interval);
        set(&mut spec.raft.keep_old_snapshots, self.max_snapshots.map(Some));
        set(&mut spec.orchestration.task_history_retention_limit, self.task_history_limit.map(Some));
    }
}
