//! `meshctl flows`: who talks to whom, and the rules that would allow just that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use mesh_base::access_rule::{
    self, ALLOW_LABEL, AUDIT, AccessRule, CONTAINER_PREFIX, MODE_LABEL, OTHERS_NAME, UNKNOWN_NAME,
};

use super::client::{Client, escape, is_not_found};
use super::columns::{self, Listing, warn};
use super::table::Output;
use super::units;
use crate::types::{Flow, Flows, Network, Service, human_duration};

/// The nodes read their counts so often.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(2);
/// `--follow` asks so often in a row without an answer, which outlasts a restart of the daemon.
const MAX_FAILURES: u32 = 30;

#[derive(clap::Args)]
pub(super) struct Args {
    /// Only show flows from or to this service.
    #[arg(short, long, value_name = "NAME")]
    service: Option<String>,
    /// Only show flows that were dropped or refused, or that a rule in audit mode would deny.
    #[arg(long)]
    drops: bool,
    /// Show the counts of this time, at most 15m.
    #[arg(long, default_value = "5m", value_name = "DURATION")]
    since: String,
    /// Show all that the nodes remember.
    #[arg(short, long, conflicts_with = "since")]
    all: bool,
    /// Keep showing new flows.
    #[arg(short, long, conflicts_with_all = ["since", "all"])]
    follow: bool,
    /// Print the commands that allow each service only the sources which the nodes remember.
    #[arg(long, conflicts_with_all = ["since", "all", "follow", "drops"])]
    suggest: bool,
    /// Output format (with --follow, json prints one object per line).
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<()> {
    let name = args.service.as_deref().map(|name| full_name(client, name)).transpose()?;
    let is_wanted = |flow: &Flow| {
        name.as_ref().is_none_or(|name| [&flow.source, &flow.destination].contains(&name))
            && (!args.drops || flow.has_trouble())
    };
    if args.follow {
        return follow(client, args.output, is_wanted);
    }
    let seconds = seconds(&args.since)?;
    let query = if args.all || args.suggest { String::new() } else { format!("?seconds={seconds}") };
    let mut flows: Flows = client.get(&format!("/mesh/flows{query}"))?;
    warn_of_silence(&flows);
    if args.suggest {
        return suggest(&flows.flows, &enforcement(client)?, name.as_deref(), args.output);
    }
    flows.flows.retain(is_wanted);
    match args.output {
        Output::Json => columns::json(&flows),
        Output::Table => table(&flows.flows).print(),
    }
}

/// The name that flows have for a service, or else for a standalone container.
fn full_name(client: &Client, name: &str) -> Result<String> {
    if name.starts_with(CONTAINER_PREFIX) {
        return Ok(name.to_owned());
    }
    match client.get::<Service>(&format!("/services/{}", escape(name))) {
        Err(error) if is_not_found(&error) => container(&client.get::<Flows>("/mesh/flows")?.flows, name).ok_or(error),
        service => Ok(service?.spec.name),
    }
}

fn container(flows: &[Flow], name: &str) -> Option<String> {
    let mut ends = flows.iter().flat_map(|flow| [&flow.source, &flow.destination]);
    ends.find(|end| end.strip_prefix(CONTAINER_PREFIX) == Some(name)).cloned()
}

fn seconds(since: &str) -> Result<i64> {
    let seconds = units::duration(since).ok().map(|nanos| nanos / 1_000_000_000).filter(|it| (1..=900).contains(it));
    seconds.with_context(|| format!("--since must be from 1s to 15m, not {since:?}: --all shows more"))
}

fn warn_of_silence(flows: &Flows) {
    flows
        .silent_nodes
        .iter()
        .for_each(|(node, why)| warn(&format!("WARNING: the counts of node {node} are missing: {why}")));
}

fn table(flows: &[Flow]) -> Listing {
    let mut listing = Listing::new(["SOURCE", "DESTINATION", "PORT", "CONNECTIONS", "REFUSED", "DROPPED", "LAST SEEN"]);
    let or_dash = |text: String| if ["", "0"].contains(&text.as_str()) { "-".to_owned() } else { text };
    for flow in flows {
        let age = Timestamp::now().as_second().saturating_sub_unsigned(flow.last_seen).max(0);
        let seen = if flow.last_seen == 0 { String::new() } else { format!("{} ago", human_duration(age)) };
        let (source, destination) = (flow.source.clone(), flow.destination.clone());
        listing.push(
            [
                source,
                destination,
                flow.port_text(),
                flow.connections.to_string(),
                flow.refused.to_string(),
                dropped(flow),
                seen,
            ]
            .map(or_dash),
        );
    }
    listing
}

fn dropped(flow: &Flow) -> String {
    let audited = (flow.audited != 0).then(|| format!("{} would be NotAllowed", flow.audited));
    Vec::from_iter(Some(flow.drops_text()).filter(|text| !text.is_empty()).into_iter().chain(audited)).join(", ")
}

fn follow(client: &Client, output: Output, is_wanted: impl Fn(&Flow) -> bool) -> Result<()> {
    let mut counts = Followed { last: client.get("/mesh/flows")?, fullest: None };
    warn_of_silence(&counts.last);
    loop {
        let now = next_counts(client)?;
        if !has_same_nodes(&now, &counts.last) {
            warn_of_silence(&now);
        }
        let time = Timestamp::now();
        for flow in counts.advance(now).into_iter().filter(&is_wanted) {
            let line = if output == Output::Json {
                serde_json::to_string(&flow)?
            } else {
                format!("{time:.0} {}", sentence(&flow))
            };
            // Unlike `columns::line`, this ends the command when its reader has gone.
            if std::io::Write::write_all(&mut std::io::stdout(), (line + "\n").as_bytes()).is_err() {
                return Ok(());
            }
        }
    }
}

/// The counts that `--follow` has accounted for. Only sums of the same nodes can be compared.
struct Followed {
    last: Flows,
    /// Those from before nodes fell silent, and what was shown since.
    fullest: Option<Flows>,
}

impl Followed {
    /// What is new, also from the silence of nodes that have returned.
    fn advance(&mut self, now: Flows) -> Vec<Flow> {
        let before = std::mem::replace(&mut self.last, now);
        let before = self.fullest.take_if(|it| has_same_nodes(it, &self.last)).unwrap_or(before);
        if !has_same_nodes(&before, &self.last) {
            self.fullest =
                [Some(before), self.fullest.take()].into_iter().flatten().min_by_key(|it| it.silent_nodes.len());
            return Vec::new();
        }
        let new = Vec::from_iter(increase(&before.flows, &self.last.flows));
        if let Some(fullest) = &mut self.fullest {
            fullest.flows = Flow::sum(std::mem::take(&mut fullest.flows).into_iter().chain(new.clone()));
        }
        new
    }
}

fn has_same_nodes(one: &Flows, other: &Flows) -> bool {
    one.silent_nodes.keys().eq(other.silent_nodes.keys())
}

fn next_counts(client: &Client) -> Result<Flows> {
    let mut failures = 0;
    loop {
        std::thread::sleep(FOLLOW_INTERVAL);
        match client.get("/mesh/flows") {
            Err(error) if failures == 0 => warn(&format!("WARNING: {error}; trying again for a minute")),
            Err(_) if failures < MAX_FAILURES => {}
            last => return last,
        }
        failures += 1;
    }
}

fn sentence(flow: &Flow) -> String {
    let count = |count: u64, what: &str| if count == 0 { String::new() } else { format!("{count} {what}") };
    let parts = [count(flow.connections, "connected"), count(flow.refused, "refused"), dropped(flow)];
    let parts = Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(", ");
    format!("{} -> {} {}: {parts}", flow.source, flow.destination, flow.port_text())
}

fn increase<'a>(before: &'a [Flow], now: &'a [Flow]) -> impl Iterator<Item = Flow> + 'a {
    let before: BTreeMap<_, _> = before.iter().map(|flow| (flow.key(), flow)).collect();
    now.iter().cloned().filter_map(move |mut flow| {
        let then = before.get(&flow.key());
        // A restarted daemon no longer knows the names of removed services, and their earlier counts have no time.
        let is_unknown = [&flow.source, &flow.destination].iter().any(|name| *name == UNKNOWN_NAME);
        if is_unknown && flow.last_seen <= then.map_or(0, |it| it.last_seen) {
            return None;
        }
        if let Some(then) = then {
            flow.connections = flow.connections.saturating_sub(then.connections);
            flow.refused = flow.refused.saturating_sub(then.refused);
            flow.audited = flow.audited.saturating_sub(then.audited);
            flow.drops.retain(|reason, count| {
                *count = count.saturating_sub(then.drops.get(reason).copied().unwrap_or(0));
                *count != 0
            });
        }
        (flow.connections != 0 || flow.has_trouble()).then_some(flow)
    })
}

/// The sources that have reached a listener of each service, or have called it while it had no task.
fn sources<'a>(flows: &'a [Flow], services: &'a BTreeSet<String>) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
    let mut sources: BTreeMap<_, BTreeSet<_>> = services.iter().map(|name| (name.as_str(), BTreeSet::new())).collect();
    // The output is for a shell.
    let is_valid = |name: &String| {
        !name.contains(['*', ',', ' ']) && access_rule::check(&[(ALLOW_LABEL.to_owned(), name.clone())].into()).is_ok()
    };
    let is_task = |name: &String| services.contains(name) || name.starts_with(CONTAINER_PREFIX) && is_valid(name);
    let is_call = |flow: &Flow| flow.connections > flow.refused || flow.drops.contains_key("NoBackend");
    for flow in flows.iter().filter(|it| is_call(it) && it.source != it.destination && is_task(&it.source)) {
        sources.entry(&flow.destination).and_modify(|own| own.extend([flow.source.as_str()]));
    }
    sources.retain(|name, _| services.contains(*name));
    sources
}

/// What a new rule would meet at a service.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Present {
    /// No rule is enforced.
    Open,
    /// One is, and may allow sources that have not connected yet.
    Closed,
}

fn enforcement(client: &Client) -> Result<BTreeMap<String, Present>> {
    let networks: Vec<Network> = client.get("/networks")?;
    // Rules have no effect in the host's network.
    let is_overlay = |id: &str| networks.iter().any(|it| it.id == id && it.driver != "host");
    let can_have_rule = |it: &Service| it.spec.task_template.networks.iter().all(|at| is_overlay(&at.target));
    let networks: BTreeMap<_, _> = networks.iter().filter_map(|it| Some((&it.id, it.labels.as_ref()?))).collect();
    let present = |Service { spec, .. }: Service| {
        let own = spec.task_template.networks.iter().filter_map(|it| networks.get(&it.target).copied());
        let present = match AccessRule::at_ports(&spec.labels, own).filter(|rule| !rule.is_audit) {
            None => Present::Open,
            Some(_) => Present::Closed,
        };
        (spec.name, present)
    };
    Ok(client.get::<Vec<Service>>("/services")?.into_iter().filter(can_have_rule).map(present).collect())
}

/// A service that is open so far gets its rule in audit mode. The commands for the others are comments.
fn suggest(flows: &[Flow], enforced: &BTreeMap<String, Present>, only: Option<&str>, output: Output) -> Result<()> {
    let services = enforced.keys().cloned().collect();
    let mut sources = sources(flows, &services);
    sources.retain(|name, _| only.is_none_or(|only| only == *name));
    if flows.iter().any(|flow| flow.source == OTHERS_NAME) {
        warn("WARNING: a node had no room for some flows, so sources may be missing");
    }
    if output == Output::Json {
        return columns::json(&sources);
    }
    let command = |(name, sources): (&str, BTreeSet<&str>)| {
        let present = enforced.get(name).copied().unwrap_or(Present::Open);
        let mode = if present == Present::Open { format!("--label-add {MODE_LABEL}={AUDIT} ") } else { String::new() };
        let sources = Vec::from_iter(sources).join(",");
        let command = format!("meshctl service update --detach {mode}--label-add {ALLOW_LABEL}={sources} {name}");
        match present {
            Present::Open => command,
            Present::Closed => format!("# {command}  # replaces its rule at once"),
        }
    };
    columns::lines(sources.into_iter().map(command))?;
    warn(&format!(
        "Sources that have not connected so far are missing: watch `meshctl doctor`, then remove {MODE_LABEL}"
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(source: &str, destination: &str, connections: u64, refused: u64) -> Flow {
        let (source, destination, protocol) = (source.to_owned(), destination.to_owned(), "tcp".to_owned());
        Flow { source, destination, protocol, port: 80, connections, refused, ..Flow::default() }
    }

    #[test]
    fn a_suggestion_has_the_tasks_that_reached_a_listener() {
        let services = ["db", "web", "scanner"].map(str::to_owned).into();
        let sources_of_db = ["web", "db", "(outside)", "removed", "container:backup", "container:$(x)"];
        let mut flows = sources_of_db.map(|source| flow(source, "db", 2, 1)).to_vec();
        flows.extend([flow("scanner", "db", 2, 2), flow("web", "(outside)", 1, 0)]);
        flows.push(Flow { drops: [("NoBackend".to_owned(), 1)].into(), ..flow("db", "web", 0, 0) });
        let expected = serde_json::json!({"db": ["container:backup", "web"], "scanner": [], "web": ["db"]});
        assert_eq!(serde_json::json!(sources(&flows, &services)), expected);
    }

    #[test]
    fn a_container_is_found_by_its_bare_name_and_a_long_time_leads_to_all() {
        let flows = [flow("web", "container:solo", 1, 0)];
        assert_eq!(["solo", "web"].map(|name| container(&flows, name)), [Some("container:solo".to_owned()), None]);
        assert!(seconds("3d").unwrap_err().to_string().ends_with("--all shows more"));
    }

    #[test]
    fn following_catches_up_on_a_node_that_was_silent() {
        let counts = |count, is_silent: bool| Flows {
            flows: vec![flow("a", "db", count, 0)],
            silent_nodes: is_silent.then(Default::default).into_iter().collect(),
            ..Flows::default()
        };
        let mut followed = Followed { last: counts(100, false), fullest: None };
        let shown = [(52, true), (55, true), (120, false), (121, false)].map(|(count, is_silent)| {
            followed.advance(counts(count, is_silent)).iter().map(|it| it.connections).sum::<u64>()
        });
        assert_eq!(shown, [0, 3, 17, 1]);
    }

    #[test]
    fn counts_that_have_only_lost_their_name_are_not_new() {
        let unknown = |last_seen| [Flow { last_seen, ..flow("(unknown)", "db", 5, 0) }];
        assert_eq!([0, 7].map(|last_seen| increase(&[flow("gone", "db", 5, 0)], &unknown(last_seen)).count()), [0, 1]);
    }

    #[test]
    fn following_shows_only_what_is_new() {
        let denied = |count| Flow { drops: [("NotAllowed".to_owned(), count)].into(), ..flow("b", "db", 5, 0) };
        let (before, now) =
            ([flow("a", "db", 5, 0), denied(1)], [flow("a", "db", 5, 0), denied(3), flow("c", "db", 1, 1)]);
        let lines: Vec<_> = increase(&before, &now).map(|flow| sentence(&flow)).collect();
        assert_eq!(lines, ["b -> db 80/tcp: 2 NotAllowed", "c -> db 80/tcp: 1 connected, 1 refused"]);
    }
}
