//! Verifier complexity and final size of each program. The verifier gives up at a million instructions, and its work
//! delays each start; older kernels process more.

use std::collections::{BTreeMap, HashSet};

use aya_obj::Object;
use mesh_daemon::datapath::loader::OBJECT;

use crate::fixtures::{Site, Topology, V4};

/// Instructions walked, of one program.
const MAX_INSTRUCTIONS: u32 = 300_000;

#[test]
fn every_program_is_far_from_what_the_verifier_gives_up_at_and_stays_whole() {
    let site = Site::new(Topology::new(V4, &[]), 1);
    let verified = site.nodes[0].verified().unwrap();
    assert!(
        !verified.is_empty() && verified.values().all(|of| (1..=MAX_INSTRUCTIONS).contains(&of.walked)),
        "{verified:?}"
    );
    println!("{verified:?}"); // looked at when programs change
    // It takes away what nothing comes to, which is a few instructions. Where it is wrong, whole functions go.
    let compiled = compiled();
    let lost: Vec<_> = verified.iter().filter(|(name, of)| 20 * (of.left as usize) < 19 * compiled[*name]).collect();
    assert!(lost.is_empty(), "{lost:?} of {compiled:?}");
}

/// Instructions of each program with its functions, as they are loaded.
fn compiled() -> BTreeMap<String, usize> {
    let mut object = Object::parse(OBJECT).unwrap();
    let sections: HashSet<_> = object.functions.keys().map(|(section, _)| *section).collect();
    object.relocate_calls(&sections).unwrap();
    let length = |program: &aya_obj::Program| object.functions[&program.function_key()].instructions.len();
    object.programs.iter().map(|(name, program)| (name.clone(), length(program))).collect()
}
