//! Unsafe code stays in the files that are there for it. Everything else calls their safe wrappers.

use super::Finding;
use super::source::SourceFile;

/// The files that may contain unsafe code, with the reason.
const ALLOWED: &[(&str, &str)] = &[
    ("mesh-common/src/abi.rs", "promises that shared types are plain bytes"),
    ("mesh-common/src/header.rs", "promises that headers have alignment 1"),
    ("mesh-common/src/parse.rs", "reads headers out of a slice, bounds checked before"),
    ("mesh-daemon/crates/runtime/gate/main.rs", "makes system calls without a library"),
    ("mesh-daemon/crates/datapath/src/ethtool.rs", "an ioctl that no library wraps"),
    (
        "mesh-daemon/crates/datapath/src/legacy/elements.rs",
        "maps whose types are known at run time only, by the raw system call",
    ),
    ("mesh-daemon/crates/datapath/src/sys.rs", "commands of the raw system call that aya does not have"),
    ("mesh-daemon/crates/transfer/src/clones/fiemap.rs", "an ioctl that no library wraps for a range"),
    ("mesh-daemon/crates/base/src/malloc.rs", "tunes and trims the C library's allocator"),
    ("mesh-ebpf/recipe.rs", "sets a variable of its own environment, which edition 2024 calls unsafe"),
    ("mesh-ebpf/src/access.rs", "lookups give raw pointers into its own maps"),
    ("mesh-ebpf/src/report/sightings.rs", "lookups give raw pointers into its own maps"),
    ("mesh-ebpf/src/lb/sleep.rs", "an element of a ring buffer is a raw pointer"),
    (
        "mesh-ebpf/src/lb/responses.rs",
        "lookups give raw pointers into its own maps, and a helper copies from the packet",
    ),
    ("mesh-ebpf/src/kernel/maps.rs", "lookups give raw pointers into maps"),
    ("mesh-ebpf/src/packet/mod.rs", "packet memory is raw pointers; helpers of the kernel are foreign functions"),
    ("mesh-ebpf/src/cache/action_table.rs", "an action is a raw pointer that other processors write through too"),
    ("mesh-ebpf/src/cache/admission.rs", "the filter is a raw pointer that other processors write through too"),
    ("mesh-ebpf/src/kernel/bpf.rs", "helpers of the kernel are foreign functions"),
    ("mesh-ebpf/src/cache/mod.rs", "an entry is a raw pointer that other processors write through too"),
    ("mesh-ebpf/src/gate/mod.rs", "global functions have fixed names"),
    ("mesh-ebpf/src/gate/stack.rs", "a global function has a fixed name"),
    ("mesh-ebpf/src/kernel/verdicts.rs", "lookups give raw pointers into its own maps"),
    ("mesh-ebpf/src/packet/detour.rs", "helpers of the kernel are foreign functions"),
    ("mesh-ebpf/src/packet/rewrap.rs", "helpers of the kernel are foreign functions"),
    ("mesh-ebpf/src/output/tso.rs", "a context is a raw pointer that other processors write through too"),
    ("mesh-ebpf/src/packet/frame.rs", "a promise about layout"),
    ("mesh-common/src/cache.rs", "a promise about layout"),
    ("mesh-ebpf/src/conntrack/flow_set.rs", "a set of flows is a raw pointer that other processors write through too"),
    ("mesh-ebpf/src/conntrack/masquerade.rs", "a global function takes raw pointers"),
    ("mesh-ebpf/src/conntrack/sockets.rs", "helpers of the kernel lend a socket"),
    ("tests/bench-ebpf/src/balancer.rs", "as mesh-ebpf/src/kernel/maps.rs and packet/mod.rs"),
    ("tests/bench-ebpf/src/main.rs", "as mesh-ebpf/src/kernel/maps.rs and packet/mod.rs"),
    ("tests/fuzz/heap.rs", "an allocator that counts"),
    ("tests/fuzz/libfuzzer.rs", "libFuzzer has a C interface"),
    ("tests/harness/bytecode.rs", "loads tiny programs by the raw system call"),
    ("tests/harness/tun.rs", "an ioctl that no library wraps"),
    ("tests/whoami/shutdown.rs", "a signal handler without a library, so that whoami links statically"),
];

pub(super) fn check(files: &[SourceFile]) -> Vec<Finding> {
    let allowed = |path: &str| ALLOWED.iter().any(|(file, _)| *file == path);
    files.iter().filter(|file| file.is_rust() && !allowed(&file.path)).flat_map(check_file).collect()
}

fn check_file(file: &SourceFile) -> Vec<Finding> {
    // `#[unsafe(no_mangle)]` is an attribute, not a block: program macros and sections need it.
    let tokens = file.tokens();
    let code = (0..tokens.len()).filter(|at| tokens[*at].text == "unsafe" && !(*at > 0 && tokens[at - 1].text == "["));
    let what = "unsafe code does not belong here: xtask/src/tidy/unsafe_code.rs lists the files that have it";
    code.map(|at| Finding { path: file.path.clone(), line: tokens[at].line, what: what.to_owned() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(path: &str, code: &str) -> Vec<usize> {
        check(&[SourceFile::new(path, code.as_bytes().to_vec())]).iter().map(|finding| finding.line).collect()
    }

    #[test]
    fn unsafe_code_outside_the_list_is_a_finding() {
        let code = "fn a() {\n  unsafe { b() }\n}\nunsafe impl C for D {}";
        assert_eq!(lines("mesh-ebpf/src/lb/mod.rs", code), [2, 4]);
        assert!(lines("mesh-ebpf/src/packet/mod.rs", code).is_empty());
    }

    #[test]
    fn attributes_lint_names_and_comments_are_not_unsafe_code() {
        assert!(
            lines("a.rs", "#[unsafe(no_mangle)]\n#[expect(unsafe_code, reason = \"unsafe\")]\n// unsafe\nfn a() {}")
                .is_empty()
        );
    }
}
