//! Compares the extents of two files, without any I/O.

use std::ops::Range;

use crate::wire::BLOCK;

/// A range of a file that is no hole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) range: Range<u64>,
    pub(super) place: Place,
}

/// Where an extent lies on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// The address of its first byte.
    Plain(u64),
    /// The address of the compressed unit of which it is a part.
    Compressed(u64),
    /// It is not written yet, or lies among metadata.
    Unknown,
}

impl Extent {
    /// Whether both have the same place for the bytes that they have in common.
    fn agrees_with(&self, other: &Self) -> bool {
        match (self.place, other.place) {
            (Place::Plain(own), Place::Plain(others)) => {
                own.wrapping_sub(self.range.start) == others.wrapping_sub(other.range.start)
            }
            (Place::Compressed(_), _) => self == other,
            (Place::Plain(_) | Place::Unknown, _) => false,
        }
    }
}

/// The parts of a range in which two files neither have the same place nor both a hole.
pub(super) fn differences(mut files: [&[Extent]; 2], within: Range<u64>) -> Vec<Range<u64>> {
    let (mut found, mut at) = (Vec::new(), within.start);
    while at < within.end {
        let (mut end, mut present) = (within.end, [None; 2]);
        for (extents, present) in files.iter_mut().zip(&mut present) {
            while extents.first().is_some_and(|first| first.range.end <= at) {
                *extents = &extents[1..];
            }
            let Some(next) = extents.first() else { continue };
            *present = Some(next).filter(|next| next.range.start <= at);
            end = end.min(if present.is_some() { next.range.end } else { next.range.start });
        }
        match present {
            [None, None] => {}
            [Some(one), Some(other)] if one.agrees_with(other) => {}
            _ => found.push(at..end),
        }
        at = end;
    }
    found
}

/// Widens ranges to whole blocks of a file of this size, and sorts and joins them.
pub(super) fn in_blocks(mut ranges: Vec<Range<u64>>, size: u64) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut joined = Vec::<Range<u64>>::new();
    for range in ranges.into_iter().filter(|range| range.start < range.end.min(size)) {
        let (start, end) = (range.start / BLOCK * BLOCK, range.end.min(size).next_multiple_of(BLOCK).min(size));
        match joined.last_mut() {
            Some(last) if start <= last.end => last.end = last.end.max(end),
            _ => joined.push(start..end),
        }
    }
    joined
}

#[cfg(test)]
mod tests {
    use super::Place::{Compressed, Plain, Unknown};
    use super::*;

    #[test]
    fn only_the_same_place_or_two_holes_prove_the_same_bytes() {
        let extent = |range, place| Extent { range, place };
        let whole = [extent(0..30, Plain(100))];
        let compressed = [extent(0..30, Compressed(100))];
        let check = |one: &[Extent], other: &[Extent], expected: &[(u64, u64)]| {
            for files in [[one, other], [other, one]] {
                let found = Vec::from_iter(differences(files, 5..40).into_iter().map(|it| (it.start, it.end)));
                assert_eq!(found, expected, "{files:?}");
            }
        };
        check(&whole, &[extent(0..10, Plain(100)), extent(10..30, Plain(110))], &[]);
        check(
            &whole,
            &[extent(0..10, Plain(100)), extent(10..20, Plain(500)), extent(20..30, Plain(120))],
            &[(10, 20)],
        );
        check(&whole, &[extent(0..10, Plain(100)), extent(35..50, Plain(135))], &[(10, 30), (35, 40)]);
        check(&whole, &[extent(10..30, Plain(100))], &[(5, 10), (10, 30)]);
        check(&whole, &compressed, &[(5, 30)]);
        check(&compressed, &compressed, &[]);
        check(&compressed, &[extent(0..20, Compressed(100))], &[(5, 20), (20, 30)]);
        check(&[extent(0..30, Unknown)], &[extent(0..30, Unknown)], &[(5, 30)]);
    }

    #[test]
    fn ranges_become_whole_blocks_within_the_file() {
        let size = 5 * BLOCK + 7;
        let ranges = vec![5 * BLOCK..u64::MAX, BLOCK + 1..BLOCK + 2, 9..10, 3 * BLOCK..3 * BLOCK, size..size + 1];
        assert_eq!(in_blocks(ranges, size), [0..2 * BLOCK, 5 * BLOCK..size]);
    }
}
