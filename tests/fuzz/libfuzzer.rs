//! Hands a target to libFuzzer. The library is looked up at run time, so ordinary builds compile this file without it.
#![expect(unsafe_code, reason = "libFuzzer has a C interface")]

use std::cell::RefCell;
use std::ffi::{CString, c_char, c_int, c_void};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicU8, Ordering};
use std::{env, fs, process, ptr, slice};

use nix::libc::{RTLD_DEFAULT, dlsym};

type Check = Box<dyn FnMut(&[u8])>;
type Callback = unsafe extern "C" fn(*const u8, usize) -> c_int;
/// `LLVMFuzzerRunDriver`.
type Driver = unsafe extern "C" fn(*mut c_int, *mut *mut *mut c_char, Callback) -> c_int;

thread_local! {
    /// libFuzzer ends with `exit`, which drops this: a target's files and pins are removed.
    static CHECK: RefCell<Option<Check>> = const { RefCell::new(None) };
}

/// libFuzzer clears this section before each input, and reads it like the counters of instrumented code.
#[unsafe(link_section = "__libfuzzer_extra_counters")]
static OBSERVED: [AtomicU8; 1 << 14] = [const { AtomicU8::new(0) }; 1 << 14];

/// Reports an outcome of code without instrumentation, such as an eBPF program. libFuzzer keeps an input with a new one.
pub fn observe(outcome: impl Hash) {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(outcome);
    OBSERVED[hash as usize % OBSERVED.len()].store(1, Ordering::Relaxed);
}

/// Adds the seeds to the corpus and fuzzes until libFuzzer ends the process.
pub(crate) fn run(corpus: &Path, seeds: &[Vec<u8>], check: Check) {
    fs::create_dir_all(corpus).expect("make the corpus");
    for (index, seed) in seeds.iter().enumerate() {
        fs::write(corpus.join(format!("seed-{index}")), seed).expect("write a seed");
    }
    let (options, corpus) = (env::var("MESH_FUZZ_OPTIONS").unwrap_or_default(), corpus.to_string_lossy());
    let words = ["fuzz", &corpus].into_iter().chain(options.lines());
    let mut words: Vec<_> = words.map(|word| CString::new(word).expect("a word without NUL").into_raw()).collect();
    let mut count = c_int::try_from(words.len()).expect("few options");
    words.push(ptr::null_mut());
    CHECK.set(Some(check));
    // SAFETY: the name is a C string. The symbol has the type `Driver`, and null becomes `None`.
    let driver = unsafe {
        std::mem::transmute::<*mut c_void, Option<Driver>>(dlsym(RTLD_DEFAULT, c"LLVMFuzzerRunDriver".as_ptr()))
    };
    let driver = driver.expect("libFuzzer is not linked: run `cargo xtask fuzz`");
    // SAFETY: `words` holds `count` C strings and outlives the call.
    let code = unsafe { driver(&mut count, &mut words.as_mut_ptr(), test_one_input) };
    assert_eq!(code, 0, "libFuzzer failed");
}

unsafe extern "C" fn test_one_input(data: *const u8, size: usize) -> c_int {
    // SAFETY: libFuzzer lends `size` bytes for this call.
    let input = if size == 0 { &[] } else { unsafe { slice::from_raw_parts(data, size) } };
    let check = || CHECK.with_borrow_mut(|check| check.as_mut().map(|check| check(input)));
    if catch_unwind(AssertUnwindSafe(check)).is_err() {
        drop(CHECK.take());
        // libFuzzer saves the input when it gets the signal.
        process::abort();
    }
    0
}
