//! Allocator tuning that keeps the daemon's resident set small, and a helper's memory limit.
#![expect(unsafe_code, reason = "mallopt, malloc_trim, madvise and setrlimit are functions of C")]

use std::ops::Range;
use std::path::Path;

use nix::libc;

/// Limits glibc to one malloc arena. By default it creates one per thread, up to eight per CPU, and arenas do not share
/// freed memory: after its first tasks a node holds 35 MiB instead of 16.
///
/// Call before any thread starts. Other C libraries have a single arena anyway.
pub fn use_single_arena() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the arguments are integers, and no other thread uses the allocator yet. A failure changes nothing.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}

/// Limits the heap and the other private writable mappings of this process (`RLIMIT_DATA`). Allocations beyond it fail.
///
/// # Errors
/// The limit is above the hard limit, and the process may not raise that.
pub fn limit_heap(bytes: u64) -> std::io::Result<()> {
    let limit = libc::rlimit { rlim_cur: bytes, rlim_max: bytes };
    // SAFETY: the pointer is valid during the call, which only reads it.
    let result = unsafe { libc::setrlimit(libc::RLIMIT_DATA, &raw const limit) };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

/// Releases memory that only start-up needs. Parsing the eBPF object leaves 11 MiB of free heap, which glibc retains
/// because it lies below live allocations. Pages of the executable that were read once make up two thirds of the
/// resident set; they stay in the page cache and fault back in on use.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the argument is an integer, and the call touches only free memory, under the allocator's lock.
    unsafe {
        libc::malloc_trim(0);
    }
    let (Ok(maps), Ok(program)) = (std::fs::read_to_string("/proc/self/maps"), std::env::current_exe()) else { return };
    for pages in read_only_mappings(&maps, &program) {
        // SAFETY: the pages are file-backed and were never written, so they fault back in with the same content. A
        // failure changes nothing.
        unsafe {
            let first = std::ptr::with_exposed_provenance_mut(pages.start);
            libc::madvise(first, pages.len(), libc::MADV_DONTNEED);
        }
    }
}

/// The text and read-only data mappings of `program` (proc_pid_maps(5)); the latter is at file offset 0. Excludes
/// RELRO, which is read-only now but was written during relocation.
fn read_only_mappings(maps: &str, program: &Path) -> Vec<Range<usize>> {
    let pages = |line: &str| {
        let (range, rest) = line.split_once(' ')?;
        let (start, end) = range.split_once('-')?;
        let is_program = Path::new(rest.get(rest.find('/')?..)?) == program;
        let is_unwritten = rest.starts_with("r-xp") || rest.starts_with("r--p 00000000 ");
        let number = |text| usize::from_str_radix(text, 16).ok();
        Some(number(start)?..number(end)?).filter(|_| is_program && is_unwritten)
    };
    maps.lines().filter_map(pages).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_program_may_have_written_to_is_kept() {
        let maps = "7f00-7f10 r--p 00000000 00:01 7      /usr/bin/meshd\n\
            7f10-7f40 r-xp 00010000 00:01 7      /usr/bin/meshd\n\
            7f40-7f50 r--p 00040000 00:01 7      /usr/bin/meshd\n\
            8000-8010 r-xp 00000000 00:01 8      /lib/libc.so.6\n\
            9000-9010 r-xp 00000000 00:00 0      [vdso]\n";
        assert_eq!(read_only_mappings(maps, Path::new("/usr/bin/meshd")), [0x7f00..0x7f10, 0x7f10..0x7f40]);
        trim();
    }
}
