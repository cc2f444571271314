//! The backup file: a header line, all objects of the cluster, and a checksum.
//!
//! A backup contains every secret of the swarm, including the root CA key. With autolock it is encrypted with the
//! unlock key, so the file alone reveals nothing.

use mesh_store::View;
use thiserror::Error;

use super::ca::{UnlockError, UnlockKey, checksum};
use super::raft::{self, RecoveredState, RecoveryError};

const PLAIN: &[u8] = b"mesh backup 1 plain\n";
const SEALED: &[u8] = b"mesh backup 1 sealed\n";
const CHECKSUM: &[u8] = b"# sha256:";
/// Number of leading bytes that [`is_sealed`] needs.
pub const START: usize = SEALED.len();

/// Errors of writing or reading a backup.
#[derive(Debug, Error)]
pub enum BackupError {
    /// The file has no backup header.
    #[error("the file is not a swarm backup")]
    Foreign,
    /// The file is truncated or modified.
    #[error("the backup is damaged: {0}")]
    Damaged(&'static str),
    /// The backup is encrypted and no key was supplied.
    #[error("the backup is encrypted: provide the unlock key of its swarm")]
    Sealed,
    /// The unlock key is wrong.
    #[error(transparent)]
    Key(#[from] UnlockError),
    /// Encryption failed.
    #[error("encrypt the backup")]
    Seal(#[source] super::ca::CipherError),
    /// The objects cannot be encoded or decoded.
    #[error(transparent)]
    Objects(#[from] RecoveryError),
}

/// Encodes all objects of a view as a backup.
///
/// # Errors
/// If encoding or encryption fails.
pub fn write(view: &View) -> Result<Vec<u8>, BackupError> {
    let mut objects = Vec::new();
    raft::backup(view, &mut objects)?;
    let key = view.cluster().and_then(|cluster| <[u8; 32]>::try_from(cluster.unlock_key.0.as_slice()).ok());
    let mut file = match key.map(UnlockKey::from_bytes) {
        None => [PLAIN, &objects].concat(),
        Some(key) => [SEALED, &key.seal_backup(&objects).map_err(BackupError::Seal)?].concat(),
    };
    let sum = checksum(&file);
    file.extend_from_slice(CHECKSUM);
    file.extend_from_slice(sum.as_bytes());
    file.push(b'\n');
    Ok(file)
}

/// Whether a backup that starts with these bytes needs the unlock key.
#[must_use]
pub fn is_sealed(start: &[u8]) -> bool {
    start.starts_with(SEALED)
}

/// Decodes the output of [`write()`].
///
/// # Errors
/// If the file is damaged, or the unlock key is missing or wrong.
pub fn read(file: &[u8], key: Option<&UnlockKey>) -> Result<RecoveredState, BackupError> {
    let is_sealed = is_sealed(file);
    if !is_sealed && !file.starts_with(PLAIN) {
        return Err(BackupError::Foreign);
    }
    let end = file.len().checked_sub(CHECKSUM.len() + 64 + 1).ok_or(BackupError::Damaged("it is truncated"))?;
    let (before, tail) = file.split_at(end);
    let sum = tail.strip_prefix(CHECKSUM).and_then(|sum| sum.strip_suffix(b"\n"));
    if sum.ok_or(BackupError::Damaged("it is truncated"))? != checksum(before).as_bytes() {
        return Err(BackupError::Damaged("checksum mismatch"));
    }
    if !is_sealed {
        return Ok(RecoveredState::of_backup(&before[PLAIN.len()..])?);
    }
    let objects = key.ok_or(BackupError::Sealed)?.open_backup(&before[SEALED.len()..])?;
    Ok(RecoveredState::of_backup(&objects[..])?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mesh_model::clock::Clock;
    use mesh_model::cluster::Cluster;
    use mesh_model::id::ClusterId;
    use mesh_model::payload::Payload;
    use mesh_store::Store;

    async fn file(unlock_key: &[u8]) -> Vec<u8> {
        let store = Store::local(Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
        let mut cluster = Cluster::new(ClusterId::from_u128(7));
        cluster.root_ca.key = Payload(b"the deepest secret".to_vec());
        cluster.unlock_key = Payload(unlock_key.to_vec());
        store.update(|tx| tx.create(cluster.clone())).await.unwrap();
        write(&store.view()).unwrap()
    }

    fn id(recovered: &RecoveredState) -> u128 {
        recovered.replica.view().cluster().unwrap().id.to_u128()
    }

    #[tokio::test]
    async fn what_was_written_is_read_back_and_of_a_locked_swarm_with_its_key_only() {
        let plain = file(&[]).await;
        assert_eq!(id(&read(&plain, None).unwrap()), 7);
        let (key, other) = (UnlockKey::from_bytes([3; 32]), UnlockKey::from_bytes([4; 32]));
        let sealed = file(&[3; 32]).await;
        assert_eq!(id(&read(&sealed, Some(&key)).unwrap()), 7);
        assert!(matches!(read(&sealed, None), Err(BackupError::Sealed)));
        assert!(matches!(read(&sealed, Some(&other)), Err(BackupError::Key(UnlockError::Key))));
        let secret = wire(b"the deepest secret");
        let holds = |file: &[u8]| file.windows(secret.len()).any(|window| window == secret.as_bytes());
        assert!(holds(&plain) && !holds(&sealed));
    }

    /// The JSON encoding of a payload.
    fn wire(bytes: &[u8]) -> String {
        serde_json::to_string(&Payload(bytes.to_vec())).unwrap()
    }

    #[tokio::test]
    async fn a_file_that_was_cut_or_changed_anywhere_is_refused() {
        let whole = file(&[]).await;
        for end in 0..whole.len() {
            assert!(read(&whole[..end], None).is_err(), "cut at {end}");
        }
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            assert!(read(&changed, None).is_err(), "changed at {at}");
        }
    }
}
