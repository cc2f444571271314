//! Fuzz targets for gossip: packets from anybody, and frames from a member that has the key.

use std::net::SocketAddr;
use std::time::Duration;

use mesh_fuzz::Target;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::encryption::PacketCipher;
use super::member::Identity;
use super::message::{Frame, MemberEntry, MemberState};
use super::*;

const RECEIVER: u8 = 1;
const SENDER: u8 = 2;
const OBSERVER: u8 = 0xee;
const STEPS: [Exchange; 3] = [Exchange::Answer, Exchange::Close, Exchange::Finish];

fn local(node: u8) -> (LocalIdentity, KeyRing, StdRng) {
    let ring = KeyRing::new(vec![RingKey { number: 1, secret: [1; 32] }]).unwrap();
    (LocalIdentity { node: NodeKey(node.into()), boot_id: 1 }, ring, StdRng::seed_from_u64(node.into()))
}

fn identity(node: u8) -> Identity {
    Identity { node: NodeKey(node.into()), address: SocketAddr::from(([192, 0, 2, node], PORT)), generation: 1 }
}

fn cipher(node: u8) -> PacketCipher {
    let (me, ring, mut rng) = local(node);
    PacketCipher::new(me, ring, &mut rng).unwrap()
}

/// A detector that knows one member.
fn detector(node: u8, other: u8) -> Detector {
    let (me, ring, rng) = local(node);
    let mut detector = Detector::new(me, identity(node).address, Timing::default(), ring, rng).unwrap();
    let Identity { node, address, generation } = identity(other);
    detector.add_peers(&[Peer { node, address, generation: Some(generation) }], Duration::ZERO);
    detector
}

/// Fires the next timers and returns the datagrams so far.
fn advance(detector: &mut Detector, now: &mut Duration) -> Vec<Vec<u8>> {
    *now = detector.deadline().unwrap_or_default().max(*now);
    detector.tick(*now);
    let datagram = |transmit| match transmit {
        Transmit::Datagram { packet, .. } => Some(packet),
        Transmit::Exchange { .. } | Transmit::TcpProbe { .. } => None,
    };
    detector.transmits().into_iter().filter_map(datagram).collect()
}

/// Frames of every kind, most of them as a detector sends them.
fn frames() -> Vec<Vec<u8>> {
    let (mut sender, mut now) = (detector(SENDER, RECEIVER), Duration::ZERO);
    sender.broadcast(vec![9], now).unwrap();
    let opening = detector(RECEIVER, SENDER).open_exchange().unwrap();
    let mut packets = Vec::from_iter(sender.continue_exchange(&opening, Exchange::Answer, now).unwrap());
    packets.extend((0..4).flat_map(|_| advance(&mut sender, &mut now)));
    let entry = |node, state| MemberEntry { id: identity(node), incarnation: 0, state };
    let made = [
        Frame::Accuse(entry(RECEIVER, MemberState::Suspect)),
        Frame::MemberUpdate(entry(RECEIVER, MemberState::Down)),
        Frame::MemberUpdate(entry(SENDER, MemberState::Down)),
        Frame::MemberUpdate(entry(3, MemberState::Alive)),
        Frame::Hint(0),
    ];
    let sent = packets.iter().map(|packet| cipher(OBSERVER).open(packet, now).unwrap().1);
    sent.chain(made.iter().filter_map(Frame::to_bytes)).collect()
}

/// A packet that no member sealed is counted as rejected, gets no reply and changes no member.
#[test]
fn gossip_packet() {
    let mut sender = cipher(SENDER);
    let sealed = Vec::from_iter(frames().iter().filter_map(|frame| sender.seal(frame)));
    let (mut receiver, now) = (detector(RECEIVER, SENDER), Duration::ZERO);
    // The receiver has replay state for the sender, and the seeds are outside of it.
    receiver.receive(&sender.seal(&Frame::Hint(0).to_bytes().unwrap()).unwrap(), now);
    receiver.transmits();
    let rejected = |detector: &Detector| detector.counters().rejected.values().sum::<u64>();
    Target::new(sealed.clone()).run(move |packet| {
        if sealed.iter().any(|genuine| genuine == packet) {
            return;
        }
        let (before, members) = (rejected(&receiver), receiver.members());
        receiver.receive(packet, now);
        assert!(receiver.continue_exchange(packet, Exchange::Answer, now).is_err());
        assert_eq!((rejected(&receiver), receiver.members(), receiver.transmits()), (before + 2, members, Vec::new()));
    });
}

/// Whatever a member sends is counted, and leaves a detector that sends valid frames and is no member of its own.
/// The input is a series of frames, each after its length in one byte.
#[test]
fn gossip_frames() {
    let mut seeds =
        Vec::from_iter(frames().iter().map(|frame| [&[u8::try_from(frame.len()).unwrap()], &frame[..]].concat()));
    seeds.push(seeds.concat());
    Target::new(seeds).mutations(600).max_heap_bytes(8 << 20).run(|mut input| {
        let (mut sender, mut observer) = (cipher(SENDER), cipher(OBSERVER));
        let (mut receiver, mut now) = (detector(RECEIVER, SENDER), Duration::ZERO);
        let counted =
            |detector: &Detector| detector.counters().received + detector.counters().rejected.values().sum::<u64>();
        let mut steps = STEPS.into_iter().cycle();
        while let Some((length, rest)) = input.split_first() {
            let text;
            (text, input) = rest.split_at(rest.len().min(usize::from(*length)));
            if let Some(frame) = Frame::from_bytes(text) {
                assert_eq!(Frame::from_bytes(&frame.to_bytes().unwrap()), Some(frame));
            }
            let before = counted(&receiver);
            receiver.receive(&sender.seal(text).unwrap(), now);
            assert!(counted(&receiver) > before);
            let reply = receiver.continue_exchange(&sender.seal(text).unwrap(), steps.next().unwrap(), now);
            for packet in reply.ok().flatten().into_iter().chain(advance(&mut receiver, &mut now)) {
                assert!(Frame::from_bytes(&observer.open(&packet, now).unwrap().1).is_some());
            }
            let members = receiver.members();
            assert!(!members.contains_key(&identity(RECEIVER).node));
            assert!(members.values().all(|member| member.metadata.len() <= MAX_METADATA));
        }
    });
}
