//! The first program of a container on a Docker Engine. It waits until the daemon has unlocked its file, and then replaces
//! itself by the container's program (`runtime::docker::gate`).
//!
//! The engine starts it as `/sbin/docker-init -- PROGRAM ARGUMENT..`. It uses no library, because the image may have none.
//! build.rs compiles it.

#![no_std]
#![no_main]
#![no_builtins]

use core::arch::{asm, naked_asm};
use core::{ptr, slice};

/// The numbers of system calls.
#[cfg(target_arch = "x86_64")]
mod number {
    pub const WRITE: usize = 1;
    pub const EXECVE: usize = 59;
    pub const FLOCK: usize = 73;
    pub const EXIT_GROUP: usize = 231;
    pub const OPENAT: usize = 257;
}
#[cfg(target_arch = "aarch64")]
mod number {
    pub const FLOCK: usize = 32;
    pub const OPENAT: usize = 56;
    pub const WRITE: usize = 64;
    pub const EXIT_GROUP: usize = 94;
    pub const EXECVE: usize = 221;
}

const AT_FDCWD: usize = -100_isize as usize;
const O_CLOEXEC: usize = 0o2_000_000;
const LOCK_SH: usize = 1;
const ENOENT: isize = -2;
const ENOEXEC: isize = -8;
const EACCES: isize = -13;
const ENOTDIR: isize = -20;
const PATH_MAX: usize = 4096;

/// A list of C strings that ends with a null pointer.
type Strings = *const *const u8;

#[unsafe(naked)]
#[unsafe(no_mangle)]
extern "C" fn _start() -> ! {
    #[cfg(target_arch = "x86_64")]
    naked_asm!("mov rdi, rsp", "call {main}", main = sym main);
    #[cfg(target_arch = "aarch64")]
    naked_asm!("mov x0, sp", "bl {main}", main = sym main);
}

/// `stack` is as the kernel leaves it: the number of arguments, the arguments, and the environment.
extern "C" fn main(stack: *const usize) -> ! {
    // SAFETY: that layout is the System V ABI's.
    let (count, arguments) = unsafe { (*stack, stack.add(1).cast::<*const u8>()) };
    if count < 3 {
        exit(126);
    }
    // SAFETY: as above; the third argument exists.
    let (own, command, environment) = unsafe { (*arguments, arguments.add(2), arguments.add(count + 1)) };
    // If a seccomp profile denies either call, the program starts at once.
    let file = call(number::OPENAT, AT_FDCWD, own as usize, O_CLOEXEC);
    call(number::FLOCK, file as usize, LOCK_SH, 0);
    // Only a container that asks for an init has this file.
    execute(c"/.docker-init".as_ptr().cast(), arguments, environment);
    let name = texts(command).next().unwrap_or_default();
    let (reason, code): (&[u8], _) = match search(name, command, environment) {
        ENOENT => (b": no such file or directory\n", 127),
        EACCES => (b": permission denied\n", 126),
        ENOEXEC => (b": exec format error\n", 126),
        _ => (b": failed\n", 126),
    };
    for part in [b"exec ", name, reason] {
        call(number::WRITE, 2, part.as_ptr() as usize, part.len());
    }
    exit(code)
}

/// Executes a program as execvp(3) does, but never by a shell. Returns the error.
fn search(name: &[u8], command: Strings, environment: Strings) -> isize {
    if name.iter().any(|byte| *byte == b'/') {
        return execute(name.as_ptr(), command, environment);
    }
    let directories = texts(environment).filter_map(|variable| match variable {
        [b'P', b'A', b'T', b'H', b'=', value @ ..] => Some(value),
        _ => None,
    });
    let mut error = ENOENT;
    for directory in directories.last().unwrap_or_default().split(|byte| *byte == b':') {
        let mut path = [core::mem::MaybeUninit::<u8>::uninit(); PATH_MAX];
        if directory.len() + name.len() + 2 > PATH_MAX {
            continue;
        }
        let bytes = directory.iter().chain(b"/".iter().take(directory.len())).chain(name).chain(b"\0");
        path.iter_mut().zip(bytes).for_each(|(to, byte)| _ = to.write(*byte));
        match execute(path.as_ptr().cast(), command, environment) {
            ENOENT | ENOTDIR => {}
            EACCES => error = EACCES,
            other => return other,
        }
    }
    error
}

fn execute(path: *const u8, arguments: Strings, environment: Strings) -> isize {
    call(number::EXECVE, path as usize, arguments as usize, environment as usize)
}

/// The strings of one of the kernel's lists. A NUL follows each.
fn texts(list: Strings) -> impl Iterator<Item = &'static [u8]> {
    // SAFETY: reading stops at the null pointer that ends the list, and at the NUL that ends a string.
    (0..).map_while(move |at| unsafe {
        let text = ptr::NonNull::new((*list.add(at)).cast_mut())?.as_ptr();
        let length = (0..).take_while(|at| text.add(*at).read_volatile() != 0).count();
        Some(slice::from_raw_parts(text.cast_const(), length))
    })
}

fn exit(code: usize) -> ! {
    loop {
        call(number::EXIT_GROUP, code, 0, 0);
    }
}

/// Makes a system call, and returns its result or the negated error.
fn call(number: usize, first: usize, second: usize, third: usize) -> isize {
    let result;
    // SAFETY: none of this program's calls writes to its memory.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        asm!("syscall", inlateout("rax") number => result, in("rdi") first, in("rsi") second, in("rdx") third,
            lateout("rcx") _, lateout("r11") _);
        #[cfg(target_arch = "aarch64")]
        asm!("svc 0", in("x8") number, inlateout("x0") first => result, in("x1") second, in("x2") third);
    }
    result
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    exit(126)
}
