//! Gives this node's proxies the sites of the swarm, and counts their requests. See docs/design/https.md.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `plan` | the sites with their upstreams and certificates, from the assignments; pure |
//! | `config` | Caddy's configuration for a plan; pure |
//! | `caddy` | the ways into a running Caddy: its admin socket, its listeners and its own check of a snippet |
//! | `driver` | keeps one proxy up to date |
//! | `access_log`, `counts` | the requests of each replica |
//! | `status`, `report` | what the rest of the node learns of the proxies |

mod access_log;
mod caddy;
mod config;
mod counts;
pub(crate) mod driver;
pub(crate) mod plan;
mod report;
pub(crate) mod status;
#[cfg(test)]
mod tests;

pub use self::caddy::CaddyError;
