//! The layers of tests, the cheapest first, and how cargo is asked for each.

use super::scope::{SELECTED, SLOW, Scope};
use crate::kernel::{GENERIC_KERNELS, KERNELS};
use crate::{host, workspace};
use clap::ValueEnum;
use std::ffi::OsStr;
use std::process::Command;

/// A test layer; CONTRIBUTING.md says what each covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Layer {
    /// Unit tests and doctests.
    Unit,
    /// eBPF programs, packet in and packet out.
    Datapath,
    /// Nodes in network namespaces, with real sockets.
    Netns,
    /// Several managers in memory.
    Cluster,
    /// The command lines and their output.
    Cli,
    /// The data path under other kernels than this machine's.
    Kernels,
}

/// Kernel-dependent tests of other layers, by target.
type SmokeTests = (&'static str, &'static [&'static str]);

/// Loads every program and uses each helper that moves bytes or emits events. The full suite would take ten minutes per kernel.
const SMOKE_TESTS: SmokeTests = (
    "datapath",
    &[
        "every_program_is_far_from",
        "a_frame_for_a_task_elsewhere_gets",
        "a_frame_of_nine_thousand_bytes",
        "what_does_not_fit_into_a_tunnel",
        "a_frame_is_captured_as",
        "inner_tcp_is_left_to_be_coalesced",
        "a_vip_leads_to_a_task_of_another_node",
        "a_nodes_own_process_connects",
        "a_task_leaves_with_the_nodes",
        "a_socket_has_one_outside_port",
        "a_plain_frame_is_valid_tcp",
    ],
);

/// The one test with ESP that runs without `--long`.
const ESP_SMOKE_TEST: SmokeTests = ("netns", &["a_public_node_joins_only_if"]);

/// Tests that take minutes under emulation: daemons that attach the programs, and tests that need ESP or pure cgroup v2, which the
/// host's kernel may lack.
const LONG: SmokeTests = (
    "netns",
    &[
        "a_reply_takes_the_way_that_the_service_says",
        ENCRYPTED,
        MODULES,
        APPARMOR,
        "tunnels_follow_the_mtu",
        "the_embedded_runtime_behaves",
        "nodes_that_a_vpn_joins",
        "esp_in_udp_carries",
        PAIRS,
        "swarm::host_firewall",
        "bulk_data_travels_plain",
        "a_site_is_served_whatever",
    ],
);

/// The test of a swarm over the cards of an emulated machine.
const DRIVERS: &str = "swarm::drivers";

/// Those cards, as devices of qemu.
const CARDS: [&str; 4] = ["virtio-net-pci", "virtio-net-pci,ctrl_guest_offloads=off", "e1000e", "vmxnet3"];

/// The tests of encrypted networks.
const ENCRYPTED: &str = "path::encrypted";

/// The long test of nodes that encrypt all their traffic.
const PAIRS: &str = "a_public_pair_works";

/// The tests of devices that this machine's kernel may lack.
const MODULES: &str = "path::hosts::modules";

/// The test of the AppArmor profile, which this machine's kernel may lack.
const APPARMOR: &str = "apparmor_denies";

/// The tests that need the daemon of an earlier version.
pub(super) const UPGRADE: &str = "swarm::upgrade";

/// The tests of the layer `cluster` that use real sockets and timeouts. At a low priority, daemons of other layers would starve them.
const REAL_TIME: &str = "trust::";

impl Layer {
    /// In the order in which they run.
    pub(super) const ALL: &'static [Self] =
        &[Self::Unit, Self::Datapath, Self::Netns, Self::Cluster, Self::Cli, Self::Kernels];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Unit => "unit",
            Self::Datapath => "datapath",
            Self::Netns => "netns",
            Self::Cluster => "cluster",
            Self::Cli => "cli",
            Self::Kernels => "kernels",
        }
    }

    /// Does it load programs, make namespaces or start daemons?
    pub(super) const fn is_privileged(self) -> bool {
        match self {
            Self::Datapath | Self::Netns | Self::Cli | Self::Kernels => true,
            Self::Unit | Self::Cluster => false,
        }
    }

    /// Does it make namespaces, links or mounts of this machine, or load programs into its kernel?
    pub(super) const fn changes_machine(self) -> bool {
        match self {
            Self::Datapath | Self::Netns | Self::Cli => true,
            Self::Unit | Self::Cluster | Self::Kernels => false,
        }
    }

    /// The test programs that hold its tests, for cargo.
    const fn targets(self) -> &'static [&'static str] {
        match self {
            // `--bins` would also compile the programs with `test = false` once more.
            Self::Unit => &["--lib", "--bin", "meshd", "--bin", "xtask"],
            Self::Datapath => &["--test", "datapath"],
            Self::Netns => &["--test", "netns"],
            Self::Cluster => &["--test", "cluster"],
            Self::Cli => &["--test", "cli"],
            Self::Kernels => &["--test", "datapath", "--test", "netns"],
        }
    }

    /// The commands that run it, with what the user wants passed to each test program.
    pub(super) fn commands(self, passed: &[String], scope: Scope) -> Vec<Command> {
        let long = scope == Scope::Long;
        let mut commands = match self {
            Self::Datapath | Self::Cli | Self::Kernels if scope == Scope::Rest => Vec::new(),
            Self::Unit if scope == Scope::Rest => vec![test(&[NICE], self.targets(), &SLOW), documented(passed)],
            Self::Cluster if scope == Scope::Rest => vec![test(&[], self.targets(), &SLOW)],
            Self::Unit if scope == Scope::Selection => vec![test(&[NICE], self.targets(), passed)],
            Self::Unit => vec![test(&[NICE], self.targets(), passed), documented(passed)],
            Self::Cluster if passed.is_empty() => {
                vec![test(&[], self.targets(), &[REAL_TIME]), test(&[NICE], self.targets(), &["--skip", REAL_TIME])]
            }
            Self::Datapath | Self::Cluster | Self::Cli => vec![test(&[], self.targets(), passed)],
            // They mostly wait: for packets, for daemons, for clusters to notice.
            Self::Netns => {
                let mut cargo = test(&["env", "RUST_TEST_THREADS=4"], self.targets(), passed);
                match scope {
                    Scope::Selection => cargo.args(SELECTED),
                    Scope::Rest => cargo.args(SELECTED.iter().map(|part| format!("--skip={part}"))),
                    Scope::Whole | Scope::Long => &mut cargo,
                };
                vec![cargo]
            }
            Self::Kernels => {
                // What the user names is looked for in each target once.
                let all = long || !passed.is_empty();
                let telling = [&[SMOKE_TESTS, ESP_SMOKE_TEST][..], if all { &[LONG] } else { &[] }].concat();
                // The oldest asks most of the programs, and this machine's own is a newer one.
                let kernels = if all { KERNELS } else { &KERNELS[..1] };
                let mut commands: Vec<_> =
                    kernels.iter().flat_map(|(kernel, _)| under(&[kernel], &telling, passed)).collect();
                for (kernel, _) in GENERIC_KERNELS.iter().filter(|_| long && passed.is_empty()) {
                    let with = |card| under(&["--card", card, kernel], &[("netns", &[DRIVERS])], passed);
                    commands.extend(CARDS.into_iter().flat_map(with));
                }
                return commands;
            }
        };
        for command in commands.iter_mut().filter(|_| scope == Scope::Selection && !self.is_privileged()) {
            command.args(SLOW.map(|name| format!("--skip={name}")));
        }
        if long && self != Self::Unit {
            for command in &mut commands {
                command.args(["--include-ignored", "--skip", ENCRYPTED, "--skip", MODULES, "--skip", UPGRADE]);
                command.args(["--skip", APPARMOR, "--skip", DRIVERS]);
            }
        }
        commands
    }

    /// The command that repeats one test after a timeout. Only whole-swarm tests get a second run.
    pub(super) fn repetition(self, name: &str) -> Option<Command> {
        let is_of_swarm = self == Self::Netns && name.starts_with("swarm::");
        is_of_swarm.then(|| test(&[], self.targets(), &["--include-ignored", "--exact", name]))
    }
}

/// Splits layers into lanes that run side by side. The first has those that change the machine, if there are any.
pub(super) fn lanes(layers: &[Layer], scope: Scope) -> Vec<Vec<Layer>> {
    let mut lanes = [Vec::new(), Vec::new(), Vec::new()];
    for &layer in layers {
        let lane = match layer {
            Layer::Unit | Layer::Cluster => 1,
            // At the end of a lane, the emulator would leave a core idle.
            Layer::Kernels if scope == Scope::Selection => 2,
            Layer::Datapath | Layer::Netns | Layer::Cli | Layer::Kernels => 0,
        };
        lanes[lane].push(layer);
    }
    lanes.into_iter().filter(|lane| !lane.is_empty()).collect()
}

/// Gives CPU priority to tests that wait for packets.
const NICE: &str = "nice";

/// The tests of some targets; `runner` starts each program.
fn test(runner: &[&str], what: &[&str], passed: &[impl AsRef<OsStr>]) -> Command {
    // That lets the test runner of the stable toolchain tell how long each test took.
    let words = [runner, &["env", "RUSTC_BOOTSTRAP=1"]].concat();
    let runner = format!("target.'cfg(all())'.runner = ['{}']", words.join("', '"));
    let mut cargo = host::cargo("test");
    cargo.args(["--config", &runner]).args(what).args(["--no-fail-fast", "--"]);
    cargo.args(["-Zunstable-options", "--report-time"]).args(passed);
    cargo
}

/// The doctests.
fn documented(passed: &[String]) -> Command {
    let mut cargo = host::cargo("test");
    cargo.args(["--doc", "--no-fail-fast", "--"]).args(passed);
    cargo
}

/// Runs the smoke tests, or the tests that the user names, under another kernel. `machine` has the arguments of `cargo xtask kernel`.
fn under(machine: &[&str], telling: &[SmokeTests], passed: &[String]) -> Vec<Command> {
    let xtask = workspace::target().join("debug/xtask");
    let xtask = xtask.to_string_lossy().into_owned();
    let command = |(target, telling): &SmokeTests| {
        // Daemons have deadlines, which they miss in an emulator that yields to all other tests.
        let priority: &[&str] = if *target == "netns" { &[] } else { &[NICE] };
        let (runner, what) = ([priority, &[&xtask, "kernel"], machine].concat(), ["--test", target]);
        let mut cargo = if passed.is_empty() { test(&runner, &what, telling) } else { test(&runner, &what, passed) };
        // Those are ignored that this machine's kernel need not be able to run.
        cargo.arg("--include-ignored");
        // Each further thread loads the programs once more, which takes the emulator half a minute.
        cargo.arg("--test-threads=1");
        cargo.envs([("TMPDIR", "/var/tmp"), ("MESH_OCI_RUNTIME", "/usr/bin/crun")]);
        cargo
    };
    telling.iter().map(command).collect()
}

/// The command that builds the tests.
pub(super) fn build(layers: &[Layer]) -> Command {
    let mut cargo = host::cargo("test");
    cargo.arg("--no-run").args(layers.iter().flat_map(|layer| layer.targets()));
    cargo
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command;

    #[test]
    fn an_integration_layer_is_one_test_target_of_its_name() {
        let commands = Layer::Netns.commands(&["decap".to_owned()], Scope::Whole);
        let shown: Vec<_> = commands.iter().map(command::shell_line).collect();
        let [shown] = &shown[..] else { panic!("{shown:?}") };
        assert!(shown.starts_with("cargo test --workspace --exclude mesh-ebpf "), "{shown}");
        assert!(shown.ends_with(" --test netns --no-fail-fast -- -Zunstable-options --report-time decap"), "{shown}");
    }

    #[test]
    fn every_integration_layer_is_a_target_of_the_tests_package() {
        let manifest = std::fs::read_to_string(crate::workspace::root().join("tests/Cargo.toml")).unwrap();
        for layer in Layer::ALL.iter().filter(|layer| !matches!(layer, Layer::Unit | Layer::Kernels)) {
            assert!(manifest.contains(&format!("[[test]]\nname = \"{}\"\n", layer.name())), "{layer:?}");
        }
    }

    #[test]
    fn layers_that_start_daemons_share_a_lane() {
        use Layer::{Cli, Cluster, Datapath, Kernels, Netns, Unit};
        assert_eq!(lanes(Layer::ALL, Scope::Selection), [&[Datapath, Netns, Cli][..], &[Unit, Cluster], &[Kernels]]);
        assert_eq!(lanes(Layer::ALL, Scope::Long), [&[Datapath, Netns, Cli, Kernels][..], &[Unit, Cluster]]);
        assert_eq!(lanes(&[Unit], Scope::Whole), [[Unit]]);
    }

    #[test]
    fn every_smoke_test_exists() {
        for (target, names) in [SMOKE_TESTS, ESP_SMOKE_TEST, LONG] {
            for name in names {
                let item =
                    name.rsplit_once("::").map_or(format!("fn {name}"), |(_, module)| format!("mod {module}[; ]"));
                command::read(command::program("grep").args(["-r", &item, &format!("tests/{target}")])).unwrap();
            }
        }
    }
}
