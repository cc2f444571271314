//! `meshctl datapath trace`.

use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::Result;
use jiff::Timestamp;
use mesh_common::event::{EventConfig, consumer, event_mask, hook};
use serde_json::json;

use super::super::names::Names;
use super::super::table::{self, Output};
use super::{Bounds, follow, interface_name, vxlan_port};
use crate::datapath::observability::dissect::Frame;
use crate::datapath::observability::event_reader::{EventReader, PacketEvent, verdict_name, verdict_text};
use crate::datapath::{Pins, attach};

#[derive(clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    bounds: Bounds,
    /// Also show one in N packets that are not dropped.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    verdicts: Option<u32>,
    /// Maximum number of events per CPU in 256 jiffies (0.3 to 2.6 s); further events are only counted.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Output format (json prints one object per line).
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

/// Snapshot length: covers IPv6 tunnel headers and the inner headers.
const HEADERS: u32 = 192;
/// Size of the per-CPU event buffer, in pages.
const PAGES: usize = 64;
/// Tasks come and go during a trace.
const NAMES_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn run(args: &Args, pins: &Pins, fetch_names: impl Fn() -> Option<Names>) -> Result<()> {
    let verdicts = if args.verdicts.is_some() { event_mask::VERDICTS } else { 0 };
    let config = EventConfig {
        mask: event_mask::DROPS | verdicts,
        sample_every: args.verdicts.unwrap_or(1),
        rate_limit: args.limit,
        snaplen: HEADERS,
    };
    let vxlan_port = vxlan_port(pins)?;
    let fetch_names = || (Instant::now(), (args.output == Output::Table).then(&fetch_names).flatten());
    let mut names = fetch_names();
    let mut reader = EventReader::start(pins, consumer::TRACE, config, PAGES)?;
    let (mut seen, mut lost) = (0, 0);
    let mut clock = Clock::default();
    table::to_stdout(|out| {
        follow(&mut reader, args.bounds.seconds, |batch| {
            if !batch.events.is_empty() && names.0.elapsed() > NAMES_INTERVAL {
                names = fetch_names();
            }
            for report in &batch.events {
                let frame = report.frame(vxlan_port);
                let interface = interface_name(report.event.ifindex);
                if !args.bounds.filters.iter().all(|filter| filter.matches(report, &frame, &interface)) {
                    continue;
                }
                if args.bounds.count.is_some_and(|count| seen >= count) {
                    break;
                }
                seen += 1;
                let time = clock.time_of(report.event.time);
                match args.output {
                    Output::Table => {
                        let line = text(report, &frame, &interface, time);
                        writeln!(out, "{}", names.1.as_ref().map(|names| names.annotate(&line)).unwrap_or(line))?;
                    }
                    Output::Json => writeln!(out, "{}", document(report, &frame, &interface, time))?,
                }
            }
            lost += batch.lost;
            if batch.lost != 0 {
                match args.output {
                    Output::Table => {
                        writeln!(out, "{} more events were lost or above the limit, {lost} in all", batch.lost)?
                    }
                    Output::Json => writeln!(out, "{}", json!({ "lost": batch.lost }))?,
                }
            }
            out.flush()?;
            Ok(args.bounds.count.is_none_or(|count| seen < count))
        })
    })
}

fn text(report: &PacketEvent, frame: &Frame, interface: &str, time: Timestamp) -> String {
    let event = &report.event;
    let what = match (report.reason(), event.to) {
        (Some(reason), _) => format!("{} {}", verdict_text(event.verdict), reason.name()),
        (None, 0) => verdict_text(event.verdict).to_owned(),
        (None, to) => format!("{} to {}", verdict_text(event.verdict), interface_name(to)),
    };
    // After decapsulation only the event has the VNI.
    let vni = if frame.vni.is_none() && event.vni != 0 { format!("vni {}: ", event.vni) } else { String::new() };
    format!("{time:.6} {interface} {} {what} {vni}{frame} ({} bytes)", program(event.hook), event.len)
}

fn document(report: &PacketEvent, frame: &Frame, interface: &str, time: Timestamp) -> serde_json::Value {
    let event = &report.event;
    let vni = frame.vni.or(Some(event.vni).filter(|vni| *vni != 0));
    let packet = frame.packet.as_ref();
    json!({
        "time": time.to_string(),
        "interface": interface,
        "program": program(event.hook),
        "verdict": verdict_name(event.verdict),
        "reason": report.reason().map(|reason| reason.name()),
        "to": Some(event.to).filter(|to| *to != 0).map(interface_name),
        "vni": vni,
        "tunnel_from": frame.tunnel.map(|(from, _)| from),
        "tunnel_to": frame.tunnel.map(|(_, to)| to),
        "src": packet.map(|packet| packet.src),
        "dst": packet.map(|packet| packet.dst),
        "proto": packet.map(|packet| packet.proto),
        "src_port": packet.and_then(|packet| packet.ports).map(|(src, _)| src),
        "dst_port": packet.and_then(|packet| packet.ports).map(|(_, dst)| dst),
        "length": event.len,
    })
}

pub(super) fn program(number: u8) -> &'static str {
    match number {
        hook::UNDERLAY => attach::UNDERLAY,
        hook::UNDERLAY_BULK => attach::UNDERLAY_BULK,
        hook::CONTAINER => attach::CONTAINER,
        hook::EGRESS => attach::EGRESS,
        hook::HOST_SNAT => attach::HOST_SNAT,
        hook::HOST => attach::HOST,
        _ => "?",
    }
}

/// Converts kernel timestamps (time since boot) to wall-clock time, assuming that the first event has just occurred.
#[derive(Default)]
pub(super) struct Clock {
    started: Option<Timestamp>,
}

impl Clock {
    pub(super) fn time_of(&mut self, nanoseconds: u64) -> Timestamp {
        let since = jiff::SignedDuration::from_nanos(i64::try_from(nanoseconds).unwrap_or(i64::MAX));
        let now = Timestamp::now();
        let started = *self.started.get_or_insert_with(|| now.checked_sub(since).unwrap_or(now));
        started.checked_add(since).unwrap_or(now)
    }
}
