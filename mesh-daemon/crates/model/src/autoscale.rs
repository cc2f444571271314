//! Autoscaling: the policy that the labels `mesh.autoscale.*` state, its last step, and what nodes report for it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::id::TaskId;
use super::meta::Labels;

/// The prefix of all labels.
pub const PREFIX: &str = "mesh.autoscale.";
/// The label with the range, which turns autoscaling on.
pub const REPLICAS_LABEL: &str = "mesh.autoscale.replicas";
const IDLE: &str = "idle-seconds";
const DOWN: &str = "down-seconds";
/// The default of both, which is the stabilisation window of Kubernetes' HPA.
const DEFAULT_DELAY: Duration = Duration::from_mins(5);
const MAX_SECONDS: u64 = 604_800;
/// The highest maximum. A service's Maglev table has its size from the start.
const MAX_REPLICAS: u64 = 10_000;

/// What is measured of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Metric {
    /// Thousandths of a CPU.
    Cpu,
    /// Bytes, without the page cache.
    Memory,
    /// Open TCP connections that it has accepted.
    Connections,
}

/// An amount for some metrics.
pub type Load = BTreeMap<Metric, u64>;

impl Metric {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Cpu, Self::Memory, Self::Connections];

    /// The end of its label.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::Connections => "connections",
        }
    }

    /// An amount as users write it.
    #[must_use]
    pub fn text(self, amount: u64) -> String {
        match self {
            Self::Cpu => (amount as f64 / 1000.0).to_string(),
            Self::Memory => format!("{} MiB", amount >> 20),
            Self::Connections => amount.to_string(),
        }
    }

    /// A target; the error says what one looks like.
    fn parse(self, text: &str) -> Result<u64, &'static str> {
        match self {
            Self::Cpu => {
                let cpus = text.parse::<f64>().ok().filter(|cpus| (0.001..=1024.0).contains(cpus));
                cpus.map(|cpus| (cpus * 1000.0).round() as u64).ok_or("a number of CPUs from 0.001 to 1024, like 0.7")
            }
            Self::Memory => {
                let bytes = mesh_base::size::parse(text).filter(|bytes| *bytes >= 1 << 20);
                bytes.map(i64::unsigned_abs).ok_or("a size of at least 1M, like 512M")
            }
            Self::Connections => text.parse().ok().filter(|count| *count > 0).ok_or("a whole number above 0"),
        }
    }
}

/// How a service is scaled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// The fewest replicas. With 0 the service sleeps.
    pub min: u64,
    /// The most; at least 1.
    pub max: u64,
    /// The load that one task should have.
    pub targets: Load,
    /// The time without connections after which it sleeps.
    pub idle: Duration,
    /// The count falls only to the highest that was needed in this time.
    pub down: Duration,
}

impl Policy {
    /// The policy of a service. None without one, or if its labels are invalid, which only an earlier version has stored.
    #[must_use]
    pub fn of(labels: &Labels) -> Option<Self> {
        Self::parse(labels).ok()?
    }

    /// None without [`REPLICAS_LABEL`].
    ///
    /// # Errors
    /// A label is invalid; the text names it.
    pub fn parse(labels: &Labels) -> Result<Option<Self>, String> {
        let Some(range) = labels.get(REPLICAS_LABEL) else { return Ok(None) };
        let bounds = range.split_once('-').and_then(|(min, max)| min.trim().parse().ok().zip(max.trim().parse().ok()));
        let (min, max) =
            bounds.filter(|(min, max)| min <= max && (1..=MAX_REPLICAS).contains(max)).ok_or_else(|| {
                format!(
                    "label {REPLICAS_LABEL} must be a range like 2-10 that ends from 1 to {MAX_REPLICAS}, not {range:?}"
                )
            })?;
        let mut policy = Self { min, max, targets: Load::new(), idle: DEFAULT_DELAY, down: DEFAULT_DELAY };
        for (label, value) in labels.iter().filter(|(label, _)| *label != REPLICAS_LABEL) {
            let Some(name) = label.strip_prefix(PREFIX) else { continue };
            policy.set(name, value.trim()).map_err(|why| format!("label {label} {why}"))?;
        }
        if min < max && policy.targets.is_empty() && !labels.contains_key(&format!("{PREFIX}{IDLE}")) {
            return Err(format!(
                "label {REPLICAS_LABEL} needs {PREFIX}cpu, .memory or .connections, or a range from 0 with .{IDLE}"
            ));
        }
        Ok(Some(policy))
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let seconds = || {
            let seconds = value.parse().ok().filter(|seconds| (1..=MAX_SECONDS).contains(seconds));
            seconds.map(Duration::from_secs).ok_or_else(|| format!("must be from 1 to {MAX_SECONDS}, not {value:?}"))
        };
        match (name, Metric::ALL.into_iter().find(|metric| metric.name() == name)) {
            (_, Some(metric)) => {
                let target = metric.parse(value).map_err(|form| format!("must be {form}, not {value:?}"))?;
                self.targets.insert(metric, target);
            }
            (IDLE, _) if !self.sleeps() && self.min < self.max => {
                return Err(format!("needs a range from 0 in {REPLICAS_LABEL}"));
            }
            (IDLE, _) => self.idle = seconds()?,
            (DOWN, _) => self.down = seconds()?,
            _ => {
                return Err(format!(
                    "is unknown: there are .replicas, .cpu, .memory, .connections, .{IDLE} and .{DOWN}"
                ));
            }
        }
        Ok(())
    }

    /// Whether the service stops all its tasks when it is idle.
    #[must_use]
    pub const fn sleeps(&self) -> bool {
        self.min == 0
    }

    /// Whether nodes measure this of its tasks.
    #[must_use]
    pub fn needs(&self, metric: Metric) -> bool {
        self.targets.contains_key(&metric) || metric == Metric::Connections && self.sleeps()
    }
}

/// A change of the count. The last one is stored beside the spec, so that scaling is no update.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Step {
    /// The new count.
    pub replicas: u64,
    /// When it was made.
    pub at: Timestamp,
    /// Why, with its numbers.
    pub reason: String,
    /// In a step down: the slots that go first, because their load is clearly lower than that of others.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub idle: BTreeSet<u64>,
    /// Those that go last.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub busy: BTreeSet<u64>,
}

/// What a node tells the leader of autoscaled services. It never enters the Raft log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadReport {
    /// The load of its tasks in the last second.
    pub tasks: BTreeMap<TaskId, Load>,
    /// The services that may sleep and have just had traffic, by name.
    pub used: BTreeSet<String>,
    /// Those for which it holds the packets of a client.
    pub awaited: BTreeSet<String>,
}

#[test]
fn labels_state_a_policy_or_are_refused_by_name() {
    let parse = |text: &str| {
        let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
        Policy::parse(&pairs.map(|(name, value)| (format!("{PREFIX}{name}"), value.to_owned())).collect())
    };
    let targets = Metric::ALL.into_iter().zip([700, 3 << 29, 5]).collect();
    let expected = Policy { min: 0, max: 10, targets, idle: Duration::from_secs(9), down: DEFAULT_DELAY };
    assert_eq!(parse("replicas= 0 - 10\r,cpu=.7,memory=1.5GiB,connections=5 ,idle-seconds=9"), Ok(Some(expected)));
    assert_eq!(parse("cpu=1"), Ok(None));
    assert!(["replicas=4-4", "replicas=4-4,idle-seconds=5"].into_iter().all(|it| matches!(parse(it), Ok(Some(_)))));
    for (labels, named) in [
        ("replicas=3-2,cpu=1", "replicas must be a range"),
        ("replicas=0-0,cpu=1", "replicas must be a range"),
        ("replicas=3,cpu=1", "replicas must be a range"),
        ("replicas=1-10001,cpu=1", "replicas must be a range"),
        ("replicas=0-2", "replicas needs"),
        ("replicas=1-2,cpu=0", "cpu must be"),
        ("replicas=1-2,cpu=NaN", "cpu must be"),
        ("replicas=1-2,memory=512", "memory must be"),
        ("replicas=1-2,connections=0", "connections must be"),
        ("replicas=1-2,idle-seconds=5", "idle-seconds needs a range from 0"),
        ("replicas=0-2,idle-seconds=0", "idle-seconds must be"),
        ("replicas=1-2,cpus=1", "cpus is unknown"),
    ] {
        assert!(parse(labels).is_err_and(|why| why.starts_with(&format!("label {PREFIX}{named}"))), "{labels}");
    }
}
