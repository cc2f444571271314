//! The checks as a table: a host with one thing wrong, and what is said about it.

use std::path::Path;

use super::{Host, PreflightError};

fn fit() -> Host {
    Host { capabilities: u64::MAX, release: "6.1.0-13-amd64".to_owned(), atomics: true, btf: true, bpffs: true }
}

fn check(host: &Host) -> Result<(), PreflightError> {
    host.check(Path::new("/sys/fs/bpf/mesh"))
}

#[test]
fn a_fit_host_passes() {
    assert_eq!(check(&fit()), Ok(()));
    // CAP_NET_ADMIN, CAP_PERFMON and CAP_BPF alone; then CAP_NET_ADMIN and CAP_SYS_ADMIN alone.
    assert_eq!(check(&Host { capabilities: 1 << 12 | 1 << 38 | 1 << 39, ..fit() }), Ok(()));
    assert_eq!(check(&Host { capabilities: 1 << 12 | 1 << 21, ..fit() }), Ok(()));
}

#[test]
fn missing_capabilities_are_named() {
    let error = check(&Host { capabilities: 1 << 12, ..fit() });
    assert_eq!(error, Err(PreflightError::Capabilities { missing: "CAP_PERFMON, CAP_BPF".to_owned() }));
    let error = check(&Host { capabilities: 1 << 21, ..fit() });
    assert_eq!(error, Err(PreflightError::Capabilities { missing: "CAP_NET_ADMIN".to_owned() }));
}

#[test]
fn a_kernel_is_judged_by_what_it_loads() {
    assert_eq!(check(&Host { release: "5.14.0-427.el9".to_owned(), ..fit() }), Ok(()));
    assert_eq!(check(&Host { atomics: false, ..fit() }), Err(PreflightError::Kernel { release: fit().release }));
}

#[test]
fn what_the_kernel_lacks_is_named_with_the_fix() {
    assert_eq!(check(&Host { btf: false, ..fit() }), Err(PreflightError::Btf));
    let error = check(&Host { bpffs: false, ..fit() }).expect_err("no bpffs");
    assert!(error.to_string().contains("mount -t bpf"), "{error}");
}
