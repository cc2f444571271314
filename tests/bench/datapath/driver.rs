//! Measures the time per packet of a program, in one of two modes.
//!
//! *Driven*: `BPF_PROG_TEST_RUN` repeats a driver of bench-ebpf, which rewrites the packet and calls the program. *Single*: one system
//! call per packet, with colder caches, for changes to an skb that a driver cannot undo (tunnels at TC). In both, the time of an empty
//! program is subtracted.

use std::sync::Barrier;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use aya::maps::{Array, MapData, PerCpuArray, ProgramArray};
use aya::programs::{Program, ProgramFd, SchedClassifier, TestRun as _, TestRunOptions, Xdp};
use aya::{Ebpf, EbpfLoader, Pod};
use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;

/// The eBPF object of the benchmark.
static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/bench-ebpf"));

/// Bytes of every packet of the benchmark.
pub(crate) const FRAME: usize = 128;
const XDP_PROGRAMS: [&str; 7] =
    ["drive_xdp", "drive_linear", "empty_xdp", "empty_linear", "mac_swap", "reference_balancer", "sink"];
const TC_PROGRAMS: [&str; 2] = ["drive_tc", "empty_tc"];

/// `Script` of bench-ebpf: the packet, then six numbers.
type Words = [u32; FRAME / 4 + 6];

/// Where a program is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hook {
    /// XDP, with multi-buffer frames.
    Xdp,
    /// XDP, without.
    LinearXdp,
    /// TC ingress.
    Tc,
}

/// The packets to generate.
#[derive(Clone, Debug)]
pub(crate) struct Script {
    /// The packet, [`FRAME`] bytes.
    pub(crate) frame: Vec<u8>,
    /// Packet `n` belongs to flow `first + n % flows`.
    pub(crate) flows: u32,
    pub(crate) first: u32,
    /// Flows take turns among this many destination ports; a power of two.
    pub(crate) services: u32,
    /// Offset of the client's port.
    pub(crate) port_at: usize,
    /// Offset of the client's address; its second and third byte vary.
    pub(crate) addr_at: usize,
}

impl Script {
    fn words(&self) -> Result<Words> {
        ensure!(self.frame.len() == FRAME, "a packet of {} bytes, not {FRAME}", self.frame.len());
        let mut words: Words = [0; _];
        for (word, bytes) in words.iter_mut().zip(self.frame.chunks_exact(4)) {
            *word = u32::from_ne_bytes(bytes.try_into()?);
        }
        let rest = [
            self.first,
            self.flows,
            0,
            self.services - 1,
            u32::try_from(self.port_at)?,
            u32::try_from(self.addr_at + 1)?,
        ];
        words[FRAME / 4..].copy_from_slice(&rest);
        Ok(words)
    }
}

/// The result of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    /// Nanoseconds per packet, including the driver.
    pub(crate) ns: f64,
    /// The return code for the last packet.
    pub(crate) action: u32,
}

/// The drivers and the references, loaded.
pub(crate) struct Driver {
    ebpf: Ebpf,
    script: Array<MapData, Words>,
    xdp_under_test: ProgramArray<MapData>,
    linear_under_test: ProgramArray<MapData>,
    tc_under_test: ProgramArray<MapData>,
    received: PerCpuArray<MapData, u64>,
}

impl Driver {
    pub(crate) fn load() -> Result<Self> {
        let mut ebpf = EbpfLoader::new().load(OBJECT).context("load bench-ebpf")?;
        for name in XDP_PROGRAMS {
            let program: &mut Xdp = ebpf.program_mut(name).context(name)?.try_into()?;
            program.load().context(name)?;
        }
        for name in TC_PROGRAMS {
            let program: &mut SchedClassifier = ebpf.program_mut(name).context(name)?.try_into()?;
            program.load().context(name)?;
        }
        let mut take = |name| ebpf.take_map(name).context(name);
        let script = take("SCRIPT")?.try_into()?;
        let xdp_under_test = take("XDP_UNDER_TEST")?.try_into()?;
        let linear_under_test = take("LINEAR_UNDER_TEST")?.try_into()?;
        let tc_under_test = take("TC_UNDER_TEST")?.try_into()?;
        let received = take("RECEIVED")?.try_into()?;
        Ok(Self { ebpf, script, xdp_under_test, linear_under_test, tc_under_test, received })
    }

    /// The object, for the maps of the references.
    pub(crate) fn object(&mut self) -> &mut Ebpf {
        &mut self.ebpf
    }

    /// A program of bench-ebpf.
    pub(crate) fn loaded(&self, name: &str) -> Result<&Program> {
        self.ebpf.program(name).with_context(|| format!("no program {name}"))
    }

    /// Frames that the sink received.
    pub(crate) fn received(&self) -> Result<u64> {
        Ok(self.received.get(&0, 0)?.iter().sum())
    }

    /// Runs a program over `packets` packets of the script.
    pub(crate) fn drive(&mut self, hook: Hook, program: &ProgramFd, script: &Script, packets: u32) -> Result<Run> {
        self.script.set(0, script.words()?, 0)?;
        let (map, driver) = match hook {
            Hook::Xdp => (&mut self.xdp_under_test, "drive_xdp"),
            Hook::LinearXdp => (&mut self.linear_under_test, "drive_linear"),
            Hook::Tc => (&mut self.tc_under_test, "drive_tc"),
        };
        map.set(0, program, 0).context("put the program behind its driver")?;
        let mut options = TestRunOptions::new();
        options.data_in = Some(&script.frame);
        options.repeat = packets;
        test_run(self.ebpf.program(driver).context(driver)?, options)
    }
}

/// One driver per CPU, each with its own position in the script.
pub(crate) type Drivers = [Driver; 2];

/// Distance between the flow numbers of the two drivers.
const APART: u32 = 1 << 28;

/// Runs a program over `packets` packets on each of two CPUs at once; returns the mean.
pub(crate) fn at_once(
    drivers: &mut Drivers,
    hook: Hook,
    program: &ProgramFd,
    script: &Script,
    packets: u32,
) -> Result<Run> {
    let start = Barrier::new(drivers.len());
    let runs = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..)
            .zip(&mut *drivers)
            .map(|(cpu, driver)| {
                let start = &start;
                scope.spawn(move || {
                    let kept = keep_to(cpu);
                    let script = Script { first: script.first + cpu as u32 * APART, ..script.clone() };
                    start.wait();
                    kept?;
                    driver.drive(hook, program, &script, packets)
                })
            })
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| anyhow!("a driver panicked"))?)
            .collect::<Result<Vec<_>>>()
    })?;
    ensure!(runs[0].action == runs[1].action, "two processors, two answers: {runs:?}");
    Ok(Run { ns: runs.iter().map(|run| run.ns).sum::<f64>() / runs.len() as f64, ..runs[0] })
}

/// Binds this thread to a CPU. Threads and processes that it starts inherit that.
pub(crate) fn keep_to(cpu: usize) -> Result<()> {
    let mut own = CpuSet::new();
    own.set(cpu)?;
    sched_setaffinity(Pid::from_raw(0), &own).with_context(|| format!("keep to CPU {cpu}"))
}

/// The program that does nothing at a hook.
pub(crate) fn empty(hook: Hook) -> &'static str {
    match hook {
        Hook::Xdp => "empty_xdp",
        Hook::LinearXdp => "empty_linear",
        Hook::Tc => "empty_tc",
    }
}

/// Runs a program over the script's packet, one system call each; the median of the times.
pub(crate) fn single(program: &Program, script: &Script, packets: u32) -> Result<Run> {
    let mut times = Vec::new();
    let mut action = 0;
    for _ in 0..packets {
        let mut options = TestRunOptions::new();
        options.data_in = Some(&script.frame);
        let run = test_run(program, options)?;
        times.push(run.ns);
        action = run.action;
    }
    Ok(Run { ns: crate::stats::median(&times), action })
}

/// Writes every element of a per-CPU array.
pub(crate) fn set_per_cpu<V: Pod>(ebpf: &mut Ebpf, name: &'static str, value: V) -> Result<()> {
    let mut array: PerCpuArray<_, V> = ebpf.map_mut(name).context(name)?.try_into()?;
    let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
    for index in 0..array.len() {
        array.set(index, vec![value; cpus].try_into()?, 0)?;
    }
    Ok(())
}

/// A second handle of a loaded program.
pub(crate) fn fd_of(program: &Program) -> Result<ProgramFd> {
    let fd = match program {
        Program::Xdp(xdp) => xdp.fd()?,
        Program::SchedClassifier(tc) => tc.fd()?,
        _ => bail!("neither XDP nor TC"),
    };
    Ok(fd.try_clone()?)
}

fn test_run(program: &Program, options: TestRunOptions<'_>) -> Result<Run> {
    let result = match program {
        Program::Xdp(xdp) => xdp.test_run(options)?,
        Program::SchedClassifier(tc) => tc.test_run(options)?,
        _ => bail!("neither XDP nor TC"),
    };
    Ok(Run { ns: result.duration.as_nanos() as f64, action: result.return_value })
}
