//! Reads packet events from the per-CPU perf buffers.
//!
//! The buffers belong to the process that opened them. However that process exits, the kernel removes them from the
//! map, and the next event disables the subscription.

use std::fs::File;
use std::io;

use aya::maps::MapData;
use aya::maps::perf::{PerfBufferError, PerfEvent, PerfEventArrayBuffer};
use mesh_common::addr::Addr;
use mesh_common::drop::DropReason;
use mesh_common::event::{Event, EventConfig, consumer, event_mask, verdict};
use nix::fcntl::{Flock, FlockArg};

use super::super::Pins;
use super::super::event_maps::EventMaps;
use super::super::maps::MapsError;
use super::dissect::{self, Frame, Packet};

/// Settings for drop events: events of a CPU in a window, bytes of each frame (a tunnel over IPv6 and the inner
/// headers), pages of each CPU's buffer.
const DROPS_LIMIT: u32 = 1000;
const DROPS_BYTES: u32 = 192;
const DROPS_PAGES: usize = 64;

/// Events could not be read.
#[derive(Debug, thiserror::Error)]
pub enum EventReaderError {
    /// The maps.
    #[error(transparent)]
    Maps(#[from] MapsError),
    /// Another consumer of this kind is running.
    #[error("another `meshctl datapath {name}` runs on this node; only one can")]
    Taken {
        /// The command.
        name: &'static str,
    },
    /// The lock.
    #[error("lock {}", path.display())]
    Lock {
        /// The directory that is locked.
        path: std::path::PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The CPUs.
    #[error("list the CPUs")]
    Cpus(#[source] io::Error),
    /// A buffer.
    #[error("open the event buffer of CPU {cpu}")]
    Buffer {
        /// The CPU.
        cpu: u32,
        /// The cause.
        #[source]
        source: PerfBufferError,
    },
    /// The event configuration could not be written.
    #[error("write the event configuration")]
    Switch(#[source] aya::maps::MapError),
}

/// An event with the bytes behind it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PacketEvent {
    /// The event's metadata.
    pub event: Event,
    /// The first bytes of the frame.
    pub bytes: Vec<u8>,
}

impl PacketEvent {
    /// Why the packet was dropped or refused, if it was.
    pub fn reason(&self) -> Option<DropReason> {
        let lost = matches!(self.event.verdict, verdict::DROPPED | verdict::REFUSED);
        DropReason::from_number(self.event.reason).filter(|_| lost)
    }

    /// Dissects the frame; for a rejection, describes the original packet.
    pub fn frame(&self, vxlan_port: u16) -> Frame {
        if self.event.verdict != verdict::REFUSED {
            return Frame::read(&self.bytes, vxlan_port);
        }
        let event = &self.event;
        let port = |bytes: [u8; 2]| u16::from_be_bytes(bytes);
        Frame {
            packet: Some(Packet {
                src: dissect::ip(event.src),
                dst: dissect::ip(event.dst),
                proto: event.proto,
                ports: Some((port(event.src_port), port(event.dst_port))),
                tcp_flags: 0,
                fragment: false,
            }),
            ..Frame::default()
        }
    }

    /// From a sample of a buffer.
    fn read(sample: &[u8]) -> Option<Self> {
        let (head, rest) = sample.split_at_checked(size_of::<Event>())?;
        let event = event(head);
        // The kernel pads samples.
        let bytes = rest.get(..event.caplen as usize)?.to_vec();
        Some(Self { event, bytes })
    }
}

/// An event from its bytes, field by field.
fn event(bytes: &[u8]) -> Event {
    let field = |name: &str| {
        let layout = Event::LAYOUT.fields.iter().find(|field| field.name == name);
        layout.and_then(|field| bytes.get(field.offset..field.offset + field.size)).unwrap_or_default()
    };
    let number = |name| field(name).iter().rev().fold(0u64, |number, byte| number << 8 | u64::from(*byte));
    let addr = |name| field(name).try_into().map_or(Addr::ZERO, Addr::v6);
    let port = |name| field(name).try_into().unwrap_or_default();
    let word = |name| number(name) as u32;
    Event {
        time: number("time"),
        src: addr("src"),
        dst: addr("dst"),
        src_port: port("src_port"),
        dst_port: port("dst_port"),
        proto: number("proto") as u8,
        hook: number("hook") as u8,
        verdict: number("verdict") as u8,
        reason: word("reason"),
        ifindex: word("ifindex"),
        to: word("to"),
        vni: word("vni"),
        len: word("len"),
        caplen: word("caplen"),
        suppressed: word("suppressed"),
        ..Event::ZERO
    }
}

/// The events since the last poll.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// Sorted by time.
    pub events: Vec<PacketEvent>,
    /// Events lost to a full buffer or suppressed by the rate limit.
    pub lost: u64,
}

/// An event subscription; it ends on drop.
pub struct EventReader {
    maps: EventMaps,
    number: u32,
    buffers: Vec<PerfEventArrayBuffer<MapData>>,
    _lock: Option<Flock<File>>,
}

impl EventReader {
    /// Subscribes as a [`consumer`]; `pages` is the size of each CPU's buffer, a power of two.
    ///
    /// # Errors
    /// There is no data path, or somebody else watches.
    pub fn start(pins: &Pins, number: u32, config: EventConfig, pages: usize) -> Result<Self, EventReaderError> {
        let maps = EventMaps::open(pins, number)?;
        let lock = lock(pins, number)?;
        let reader = Self::on(maps, number, config, pages, Some(lock))?;
        // The fast path reports only drops, and nothing is cached while more is wanted.
        super::super::maps::invalidate_cache(pins)?;
        Ok(reader)
    }

    /// Subscribes to drop events, with the headers of each frame.
    ///
    /// # Errors
    /// There is no data path, or somebody else watches.
    pub fn drops(pins: &Pins) -> Result<Self, EventReaderError> {
        let config =
            EventConfig { mask: event_mask::DROPS, sample_every: 1, rate_limit: DROPS_LIMIT, snaplen: DROPS_BYTES };
        Self::start(pins, consumer::TRACE, config, DROPS_PAGES)
    }

    /// Subscribes to a private copy of the programs.
    ///
    /// # Errors
    /// The kernel refuses a buffer.
    pub fn with_maps(maps: EventMaps, number: u32, config: EventConfig) -> Result<Self, EventReaderError> {
        Self::on(maps, number, config, 2, None)
    }

    fn on(
        mut maps: EventMaps,
        number: u32,
        config: EventConfig,
        pages: usize,
        lock: Option<Flock<File>>,
    ) -> Result<Self, EventReaderError> {
        let cpus = aya::util::online_cpus().map_err(|(_, error)| EventReaderError::Cpus(error))?;
        let buffers: Result<Vec<_>, _> = cpus
            .into_iter()
            .map(|cpu| maps.buffers.open(cpu, Some(pages)).map_err(|source| EventReaderError::Buffer { cpu, source }))
            .collect();
        let buffers = buffers?;
        maps.config.set(number, config, 0).map_err(EventReaderError::Switch)?;
        Ok(Self { maps, number, buffers, _lock: lock })
    }

    /// Drains the buffers without blocking.
    pub fn take(&mut self) -> Batch {
        let mut batch = Batch::default();
        for buffer in &mut self.buffers {
            buffer.for_each(|event| match event {
                PerfEvent::Sample { head, tail } => {
                    if let Some(report) = PacketEvent::read(&[head, tail].concat()) {
                        batch.lost += u64::from(report.event.suppressed);
                        batch.events.push(report);
                    }
                }
                PerfEvent::Lost { count } => batch.lost += count,
            });
        }
        batch.events.sort_by_key(|report| report.event.time);
        batch
    }
}

impl Drop for EventReader {
    fn drop(&mut self) {
        // If this fails, the next event disables the subscription.
        let _ = self.maps.config.set(self.number, EventConfig::ZERO, 0);
    }
}

/// Locks the pin directory that stands for this consumer; the lock ends with the process.
fn lock(pins: &Pins, number: u32) -> Result<Flock<File>, EventReaderError> {
    let (path, name) =
        if number == consumer::TRACE { (pins.maps(), "trace") } else { (pins.root().to_owned(), "capture") };
    let file = File::open(&path).map_err(|source| EventReaderError::Lock { path: path.clone(), source })?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
        nix::errno::Errno::EWOULDBLOCK => EventReaderError::Taken { name },
        other => EventReaderError::Lock { path, source: other.into() },
    })
}

/// A verdict in text output.
pub fn verdict_text(number: u8) -> &'static str {
    match number {
        verdict::ARRIVED => "received",
        verdict::TO_HOST => "to host",
        other => verdict_name(other),
    }
}

/// A verdict in JSON output; scripts depend on these values.
pub fn verdict_name(number: u8) -> &'static str {
    match number {
        verdict::ARRIVED => "arrives",
        verdict::PASSED => "passed",
        verdict::REDIRECTED => "redirected",
        verdict::ROUTED => "routed",
        verdict::DROPPED => "dropped",
        verdict::REFUSED => "refused",
        verdict::TO_HOST => "taken home",
        _ => "?",
    }
}
