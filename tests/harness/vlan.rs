//! A VLAN of the wire without the kernel's 802.1Q devices, which not every kernel has: two programs
//! of a few instructions on eth0. What leaves gets the tag; what comes in with the tag loses it
//! behind XDP and in front of the stack; what comes in without is dropped.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::bytecode::{self, CALL, EXIT, Instruction, JUMP_NOT_EQUAL, Kind, LOAD_WORD, MOV_IMMEDIATE};
use crate::netns::Netns;

/// Helpers of the kernel (include/uapi/linux/bpf.h).
const SKB_VLAN_PUSH: i32 = 18;
const SKB_VLAN_POP: i32 = 19;
/// Fields of `struct __sk_buff`.
const VLAN_PRESENT: i16 = 20;
const VLAN_TCI: i16 = 24;
/// Verdicts of TC.
const OK: i32 = 0;
const SHOT: i32 = 2;
/// 0x8100 in network order.
const PROTO_8021Q: i32 = 0x0081;

/// Puts everything eth0 of `ns` sends and receives on VLAN `id`; the programs are pinned in `pins`.
pub(crate) fn put_on(ns: &Netns, device: &str, id: u16, pins: &Path) -> Result<()> {
    ensure!((1..=4094).contains(&id), "{id} is not a VLAN id");
    ns.run(["tc", "qdisc", "replace", "dev", device, "clsact"])?;
    for (direction, program) in [("egress", push(id)), ("ingress", pop(id))] {
        let pin = pins.join(direction);
        // The first machine of the testbed makes the programs, the others use them too.
        if !pin.exists() {
            bytecode::load(Kind::Classifier, &program, &pin)
                .with_context(|| format!("loading the VLAN program for {direction}"))?;
        }
        let pin = pin.to_string_lossy();
        ns.run(["tc", "filter", "add", "dev", device, direction, "bpf", "direct-action", "object-pinned", &pin])?;
    }
    Ok(())
}

fn push(id: u16) -> Vec<Instruction> {
    vec![
        (MOV_IMMEDIATE, 2, 0, PROTO_8021Q),
        (MOV_IMMEDIATE, 3, 0, i32::from(id)),
        (CALL, 0, 0, SKB_VLAN_PUSH),
        (MOV_IMMEDIATE, 0, 0, OK),
        (EXIT, 0, 0, 0),
    ]
}

fn pop(id: u16) -> Vec<Instruction> {
    const R2_FROM_R1: u8 = 0x12;
    vec![
        (LOAD_WORD, R2_FROM_R1, VLAN_PRESENT, 0),
        (JUMP_NOT_EQUAL, 2, 5, 1),
        (LOAD_WORD, R2_FROM_R1, VLAN_TCI, 0),
        (JUMP_NOT_EQUAL, 2, 3, i32::from(id)),
        (CALL, 0, 0, SKB_VLAN_POP),
        (MOV_IMMEDIATE, 0, 0, OK),
        (EXIT, 0, 0, 0),
        (MOV_IMMEDIATE, 0, 0, SHOT),
        (EXIT, 0, 0, 0),
    ]
}
