//! Streams between a manager and a node: logs, traffic counts and requests for containers.

pub(crate) mod flows;
pub(crate) mod inspection;
pub(crate) mod logs;
pub(crate) mod query;
pub(crate) mod relay;
pub(crate) mod survey;
pub(crate) mod usage;
