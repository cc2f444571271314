//! The patterns of the `reference` filter, in the syntax of Go's `path.Match`.

use std::ops::RangeInclusive;
use std::str::Chars;

use crate::http::error::Error;

/// Longer patterns are refused. No reference is as long.
const MAX_PATTERN_BYTES: usize = 512;

/// A parsed pattern.
pub(super) struct Pattern(Vec<Term>);

enum Term {
    /// Any number of characters other than a slash.
    Star,
    OneOf(Vec<RangeInclusive<char>>),
    NoneOf(Vec<RangeInclusive<char>>),
}

impl Pattern {
    pub(super) fn parse(text: &str) -> Result<Self, Error> {
        if text.len() > MAX_PATTERN_BYTES {
            return Err(Error::bad(format!("invalid filter 'reference': longer than {MAX_PATTERN_BYTES} bytes")));
        }
        let invalid = || Error::bad(format!("invalid filter 'reference={text}': syntax error in pattern"));
        let (mut rest, mut terms) = (text.chars(), Vec::new());
        while !rest.as_str().is_empty() {
            terms.push(term(&mut rest).ok_or_else(invalid)?);
        }
        Ok(Self(terms))
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        // Element N says whether the terms so far match the first N characters.
        let mut matched: Vec<_> = (0..=name.chars().count()).map(|length| length == 0).collect();
        for term in &self.0 {
            let mut next = vec![matched[0] && matches!(term, Term::Star)];
            for (at, character) in name.chars().enumerate() {
                let contain = |ranges: &[RangeInclusive<char>]| ranges.iter().any(|range| range.contains(&character));
                next.push(match term {
                    Term::Star => matched[at + 1] || (next[at] && character != '/'),
                    Term::OneOf(ranges) => matched[at] && contain(ranges),
                    Term::NoneOf(ranges) => matched[at] && !contain(ranges),
                });
            }
            matched = next;
        }
        matched.last() == Some(&true)
    }
}

fn term(rest: &mut Chars<'_>) -> Option<Term> {
    if skip(rest, '*') {
        return Some(Term::Star);
    }
    if skip(rest, '?') {
        return Some(Term::NoneOf(vec!['/'..='/']));
    }
    if !skip(rest, '[') {
        return literal(rest).map(|one| Term::OneOf(vec![one..=one]));
    }
    let (is_negated, mut ranges) = (skip(rest, '^'), Vec::new());
    while ranges.is_empty() || !skip(rest, ']') {
        let low = literal(rest)?;
        let high = if skip(rest, '-') { literal(rest)? } else { low };
        ranges.push(low..=high);
    }
    Some(if is_negated { Term::NoneOf(ranges) } else { Term::OneOf(ranges) })
}

fn literal(rest: &mut Chars<'_>) -> Option<char> {
    skip(rest, '\\');
    rest.next()
}

/// Consumes the next character if it is `expected`.
fn skip(rest: &mut Chars<'_>, expected: char) -> bool {
    rest.as_str().starts_with(expected) && rest.next().is_some()
}
