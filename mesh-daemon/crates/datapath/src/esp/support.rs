//! Finds out whether the kernel can encrypt, and which of its options are missing. Support can only be probed.

use std::io;
use std::net::IpAddr;
use std::num::NonZeroU32;

use nix::errno::Errno;

use super::keys::{Association, Key};
use super::xfrm::Xfrm;
use super::{Device, EspError, create_device, remove_device};
use crate::facts::Observer;

/// The node's salt for key derivation: the one in use, or else `fresh`.
///
/// # Errors
/// The kernel cannot encrypt.
pub async fn salt(vtep: IpAddr, fresh: NonZeroU32) -> Result<NonZeroU32, EspError> {
    let observer = Observer::open()?;
    let facts = observer.read_interfaces().await?;
    let mut missing = Vec::new();
    match Xfrm::open() {
        Err(error) if errno(&error) == Errno::EPROTONOSUPPORT => missing.push("CONFIG_XFRM_USER"),
        opened => {
            let mut xfrm = opened?;
            let held = xfrm.associations()?;
            if let Some(Device { salt, .. }) = facts.esp
                && held.iter().any(|association| association.interface == Some(salt))
            {
                return Ok(salt);
            }
            let trial = Association { spi: fresh.get().max(256), ..Association::between(vtep, vtep) };
            match xfrm.add(&trial, &Key::default(), 0) {
                Ok(()) => xfrm.remove(&trial)?,
                Err(error) => missing.push(missing_option(errno(&error), vtep).ok_or(error)?),
            }
        }
    }
    match create_device(observer.handle(), &facts, fresh).await {
        Ok(()) => remove_device(observer.handle(), &observer.read_interfaces().await?).await?,
        Err(error) if error.errno() == Some(Errno::EOPNOTSUPP) => missing.push("CONFIG_XFRM_INTERFACE"),
        Err(error) => return Err(error.into()),
    }
    if missing.is_empty() { Ok(fresh) } else { Err(EspError::Unsupported(missing)) }
}

fn errno(error: &io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().unwrap_or(0))
}

/// The option whose absence makes the kernel refuse an SA with this error.
fn missing_option(errno: Errno, vtep: IpAddr) -> Option<&'static str> {
    match errno {
        Errno::EPROTONOSUPPORT if vtep.is_ipv4() => Some("CONFIG_INET_ESP"),
        Errno::EPROTONOSUPPORT => Some("CONFIG_INET6_ESP"),
        // The kernel looks for the cipher first. ESP selects it, but its module may be absent.
        Errno::ENOSYS | Errno::ENOENT if vtep.is_ipv4() => Some("CONFIG_INET_ESP or CONFIG_CRYPTO_GCM"),
        Errno::ENOSYS | Errno::ENOENT => Some("CONFIG_INET6_ESP or CONFIG_CRYPTO_GCM"),
        _ => None,
    }
}
