//! Applies the CA settings of a cluster update: rotates to a generated or supplied root, or cancels a rotation.
//!
//! Rules and messages follow SwarmKit. Pure, like `root_rotation`.

use std::time::{Duration, SystemTime};

use mesh_model::cluster::{CaSpec, RootCa};

use super::root::{Root, RootError};
use super::root_rotation::{RotationError, TrustError, begin_rotation};

/// Minimum remaining validity of a supplied root.
const MIN_VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);

/// Applies `spec` to the CA state, then clears its signing certificate and key, because the API exposes the spec.
///
/// # Errors
/// If the request is invalid; nothing is changed.
pub fn apply(ca: &mut RootCa, spec: &mut CaSpec, now: SystemTime) -> Result<(), TrustError> {
    if !spec.external_cas.is_empty() {
        return Err(RotationError::External.into());
    }
    match (spec.signing_ca_cert.is_empty(), spec.signing_ca_key.0.is_empty()) {
        (true, false) => return Err(RotationError::NoCertificate.into()),
        (false, true) => return Err(RotationError::NoKey.into()),
        (false, false) => rotate_to(ca, supplied_root(spec, now)?, now)?,
        (true, true) if spec.force_rotate != ca.last_forced_rotation => begin_rotation(ca, None, now)?,
        (true, true) => {}
    }
    ca.last_forced_rotation = spec.force_rotate;
    spec.signing_ca_cert.clear();
    spec.signing_ca_key.0.clear();
    Ok(())
}

fn supplied_root(spec: &CaSpec, now: SystemTime) -> Result<Root, RotationError> {
    let key = std::str::from_utf8(&spec.signing_ca_key.0).map_err(|_| RotationError::Root(RootError::Key))?;
    let root = Root::load(&spec.signing_ca_cert, key).map_err(RotationError::Root)?;
    if root.not_after() < now + MIN_VALIDITY {
        return Err(RotationError::Ends);
    }
    Ok(root)
}

/// Requesting the current root cancels a rotation. Requesting the target of the running rotation changes nothing.
fn rotate_to(ca: &mut RootCa, root: Root, now: SystemTime) -> Result<(), TrustError> {
    if root.certificate() == ca.certificate {
        ca.rotation = None;
        return Ok(());
    }
    if ca.rotation.as_ref().is_some_and(|rotation| rotation.certificate == root.certificate()) {
        return Ok(());
    }
    begin_rotation(ca, Some(root), now)
}
