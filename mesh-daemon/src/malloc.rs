//! How the daemon gives memory back, and how the C library gives it out.
#![expect(unsafe_code, reason = "mallopt, malloc_trim and madvise are functions of C")]

use std::ops::Range;
use std::path::Path;

use nix::libc;

/// Has all threads share one pool of memory. glibc makes one for each of them, up to eight a processor, and what one
/// has given back no other takes: a node kept 35 MiB after its first tasks where it needs 16.
///
/// To be called before there are threads. Other C libraries have one pool anyway.
pub fn use_single_arena() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes two numbers, and no other thread is in the allocator yet. A failure changes nothing.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}

/// Gives the system what was only needed to begin: of a node that has taken the kernel programs apart to load them, and
/// never does so again. glibc keeps what lies below anything still in use, 11 MiB. And most of the program has been read
/// once, two thirds of what a node seems to have; the kernel keeps it, and maps what is used again.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes a number, and looks at free memory only, under the allocator's own lock.
    unsafe {
        libc::malloc_trim(0);
    }
    let (Ok(maps), Ok(program)) = (std::fs::read_to_string("/proc/self/maps"), std::env::current_exe()) else { return };
    for pages in read_only_mappings(&maps, &program) {
        // SAFETY: these pages are the file's, and nobody can have written to them: whoever reads them next gets the same. A failure
        // changes nothing.
        unsafe {
            let first = std::ptr::with_exposed_provenance_mut(pages.start);
            libc::madvise(first, pages.len(), libc::MADV_DONTNEED);
        }
    }
}

/// Where the code and the constants of a program are mapped (proc_pid_maps(5)): the latter at the beginning of its file. What may
/// only be read now, but was written to when the program was linked as it began, lies elsewhere.
fn read_only_mappings(maps: &str, program: &Path) -> Vec<Range<usize>> {
    let pages = |line: &str| {
        let (range, rest) = line.split_once(' ')?;
        let (start, end) = range.split_once('-')?;
        let is_its = Path::new(rest.get(rest.find('/')?..)?) == program;
        let is_unwritten = rest.starts_with("r-xp") || rest.starts_with("r--p 00000000 ");
        let number = |text| usize::from_str_radix(text, 16).ok();
        Some(number(start)?..number(end)?).filter(|_| is_its && is_unwritten)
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
