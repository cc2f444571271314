//! What the handlers share to read requests and write responses.

pub(crate) mod body;
pub(crate) mod error;
pub(crate) mod filters;
pub(crate) mod proxy;
pub(crate) mod query;
pub(crate) mod raw_query;
pub(crate) mod stale;
pub(crate) mod stdcopy;
pub(crate) mod time;
pub(crate) mod unsupported;
pub(crate) mod upload;
pub(crate) mod uri;
pub(crate) mod version;
