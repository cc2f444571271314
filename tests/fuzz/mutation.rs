//! The blind mutations of the short run.

use std::ops::Range;

use rand::RngExt as _;
use rand::rngs::StdRng;

/// Values at the edges of integer types, characters of several bytes, and the punctuation of our formats.
#[rustfmt::skip]
const TOKENS: &[&[u8]] = &[
    b"\0", b"\x7f", b"\x80", b"\xff", b"\0\0", b"\xff\xff", b"\xff\xff\xff\xff",
    b"0", b"-1", b"256", b"65535", b"65536", b"4294967295", b"9223372036854775807", b"18446744073709551616", b"1e999",
    "é".as_bytes(), "İ".as_bytes(), "\u{2003}".as_bytes(), "\u{feff}".as_bytes(), "🕸".as_bytes(),
    b" ", b"\n", b"\r", b"\"", b"'", b"\\", b"/", b"..", b":", b"=", b",", b"-", b"$", b"{", b"}", b"[", b"]", b"(", b")",
];

/// Maximum length of a part that is removed or copied.
const MAX_PART_BYTES: usize = 48;

/// One of the seeds with up to three changes.
pub(crate) fn generate(seeds: &[Vec<u8>], rng: &mut StdRng) -> Vec<u8> {
    let mut input = choose(seeds, rng).clone();
    for _ in 0..rng.random_range(1..=3) {
        let part = part_of(&input, rng);
        let (at, token, other) = (part.start, *choose(TOKENS, rng), choose(seeds, rng));
        // Half of the changes keep all offsets, on which binary formats depend.
        match rng.random_range(0..10) {
            0 | 1 => input.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << rng.random_range(0..8)),
            2 => input.iter_mut().skip(at).take(1).for_each(|byte| *byte = rng.random()),
            3 | 4 => input.iter_mut().skip(at).zip(token).for_each(|(byte, new)| *byte = *new),
            5 | 6 => drop(input.splice(at..at, token.iter().copied())),
            7 => drop(input.splice(at..at, other[part_of(other, rng)].iter().copied())),
            8 => drop(input.drain(part)),
            _ => input.truncate(at),
        }
    }
    input
}

fn choose<'a, T>(items: &'a [T], rng: &mut StdRng) -> &'a T {
    &items[rng.random_range(0..items.len())]
}

fn part_of(bytes: &[u8], rng: &mut StdRng) -> Range<usize> {
    let start = rng.random_range(0..=bytes.len());
    start..bytes.len().min(start + rng.random_range(1..=MAX_PART_BYTES))
}
