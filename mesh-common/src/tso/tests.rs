//! Generated histories of flows that share one context, on a network that loses, reorders, blocks and forgets.

use std::collections::BTreeSet;
use std::vec::Vec;

use super::*;

/// Steps of a history in a second.
const STEPS: u32 = 50;
/// A packet takes less than a second.
const MAX_DELAY: u32 = STEPS - 1;
const RETRANSMISSION_STEPS: u32 = 2 * STEPS / 5;
const WINDOW: u32 = 4;

#[derive(Clone, Copy)]
enum Packet {
    Data { flow: usize, seq: u32, form: Form, epoch: u8 },
    Ack { flow: usize, ack: u32, signal: Signal },
}

/// A connection whose frames take one sequence number each.
#[derive(Default)]
struct Flow {
    acked: u32,
    next: u32,
    /// The step of its last progress or retransmission.
    at: u32,
    /// What it has last retransmitted.
    repeated: Option<u32>,
    received: BTreeSet<u32>,
    expected: u32,
}

#[derive(Default)]
struct World {
    random: u64,
    step: u32,
    flows: [Flow; 2],
    /// Each with its flow.
    sender: (u64, usize),
    receiver: (u64, usize),
    trial_end: u32,
    last_trial: LastTrial,
    wire: Vec<(u32, Packet)>,
    /// Of a hundred packets.
    loss: u32,
    max_delay: u32,
    is_closed: bool,
    /// Frames by [`Form`].
    sent: [u32; 5],
}

impl World {
    fn new(seed: u64) -> Self {
        // The sequence numbers wrap, and so do the seconds.
        let first = u32::MAX - 100;
        let flow = || Flow { acked: first, next: first, expected: first, ..Flow::default() };
        Self { random: seed, flows: [flow(), flow()], max_delay: 1, ..Self::default() }
    }

    fn below(&mut self, limit: u32) -> u32 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as u32 % limit
    }

    fn now(&self) -> u32 {
        SECONDS - 20 + self.step / STEPS
    }

    fn transmit(&mut self, packet: Packet) {
        if self.below(100) >= self.loss {
            let due = self.step + 1 + self.below(self.max_delay);
            self.wire.push((due, packet));
        }
    }

    fn send(&mut self, flow: usize, seq: u32) -> Form {
        let (now, mut form) = (self.now(), Form::Vxlan);
        if Sender(self.sender.0).is_free(now) {
            self.sender = (Sender(self.sender.0).taken(seq, now).0, flow);
        }
        if self.sender.1 == flow {
            let is_barred = self.last_trial.bars(now) && !Sender(self.sender.0).is_plain();
            let is_vouched_for = self.last_trial.vouches(now);
            let data =
                Data { seq, end: seq.wrapping_add(1), is_gso: true, needs_vxlan: false, is_barred, is_vouched_for };
            (Sender(self.sender.0), form) = Sender(self.sender.0).send(&data, now);
            self.trial_end = if matches!(form, Form::Probe | Form::Trial) { data.end } else { self.trial_end };
        }
        self.sent[form as usize] += 1;
        let frames = if form == Form::Probe { &[Form::Trial, Form::Offer][..] } else { &[form] };
        for &form in frames {
            if !self.is_closed || matches!(form, Form::Vxlan | Form::Offer) {
                self.transmit(Packet::Data { flow, seq, form, epoch: Sender(self.sender.0).epoch() });
            }
        }
        form
    }

    fn receive(&mut self, flow: usize, seq: u32, form: Form, epoch: u8) {
        let (state, now) = (Receiver(self.receiver.0), self.now());
        match form {
            Form::Offer if state.is_free(now) || self.receiver.1 == flow => {
                self.receiver = (state.offered(epoch, now).0, flow);
            }
            Form::Trial | Form::Plain if state.0 == 0 => return,
            Form::Trial | Form::Plain => {
                assert_eq!(self.receiver.1, flow, "a frame got the headers of another flow");
                self.receiver.0 = state.arrived(now).0;
            }
            Form::Offer | Form::Vxlan | Form::Probe => {}
        }
        let own = &mut self.flows[flow];
        own.received.extend((!is_before(seq, own.expected)).then_some(seq));
        while own.received.remove(&own.expected) {
            own.expected = own.expected.wrapping_add(1);
        }
        let (ack, mut signal) = (own.expected, Signal::NONE);
        if self.receiver.1 == flow {
            (Receiver(self.receiver.0), signal) = Receiver(self.receiver.0).answer();
        }
        self.transmit(Packet::Ack { flow, ack, signal });
    }

    fn acknowledge(&mut self, flow: usize, ack: u32, signal: Signal) {
        if self.sender.1 == flow && signal.answer() != 0 {
            let (before, now) = (Sender(self.sender.0), self.now());
            let (state, is_lost) = before.answered(signal, ack, self.trial_end);
            self.sender.0 = state.0;
            if is_lost || state.is_plain() && !before.is_plain() {
                self.last_trial = if is_lost { self.last_trial.lost(now) } else { LastTrial::arrived(now) };
            }
        }
        if is_before(self.flows[flow].acked, ack) {
            (self.flows[flow].acked, self.flows[flow].at) = (ack, self.step);
        }
    }

    /// Lets these flows send for so many seconds, and returns the frames by form.
    fn run(&mut self, active: &[usize], seconds: u32) -> [u32; 5] {
        self.sent = [0; 5];
        for _ in 0..seconds * STEPS {
            self.step += 1;
            for (_, packet) in Vec::from_iter(self.wire.extract_if(.., |(due, _)| *due <= self.step)) {
                match packet {
                    Packet::Data { flow, seq, form, epoch } => self.receive(flow, seq, form, epoch),
                    Packet::Ack { flow, ack, signal } => self.acknowledge(flow, ack, signal),
                }
            }
            for flow in 0..self.flows.len() {
                let Flow { acked, next, at, .. } = self.flows[flow];
                if acked != next && self.step - at > RETRANSMISSION_STEPS {
                    // A context that was taken later does not know what was sent before.
                    let is_known = self.flows[flow].repeated.replace(acked) == Some(acked)
                        && !Sender(self.sender.0).is_free(self.now());
                    let form = self.send(flow, acked);
                    assert!(form == Form::Vxlan || !is_known, "a retransmission left again as {form:?}");
                    self.flows[flow].at = self.step;
                } else if active.contains(&flow) && next.wrapping_sub(acked) < WINDOW {
                    self.send(flow, next);
                    self.flows[flow].next = next.wrapping_add(1);
                }
            }
        }
        self.sent
    }
}

#[test]
fn a_flow_goes_plain_after_two_round_trips() {
    assert_eq!(World::new(0).run(&[0], 2), [0, 3, 1, 0, 2 * STEPS - 4]);
}

#[test]
fn a_closed_port_costs_one_probe_a_minute_and_no_frame_of_a_flow() {
    let mut world = World { is_closed: true, ..World::new(0) };
    assert_eq!(world.run(&[0], MAX_BACKOFF_SECONDS / 2)[Form::Probe as usize..], [6, 0, 0]);
    world.run(&[0], MAX_BACKOFF_SECONDS);
    assert_eq!(world.run(&[0], 3 * MAX_BACKOFF_SECONDS)[Form::Probe as usize..], [3, 0, 0]);
    assert_eq!(world.flows[0].repeated, None);
}

#[test]
fn only_a_frame_that_has_just_arrived_spares_a_flow_its_probe() {
    for (age, probes_and_trials) in [(0, [0, 1]), (TRUST_SECONDS, [1, 0])] {
        let mut world = World::new(0);
        world.last_trial = LastTrial::arrived(world.now() - age);
        assert_eq!(world.run(&[0], 1)[Form::Probe as usize..Form::Plain as usize], probes_and_trials);
    }
}

#[test]
fn a_flow_notices_within_seconds_that_its_port_has_closed() {
    for start in 0..STEPS {
        let mut world = World { step: start, ..World::new(0) };
        world.run(&[0], 1);
        world.is_closed = true;
        world.run(&[0], 3);
        assert_eq!(world.run(&[0], 10)[Form::Plain as usize], 0, "from step {start}");
    }
}

#[test]
fn in_any_history_frames_keep_their_flow_and_connections_go_on() {
    for seed in 0..300 {
        let mut world = World::new(seed);
        for _ in 0..20 {
            (world.loss, world.max_delay) = (world.below(3) * 10, [1, 5, MAX_DELAY][world.below(3) as usize]);
            world.is_closed = world.below(4) == 0;
            if world.below(5) == 0 {
                // A reboot or another version also loses what was on its way.
                (world.receiver.0, world.wire) = (0, Vec::new());
            }
            let active: &[usize] = [&[][..], &[0], &[1], &[0, 1]][world.below(4) as usize];
            let seconds = 1 + world.below(8);
            world.run(active, seconds);
        }
        (world.loss, world.max_delay) = (0, 1);
        world.run(&[], 10);
        assert!(world.flows.iter().all(|it| it.acked == it.next), "seed {seed}");
        world.is_closed = false;
        world.run(&[1], MAX_BACKOFF_SECONDS + RECEIVER_IDLE_SECONDS);
        assert_eq!(world.run(&[1], 1), [0, 0, 0, 0, STEPS], "seed {seed}");
    }
}

#[test]
fn both_directions_have_one_slot_and_even_ports_reach_all() {
    let slots =
        (32_768..61_000).step_by(2).map(|port: u16| u32::from(port.to_be()) << 16 | u32::from(5432_u16.to_be()));
    assert!(slots.clone().all(|ports| slot(ports) == slot(ports.rotate_left(16))));
    assert_eq!(BTreeSet::from_iter(slots.map(slot)), BTreeSet::from_iter(0..limits::TSO_SENDERS));
}
