//! Commands that change the membership.

pub(crate) mod commands;
pub(crate) mod quarantine;
pub(crate) mod recovery;
pub(crate) mod repair;
