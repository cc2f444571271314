//! The Linux security modules that confine containers: AppArmor and SELinux.

mod apparmor;
mod relabel;
mod selinux;

pub(super) use apparmor::AppArmor;
pub use selinux::SelinuxLabelling;
pub(super) use selinux::{Contexts, Selinux};
