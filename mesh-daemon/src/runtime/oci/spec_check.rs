//! The rules of the embedded runtime that depend on neither the node nor the image. Pure.

pub(crate) use super::bundle::check_process;
use super::logs::Limits;
use super::{bundle, volumes};
use crate::model::task::TaskSpec;
use crate::runtime::RuntimeError;

/// Checks a task whose templates are expanded.
pub(crate) fn check(task: &TaskSpec) -> Result<(), RuntimeError> {
    check_process(&task.container)?;
    bundle::check_tmpfs(&task.container)?;
    task.container.mounts.iter().try_for_each(volumes::check_mount)?;
    Limits::of(task.log_driver.as_ref()).map(drop)
}
