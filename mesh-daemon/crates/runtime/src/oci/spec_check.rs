//! The rules of the embedded runtime that depend on neither the node nor the image. Pure.

pub use super::bundle::check_process;
use mesh_model::task::TaskSpec;

use super::logs::Limits;
use super::{bundle, volumes};
use crate::RuntimeError;

/// Checks a task whose templates are expanded.
pub fn check(task: &TaskSpec) -> Result<(), RuntimeError> {
    check_process(&task.container)?;
    bundle::check_tmpfs(&task.container)?;
    task.container.mounts.iter().try_for_each(volumes::check_mount)?;
    Limits::of(task.log_driver.as_ref()).map(drop)
}
