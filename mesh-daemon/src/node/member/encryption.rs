//! This node's part in encrypted networks: its key pair, its salt, and whether its kernel can encrypt.

use std::io;
use std::path::Path;

use crate::atomic_file;
use crate::datapath::esp::{self, EspConfig, PrivateKey};
use crate::model::assignment::Announcement;
use crate::model::payload::Payload;
use crate::node::address::settings::Settings;
use crate::node::context::NodeContext;
use crate::report::chain;

/// Adds to the announcement what other nodes derive keys from, or why there are none. Returns what the agent needs.
pub(crate) async fn announce(context: &NodeContext, settings: &Settings, announcement: &mut Announcement) -> EspConfig {
    let path = context.paths.esp_key();
    let prepared =
        esp::salt(settings.data_path, rand::random()).await.map_err(|error| chain(&error)).and_then(|salt| {
            let key = private_key(&path).map_err(|error| format!("failed to write {}: {error}", path.display()))?;
            Ok((salt, key))
        });
    context.snapshot.put_cannot_encrypt(prepared.as_ref().err().cloned());
    match prepared {
        Ok((salt, key)) => {
            announcement.salt = Some(salt);
            announcement.public_key = key.public_key().map(|key| Payload(key.0.to_vec()));
            EspConfig { private_key: Some(key), public_vtep: settings.public_data_path, ..EspConfig::default() }
        }
        Err(why) => {
            tracing::info!(why, "encrypted networks are unavailable on this node");
            announcement.description.cannot_encrypt = why;
            EspConfig::default()
        }
    }
}

/// The key of this boot. It outlasts the daemon as the SAs do, so that a restart changes none of them.
fn private_key(path: &Path) -> io::Result<PrivateKey> {
    if let Some(bytes) = std::fs::read(path).ok().and_then(|bytes| bytes.try_into().ok()) {
        return Ok(PrivateKey(bytes));
    }
    let key = PrivateKey(rand::random());
    atomic_file::write_volatile(path, &key.0, 0o600)?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_private_key_is_kept_for_its_owner_alone_and_replaced_if_damaged() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("esp.key");
        let first = private_key(&path).unwrap();
        assert_eq!(private_key(&path).unwrap(), first);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::write(&path, "short").unwrap();
        assert_ne!(private_key(&path).unwrap(), first);
    }
}
