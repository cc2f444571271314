//! Fuzz targets for the secrets that users type.

use mesh_fuzz::Target;

use crate::ca::{JoinToken, RootDigest, UnlockKey};

/// A token has one spelling.
#[test]
fn join_token() {
    let seeds = [0, 0x5a, 0xff].map(|byte| JoinToken::from_parts(RootDigest([byte; 32]), [byte; 16]).to_string());
    Target::new(seeds).run_text(|text| {
        if let Ok(token) = text.parse::<JoinToken>() {
            assert_eq!(token.to_string(), text);
        }
    });
}

/// A key has one spelling, and no other text opens what it sealed.
#[test]
fn unlock_key() {
    let right = UnlockKey::from_bytes([0x5a; 32]);
    let (spelling, sealed) = (right.to_string(), right.seal_backup(b"objects").unwrap());
    Target::new([spelling.clone()]).run_text(move |text| {
        if let Ok(key) = text.parse::<UnlockKey>() {
            assert_eq!(key.to_string(), text);
            assert_eq!(key.open_backup(&sealed).is_ok(), text == spelling);
        }
    });
}
