//! `meshctl datapath compare`: measures an operator's own load with each hook in turn. The daemon switches the hooks.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::Write as _;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;

use super::super::columns::warn;
use super::super::table::{self, Output, Row};
use super::{interface_name, interface_number};
use crate::datapath::Pins;
use crate::datapath::maps::Maps;
use crate::datapath::xdp::{self, Choice, Trial};

/// Time for the daemon to load and attach the program, and for a driver that resets its link.
const SWITCH_TIMEOUT: Duration = Duration::from_mins(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The columns of a [`Sample`].
const COLUMNS: [&str; 5] = ["seconds", "rx_gbit_per_s", "tx_gbit_per_s", "busy_cpus", "rx_packets_per_s"];
/// Below this, a run is too short for the kernel's count of busy time.
const MIN_SECONDS: f64 = 1.0;
/// Below this rate of received packets, an interface has only its background traffic.
const MIN_PACKETS_PER_SECOND: f64 = 500.0;
/// After this, the operator is told what the command waits for.
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
#[command(after_help = "Example, with `iperf3 -s` on node2:\n  meshctl datapath compare -- iperf3 -R -t 3 -c node2")]
pub(super) struct Args {
    /// Interface to compare the hooks on (default: the data path interface).
    #[arg(short, long)]
    interface: Option<String>,
    /// Number of runs with each hook.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    /// Command that makes this node receive traffic on the interface; its output goes to standard error.
    #[arg(required = true, last = true)]
    command: Vec<OsString>,
}

/// One run, by [`COLUMNS`].
type Sample = [f64; 5];

pub(super) fn run(args: &Args, pins: &Pins) -> Result<()> {
    let uplink = interface_name(Maps::open(pins)?.config()?.uplink);
    let name = args.interface.as_ref().unwrap_or(&uplink);
    let ifindex = interface_number(name).with_context(|| format!("there is no interface {name}"))?;
    let is_served = xdp::choices(pins).contains_key(&ifindex);
    ensure!(is_served, "mesh takes no clients or tunnels on {name}: `meshctl datapath status` lists the interfaces");
    let trial = Trial::begin(pins).context("ask the daemon for other hooks")?;
    let (mut samples, mut caveats) = ([Vec::new(), Vec::new()], BTreeSet::new());
    for number in 1..=args.rounds {
        // XDP first, since a driver may refuse it. Another card has it only together with the uplink.
        for (is_xdp, rules) in [(true, format!("{uplink}=on,{name}=on")), (false, format!("{name}=off"))] {
            trial.set(&rules).context("ask the daemon for other hooks")?;
            wait_for_hook(pins, ifindex, is_xdp)?;
            let new: Vec<_> =
                xdp::choices(pins).values().flat_map(warnings).filter(|it| !caveats.contains(it)).collect();
            new.iter().for_each(|caveat| warn(caveat));
            caveats.extend(new);
            warn(&format!("round {number}: {} on {name}", if is_xdp { "xdp" } else { "tc" }));
            samples[usize::from(is_xdp)].push(measure(name, &args.command)?);
            let changed = xdp::choices(pins).remove(&ifindex).filter(|choice| choice.is_xdp != is_xdp);
            changed.map_or(Ok(()), |choice| bail!("{name} has changed its hook during a run: {}", choice.reason))?;
        }
    }
    let [tc, xdp] = samples.map(|samples| medians(&samples));
    // Again, next to the table.
    caveats.iter().for_each(|caveat| warn(caveat));
    if tc[0].min(xdp[0]) < MIN_SECONDS {
        warn("WARNING: the command ends within a second, too soon for a measurement");
    }
    if tc[4].max(xdp[4]) < MIN_PACKETS_PER_SECOND {
        warn(&format!(
            "WARNING: {name} has received few packets: if the load comes by another card, name it with --interface"
        ));
    }
    let ratios = std::array::from_fn(|at| if round(tc[at]) > 0.0 { xdp[at] / tc[at] } else { f64::NAN });
    let rows = [row("tc", tc), row("xdp", xdp), row("xdp/tc", ratios)];
    table::to_stdout(|out| match args.output {
        Output::Json => Ok(writeln!(out, "{:#}", json!(rows))?),
        Output::Table => table::write(out, &rows),
    })
}

fn warnings(choice: &Choice) -> impl Iterator<Item = String> {
    choice.caveats.iter().map(|caveat| format!("WARNING: on {}, {caveat}", choice.interface))
}

fn wait_for_hook(pins: &Pins, ifindex: u32, is_xdp: bool) -> Result<()> {
    let (begun, mut has_said) = (Instant::now(), false);
    while begun.elapsed() < SWITCH_TIMEOUT {
        if begun.elapsed() > PATIENCE && !std::mem::replace(&mut has_said, true) {
            warn(&format!("waiting up to {SWITCH_TIMEOUT:?} for meshd to change the hook: check that it runs"));
        }
        // What the daemon has recorded for this request is forced exactly if it is for XDP.
        let is_answer = |choice: &Choice| choice.is_on_trial && choice.is_forced == is_xdp;
        if let Some(choice) = xdp::choices(pins).remove(&ifindex).filter(is_answer) {
            ensure!(choice.is_xdp || !is_xdp, "{} cannot have XDP: {}", choice.interface, choice.reason);
            if choice.is_xdp == is_xdp && has_carrier(&choice.interface) {
                return Ok(());
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    bail!("the hook has not changed within {SWITCH_TIMEOUT:?}: check that meshd runs and that the link is up")
}

fn has_carrier(name: &str) -> bool {
    let is_running = |it: nix::ifaddrs::InterfaceAddress| it.flags.contains(nix::net::if_::InterfaceFlags::IFF_RUNNING);
    nix::ifaddrs::getifaddrs().is_ok_and(|mut all| all.find(|it| it.interface_name == name).is_some_and(is_running))
}

fn measure(interface: &str, argv: &[OsString]) -> Result<Sample> {
    let [program, arguments @ ..] = argv else { bail!("no command") };
    let (before, begun) = (counters(interface)?, Instant::now());
    let status = Command::new(program).args(arguments).stdout(std::io::stderr()).status();
    let status = status.with_context(|| format!("run {}", program.display()))?;
    ensure!(status.success(), "{} failed ({status})", program.display());
    let (seconds, after) = (begun.elapsed().as_secs_f64(), counters(interface)?);
    let [received, sent, busy, packets] = std::array::from_fn(|at| (after[at] - before[at]).max(0.0) / seconds);
    // /proc/stat counts hundredths of a second.
    Ok([seconds, received * 8e-9, sent * 8e-9, busy / 100.0, packets])
}

/// The bytes that an interface has received and sent, the busy time of all CPUs, and the packets received (proc_net(5), proc_stat(5)).
fn counters(interface: &str) -> Result<[f64; 4]> {
    let numbers = |file: &str, prefix: &str| -> Result<Vec<f64>> {
        let text = std::fs::read_to_string(file).with_context(|| format!("read {file}"))?;
        let line = text.lines().find_map(|line| line.trim_start().strip_prefix(prefix));
        let line = line.with_context(|| format!("{file} has no line {prefix}"))?;
        Ok(line.split_whitespace().filter_map(|word| word.parse().ok()).collect())
    };
    let (link, cpu) = (numbers("/proc/self/net/dev", &format!("{interface}:"))?, numbers("/proc/stat", "cpu ")?);
    let sum = |all: &[f64], fields: &[usize]| fields.iter().filter_map(|at| all.get(*at)).sum();
    // User, nice, system, irq and softirq.
    Ok([sum(&link, &[0]), sum(&link, &[8]), sum(&cpu, &[0, 1, 2, 5, 6]), sum(&link, &[1])])
}

fn medians(samples: &[Sample]) -> Sample {
    std::array::from_fn(|at| {
        let mut values: Vec<_> = samples.iter().map(|sample| sample[at]).collect();
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 2).copied().unwrap_or_default()
    })
}

fn round(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

/// There is no ratio to nothing.
fn row(hook: &str, sample: Sample) -> Row {
    let cells = sample.map(|value| if value.is_finite() { json!(round(value)) } else { json!("-") });
    let cells = COLUMNS.into_iter().map(str::to_owned).zip(cells);
    [("hook".to_owned(), json!(hook))].into_iter().chain(cells).collect()
}
