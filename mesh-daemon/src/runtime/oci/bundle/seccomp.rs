//! The seccomp profile of a container.
//!
//! The default profile is a denylist of the system calls that Docker's documentation names. A call is allowed if the
//! container has the capability that makes denying it pointless. Unlike Docker's allowlist, it does not deny calls that are
//! new in the kernel.

use serde_json::{Value, json};

use super::resources::Host;
use crate::model::container::Seccomp;
use crate::runtime::RuntimeError;

/// Denied system calls, by the capability that allows them. Those under the empty name are always denied.
const REFUSED: &[(&str, &[&str])] = &[
    ("CAP_SYS_PACCT", &["acct"]),
    (
        "CAP_SYS_ADMIN",
        &[
            "bpf",
            "fanotify_init",
            "fsconfig",
            "fsmount",
            "fsopen",
            "fspick",
            "lookup_dcookie",
            "mount",
            "mount_setattr",
            "move_mount",
            "open_tree",
            "perf_event_open",
            "pivot_root",
            "quotactl",
            "quotactl_fd",
            "setns",
            "swapon",
            "swapoff",
            "umount",
            "umount2",
            "unshare",
        ],
    ),
    ("CAP_SYS_TIME", &["clock_adjtime", "clock_settime", "settimeofday", "stime"]),
    ("CAP_SYS_MODULE", &["create_module", "delete_module", "finit_module", "init_module", "query_module"]),
    ("CAP_SYS_NICE", &["get_mempolicy", "mbind", "set_mempolicy", "move_pages"]),
    ("CAP_SYS_RAWIO", &["ioperm", "iopl"]),
    ("CAP_SYS_PTRACE", &["kcmp", "process_madvise"]),
    ("CAP_SYS_BOOT", &["kexec_file_load", "kexec_load", "reboot"]),
    ("CAP_DAC_READ_SEARCH", &["open_by_handle_at"]),
    ("CAP_SYS_TTY_CONFIG", &["vhangup"]),
    (
        "",
        &[
            "_sysctl",
            "add_key",
            "get_kernel_syms",
            "io_uring_enter",
            "io_uring_register",
            "io_uring_setup",
            "keyctl",
            "nfsservctl",
            "request_key",
            "sysfs",
            "uselib",
            "userfaultfd",
            "ustat",
            "vm86",
            "vm86old",
        ],
    ),
];

/// `CLONE_NEWNS`, `NEWCGROUP`, `NEWUTS`, `NEWIPC`, `NEWUSER`, `NEWPID`, `NEWNET` (linux/sched.h).
const NEW_NAMESPACES: u64 = 0x7e02_0000;

/// The container's profile. None if it is unconfined, or the node does not support seccomp.
pub(super) fn filter(wanted: &Seccomp, capabilities: &[String], host: &Host) -> Result<Option<Value>, RuntimeError> {
    match wanted {
        Seccomp::Unconfined => Ok(None),
        Seccomp::Default if !host.filters_calls => Ok(None),
        Seccomp::Default => Ok(Some(default(capabilities))),
        Seccomp::Custom(_) if !host.filters_calls => {
            Err(RuntimeError::spec("Seccomp", "the OCI runtime of this node does not support seccomp"))
        }
        Seccomp::Custom(profile) => {
            let malformed = |error| RuntimeError::spec("Seccomp", format!("invalid profile: {error}"));
            let read: oci_spec::runtime::LinuxSeccomp = serde_json::from_str(profile).map_err(malformed)?;
            serde_json::to_value(read).map(Some).map_err(malformed)
        }
    }
}

fn default(capabilities: &[String]) -> Value {
    let has = |name: &str| capabilities.iter().any(|capability| capability == name);
    let refused = REFUSED.iter().filter(|(capability, _)| !has(capability)).flat_map(|(_, calls)| *calls);
    let errno = |names: Vec<&str>, errno: u32| json!({ "names": names, "action": "SCMP_ACT_ERRNO", "errnoRet": errno });
    let mut rules = vec![errno(refused.copied().collect(), 1)];
    if !has("CAP_SYS_ADMIN") {
        // seccomp cannot inspect clone3's flags, which are in memory. Programs fall back to clone on ENOSYS.
        rules.push(errno(vec!["clone3"], 38));
        // One rule per flag, because a masked comparison cannot test for any of several bits.
        for bit in (0..64).map(|bit| 1_u64 << bit).filter(|bit| bit & NEW_NAMESPACES != 0) {
            let mut rule = errno(vec!["clone"], 1);
            rule["args"] = json!([{ "index": 0, "value": bit, "valueTwo": bit, "op": "SCMP_CMP_MASKED_EQ" }]);
            rules.push(rule);
        }
    }
    json!({ "defaultAction": "SCMP_ACT_ALLOW", "architectures": architectures(), "syscalls": rules })
}

/// Includes the 32-bit ABIs, through which calls would otherwise bypass the filter.
fn architectures() -> &'static [&'static str] {
    match () {
        () if cfg!(target_arch = "x86_64") => &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"],
        () if cfg!(target_arch = "aarch64") => &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"],
        () => &[],
    }
}
