//! Authenticates the time of a recovery with the root's key, so that a worker can pass it on and cannot make one up.

use aws_lc_rs::hmac::{self, HMAC_SHA256, Key};
use jiff::Timestamp;
use mesh_model::cluster::{RecoveryProof, RootCa};
use mesh_model::payload::Payload;

fn message(at: Timestamp) -> Vec<u8> {
    [&b"mesh recovery"[..], &at.as_nanosecond().to_be_bytes()].concat()
}

/// The proof of a recovery at this time.
pub fn prove_recovery(ca: &RootCa, at: Timestamp) -> RecoveryProof {
    RecoveryProof { at, tag: Payload(hmac::sign(&Key::new(HMAC_SHA256, &ca.key.0), &message(at)).as_ref().to_vec()) }
}

/// Whether a manager with this root has made the proof.
pub fn is_recovery_proven(ca: &RootCa, proof: &RecoveryProof) -> bool {
    !ca.key.0.is_empty() && hmac::verify(&Key::new(HMAC_SHA256, &ca.key.0), &message(proof.at), &proof.tag.0).is_ok()
}

#[test]
fn a_proof_holds_only_for_its_time_and_its_root() {
    let [own, other, keyless] = ["a", "b", ""].map(|key| RootCa { key: Payload(key.into()), ..RootCa::default() });
    let proof = prove_recovery(&own, Timestamp::UNIX_EPOCH);
    assert!(is_recovery_proven(&own, &proof) && !is_recovery_proven(&other, &proof));
    assert!(!is_recovery_proven(&own, &RecoveryProof { at: Timestamp::MAX, ..proof }));
    assert!(!is_recovery_proven(&keyless, &prove_recovery(&keyless, Timestamp::MAX)));
}
