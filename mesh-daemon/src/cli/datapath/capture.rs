//! `meshctl datapath capture`.

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use mesh_common::event::{EventConfig, consumer, event_mask, verdict};

use super::pcapng::{Pcapng, Record};
use super::trace::{Clock, program};
use super::{Bounds, follow, interface_name, vxlan_port};
use crate::datapath::Pins;
use crate::datapath::observability::event_reader::{EventReader, PacketEvent, verdict_text};

#[derive(clap::Args)]
pub(super) struct Args {
    /// Write to a file, or "-" for STDOUT.
    #[arg(short, long, default_value = "-")]
    write: PathBuf,
    #[command(flatten)]
    bounds: Bounds,
    /// Capture one in N packets.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    sample: u32,
    /// Maximum number of bytes to capture per frame.
    #[arg(short, long, default_value_t = 1600, value_parser = clap::value_parser!(u32).range(64..=32_768))]
    snaplen: u32,
    /// Maximum number of frames per CPU in 256 jiffies (0.3 to 2.6 s); further frames are only counted.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

/// Size of the per-CPU event buffer, in pages.
const PAGES: usize = 1024;

pub(super) fn run(args: &Args, pins: &Pins) -> Result<()> {
    let out: Box<dyn Write> = if args.write.as_os_str() == "-" {
        if io::stdout().is_terminal() {
            bail!("refusing to write pcapng to a terminal: name a file with -w, or pipe into `tcpdump -r -`");
        }
        Box::new(io::stdout())
    } else {
        let file = File::create(&args.write).with_context(|| format!("create {}", args.write.display()))?;
        Box::new(BufWriter::new(file))
    };
    let vxlan_port = vxlan_port(pins)?;
    let config = EventConfig {
        mask: event_mask::ARRIVALS,
        sample_every: args.sample,
        rate_limit: args.limit,
        snaplen: args.snaplen,
    };
    let mut reader = EventReader::start(pins, consumer::CAPTURE, config, PAGES)?;
    let failed = || format!("write {}", args.write.display());
    let mut file = Pcapng::begin(out, args.snaplen).with_context(failed)?;
    let (mut seen, mut lost, mut clock) = (0u64, 0, Clock::default());
    file.flush().with_context(failed)?;
    follow(&mut reader, args.bounds.seconds, |batch| {
        lost += batch.lost;
        for report in &batch.events {
            let (frame, interface) = (report.frame(vxlan_port), interface_name(report.event.ifindex));
            if !args.bounds.filters.iter().all(|filter| filter.matches(report, &frame, &interface)) {
                continue;
            }
            if args.bounds.count.is_some_and(|count| seen >= count) {
                break;
            }
            seen += 1;
            write(&mut file, report, &interface, &mut clock).with_context(failed)?;
        }
        file.flush().with_context(failed)?;
        Ok(args.bounds.count.is_none_or(|count| seen < count))
    })?;
    print_summary(seen, lost);
    Ok(())
}

fn write(
    file: &mut Pcapng<Box<dyn Write>>,
    report: &PacketEvent,
    interface: &str,
    clock: &mut Clock,
) -> io::Result<()> {
    let event = &report.event;
    let arrives = event.verdict == verdict::ARRIVED;
    let direction = if arrives { "in" } else { "out" };
    let point = format!("{interface} {} {direction}", program(event.hook));
    let comment = match (report.reason(), event.to) {
        (Some(reason), _) => format!("dropped: {}", reason.name()),
        (None, 0) => verdict_text(event.verdict).to_owned(),
        (None, to) => format!("{} to {}", verdict_text(event.verdict), interface_name(to)),
    };
    let time = u64::try_from(clock.time_of(event.time).as_nanosecond()).unwrap_or(0);
    file.write(&Record { point: &point, time, bytes: &report.bytes, len: event.len, comment: &comment })
}

#[expect(clippy::print_stderr, reason = "standard output may be the file")]
fn print_summary(seen: u64, lost: u64) {
    eprintln!("{seen} frames captured, {lost} lost or above the limit");
}
