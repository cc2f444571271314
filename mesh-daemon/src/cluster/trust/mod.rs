//! Getting, giving and renewing certificates, over the wire.
//!
//! [`found()`] and [`join()`] are how a node gets its first one, [`KeyStore`] owns it from then on, [`Renewal`] keeps it
//! good. [`Authority`] gives them, on each manager, by what a [`Registry`] has recorded: the store.

mod authority;
mod bootstrap;
mod join;
mod key_store;
mod rate_limit;
mod renew;
mod store_registry;
#[cfg(test)]
mod tests;

pub use authority::{Authority, ClusterTrust, JoiningNode, RegisteredNode, Registry};
pub use bootstrap::{BootstrapError, bootstrap, bootstrap_existing};
pub use join::{JoinError, Joined, join};
pub use key_store::{KeyStore, KeyStoreError, LockedNode, Opened};
pub use renew::{RenewError, Renewal};
