//! Detach keys: the sequence that disconnects a client from a TTY and leaves the process running.

use std::borrow::Cow;

use crate::http::error::Error;

/// Ctrl-P, ctrl-Q.
const DEFAULT: [u8; 2] = [16, 17];

/// Scans the input for the detach sequence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Keys {
    keys: Vec<u8>,
    /// Input that matches a prefix of the sequence and has not been forwarded yet.
    held: Vec<u8>,
}

impl Keys {
    /// Parses the docker CLI's format: comma-separated letters and `ctrl-LETTER`. An empty value selects the default.
    pub(super) fn parse(text: Option<&str>) -> Result<Self, Error> {
        let keys = match text.filter(|text| !text.is_empty()) {
            None => Some(DEFAULT.to_vec()),
            Some(text) => text.split(',').map(key).collect(),
        };
        let keys =
            keys.ok_or_else(|| Error::bad(format!("Invalid detach keys ({}) provided", text.unwrap_or_default())))?;
        Ok(Self { keys, held: Vec::new() })
    }

    /// Returns the input to forward, and whether the detach sequence followed it.
    pub(super) fn pass<'a>(&mut self, typed: &'a [u8]) -> (Cow<'a, [u8]>, bool) {
        if self.held.is_empty() && !typed.contains(&self.keys[0]) {
            return (typed.into(), false);
        }
        let mut passed = Vec::with_capacity(typed.len());
        for byte in typed {
            self.held.push(*byte);
            while !self.keys.starts_with(&self.held) {
                passed.push(self.held.remove(0));
            }
            if self.held.len() == self.keys.len() {
                return (passed.into(), true);
            }
        }
        (passed.into(), false)
    }
}

fn key(word: &str) -> Option<u8> {
    match (word.as_bytes(), word.strip_prefix("ctrl-").map(str::as_bytes)) {
        (b"DEL", _) => Some(127),
        ([key], _) => Some(*key),
        // ASCII: a control character is its letter without the upper bits.
        (_, Some([letter @ (b'a'..=b'z' | b'@' | b'['..=b'_')])) => Some(letter & 0x1f),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_as_docker_writes_them() {
        for (text, keys) in [
            (None, Some(&[16, 17][..])),
            (Some(""), Some(&[16, 17])),
            (Some("ctrl-a,q"), Some(b"\x01q")),
            (Some("ctrl-@,ctrl-[,ctrl-_,DEL"), Some(&[0, 27, 31, 127])),
            (Some("ctrl-A"), None),
            (Some("a,"), None),
            (Some("ctrl-aa"), None),
        ] {
            assert_eq!(Keys::parse(text).ok().map(|keys| keys.keys).as_deref(), keys, "{text:?}");
        }
    }

    #[test]
    fn only_the_full_sequence_detaches_and_other_input_is_forwarded() {
        for (typed, passed, left) in [
            (&["ls\n"][..], "ls\n", false),
            (&["a", "ab"], "a", true),
            (&["xaab", "y"], "xa", true),
            (&["a", "c"], "ac", false),
            (&["a", "", "a"], "a", false),
        ] {
            let mut keys = Keys::parse(Some("a,b")).unwrap();
            let mut all = Vec::new();
            let mut is_left = false;
            for chunk in typed {
                let (through, leaves) = keys.pass(chunk.as_bytes());
                all.extend_from_slice(&through);
                is_left = leaves;
                if leaves {
                    break;
                }
            }
            assert_eq!((std::str::from_utf8(&all).unwrap(), is_left), (passed, left), "{typed:?}");
        }
    }
}
