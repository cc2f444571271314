//! Requests, issues and renews node certificates over RPC.
//!
//! A node gets its first certificate from [`bootstrap()`] or [`join()`]. [`KeyStore`] owns it, and [`Renewal`] renews
//! it. On each manager, [`Authority`] issues certificates according to a [`Registry`], which is the store.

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
