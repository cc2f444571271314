//! The seccomp filter of a container: the default allow list, or a profile of the user.
//!
//! A call that the default does not list fails with `EPERM`. runc answers `ENOSYS` instead for calls that are newer than all
//! listed ones, so that C libraries fall back to older calls.

mod allowed;
mod custom;

use std::collections::BTreeSet;
use std::env::consts::ARCH;

use mesh_model::container::Seccomp;
use nix::errno::Errno;
use serde_json::{Value, json};

use super::resources::HostFeatures;
use crate::RuntimeError;

/// By Rust's name of an architecture: Docker's name, and libseccomp's for its ABIs, the native one first.
const ARCHITECTURES: &[(&str, &str, &[&str])] = &[
    ("x86_64", "amd64", &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"]),
    ("aarch64", "arm64", &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"]),
    ("riscv64", "riscv64", &["SCMP_ARCH_RISCV64"]),
    ("powerpc64", "ppc64le", &["SCMP_ARCH_PPC64LE"]),
];

/// The container's filter. None if it is unconfined, or the node does not support seccomp.
pub(super) fn filter(
    wanted: &Seccomp,
    capabilities: &[String],
    host: &HostFeatures,
) -> Result<Option<Value>, RuntimeError> {
    match wanted {
        Seccomp::Unconfined => Ok(None),
        Seccomp::Default if !host.filters_calls => Ok(None),
        Seccomp::Default => Ok(Some(default(capabilities))),
        Seccomp::Custom(_) if !host.filters_calls => {
            Err(RuntimeError::spec("Seccomp", "the OCI runtime of this node does not support seccomp"))
        }
        Seccomp::Custom(profile) => custom::filter(profile, capabilities, &host.kernel)
            .map(Some)
            .map_err(|error| RuntimeError::spec("Seccomp", format!("invalid profile: {error}"))),
    }
}

fn default(capabilities: &[String]) -> Value {
    let has = |name: &str| capabilities.iter().any(|capability| capability == name);
    let of_architecture = allowed::BY_ARCHITECTURE.iter().filter(|(name, _)| *name == ARCH);
    let of_capabilities = allowed::BY_CAPABILITY.iter().filter(|(name, _)| has(name));
    let lists = of_architecture.chain(of_capabilities).map(|(_, calls)| calls).chain(allowed::ALWAYS);
    let names: BTreeSet<_> = lists.flat_map(|calls| calls.split(' ')).collect();
    let mut rules = vec![json!({ "names": names, "action": "SCMP_ACT_ALLOW" })];
    let allow_if = |name: &str, op: &str, value: u64| json!({ "names": [name], "action": "SCMP_ACT_ALLOW", "args": [{ "index": 0, "op": op, "value": value }] });
    rules.extend(allowed::PERSONALITIES.iter().map(|persona| allow_if("personality", "SCMP_CMP_EQ", *persona)));
    // A rule compares an argument only once, so only the lowest families can be a range.
    let [first_denied, ..] = allowed::DENIED_FAMILIES;
    rules.push(allow_if("socket", "SCMP_CMP_LT", first_denied));
    let families = (first_denied..=allowed::LAST_FAMILY).filter(|family| !allowed::DENIED_FAMILIES.contains(family));
    rules.extend(families.map(|family| allow_if("socket", "SCMP_CMP_EQ", family)));
    if !has("CAP_SYS_ADMIN") {
        // The value is the mask, and the masked flags must be zero.
        rules.push(allow_if("clone", "SCMP_CMP_MASKED_EQ", allowed::NEW_NAMESPACES));
        // seccomp cannot inspect clone3's flags, which are in memory. Programs fall back to clone on ENOSYS.
        rules.push(json!({ "names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": Errno::ENOSYS as i32 }));
    }
    json!({
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": Errno::EPERM as i32,
        "architectures": architecture().1,
        "syscalls": rules,
    })
}

/// Docker's name of this architecture, and its ABIs.
fn architecture() -> (&'static str, &'static [&'static str]) {
    ARCHITECTURES.iter().find(|(name, ..)| *name == ARCH).map_or((ARCH, &[]), |(_, name, abis)| (*name, *abis))
}
