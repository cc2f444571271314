//! The rules for when a task gets clients, gets its stop signal and restarts. The runners in `task` apply them.

pub(crate) mod planned_stop;
pub(crate) mod readiness;
pub(crate) mod restart;
