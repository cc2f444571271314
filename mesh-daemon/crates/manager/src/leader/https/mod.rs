//! The leader's duties for sites. Each runs by itself, so an authority that hangs holds up neither a private name nor a verdict.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `provision` | the proxy, and the certificates that need no authority |
//! | `own_root` | the swarm's keys, and the certificates for private names |
//! | `orders` | the certificates by ACME; `budget` says when, and `acme` how |
//! | `supervision` | asks the proxies whether they serve the sites; `release` judges their counts |

mod acme;
mod budget;
mod orders;
mod own_root;
mod provision;
mod release;
mod supervision;

pub(super) use self::orders::Ordering;
pub(super) use self::provision::Provision;
pub(super) use self::supervision::Supervision;
