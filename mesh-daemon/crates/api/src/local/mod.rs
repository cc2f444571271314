//! This node's containers, images and volumes, from the embedded runtime or a Docker Engine.

pub(crate) mod containers;
pub(crate) mod engine;
pub(crate) mod images;
pub(crate) mod networks;
pub(crate) mod remote_containers;
pub(crate) mod volume_guard;
pub(crate) mod volumes;

/// This node's host name.
pub(crate) fn hostname() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").map(|text| text.trim().to_owned()).unwrap_or_default()
}
