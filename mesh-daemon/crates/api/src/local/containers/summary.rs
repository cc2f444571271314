//! Container summaries as Docker formats them: state, age and command line.

use jiff::Timestamp;
use mesh_model::service::Port;
use mesh_runtime::{Health, State, Status};
use serde_json::{Map, Value};

use crate::types::{ContainerPort, ContainerSummary, human_duration};

/// Docker's name of a container state.
pub(crate) fn state(state: &State) -> &'static str {
    match state {
        State::Created => "created",
        State::Running { .. } => "running",
        State::Exited(_) => "exited",
    }
}

/// Docker's name of a health status.
pub(super) fn health(health: &Health) -> &'static str {
    match health {
        Health::None => "none",
        Health::Starting => "starting",
        Health::Healthy => "healthy",
        Health::Unhealthy { .. } => "unhealthy",
    }
}

/// The ports of a running container. `published` are its host-mode ports; ingress ports belong to the service.
pub(super) fn ports(exposed: &Map<String, Value>, published: &[Port]) -> Vec<ContainerPort> {
    let unbound = |port: &String| {
        let (number, kind) = port.split_once('/').unwrap_or((port, "tcp"));
        let private_port = number.parse().ok()?;
        let is_it = |port: &Port| port.target_port == private_port && port.protocol.as_str() == kind;
        let port = ContainerPort { private_port, kind: kind.to_owned(), ..ContainerPort::default() };
        (!published.iter().any(is_it)).then_some(port)
    };
    let bound = published.iter().map(|port| ContainerPort {
        ip: port.host_address().to_string(),
        private_port: port.target_port,
        public_port: port.published_port,
        kind: port.protocol.as_str().to_owned(),
        ..ContainerPort::default()
    });
    exposed.keys().filter_map(unbound).chain(bound).collect()
}

/// The part of a list entry that the container's status holds.
pub(super) fn summary(container: &Status, now: Timestamp) -> ContainerSummary {
    ContainerSummary {
        id: container.id.to_string(),
        names: vec![format!("/{}", container.name)],
        image: container.image.clone(),
        image_id: container.image_id.clone(),
        command: container.command.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" "),
        created: container.created.as_second(),
        labels: container.labels.clone(),
        state: state(&container.state).to_owned(),
        status: status(container, now),
        ..ContainerSummary::default()
    }
}

/// `Up 9 seconds (healthy)`.
pub(super) fn status(container: &Status, now: Timestamp) -> String {
    let since = |then: Timestamp| human_duration(now.duration_since(then).as_secs().max(0));
    match &container.state {
        State::Created => "Created".to_owned(),
        State::Running { since: begin, .. } => {
            let health = match &container.health {
                Health::None => "",
                Health::Starting => " (health: starting)",
                Health::Healthy => " (healthy)",
                Health::Unhealthy { .. } => " (unhealthy)",
            };
            format!("Up {}{health}", since(*begin))
        }
        State::Exited(exit) => format!("Exited ({}) {} ago", exit.code, since(exit.at)),
    }
}

/// Quotes a command-line argument as dockerd does.
fn quoted(word: &str) -> String {
    if word.contains([' ', '\t', '\n', '"', '\'']) {
        format!("'{}'", word.replace('\'', "\\'"))
    } else {
        word.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mesh_model::service::Protocol;
    use mesh_runtime::{ContainerId, Exit};

    fn one(state: State, health: Health) -> Status {
        Status {
            id: ContainerId("7375d9ca".to_owned()),
            task: None,
            name: "web.1.n7k0mqpysnp0m1io9y8hs1f7l".to_owned(),
            labels: Default::default(),
            image: "web:1".to_owned(),
            image_id: "sha256:d9".to_owned(),
            command: ["sh", "-c", "echo hi"].map(str::to_owned).to_vec(),
            ports: vec!["80/tcp".to_owned(), "x".to_owned()],
            tty: false,
            created: Timestamp::UNIX_EPOCH,
            state,
            health,
        }
    }

    #[test]
    fn a_status_says_what_and_since_when() {
        let at = Timestamp::UNIX_EPOCH;
        let now: Timestamp = "1970-01-01T00:00:09Z".parse().unwrap();
        let running = State::Running { pid: 7, since: at };
        let exited = State::Exited(Exit { code: 137, oom_killed: false, oom_kills: 0, error: None, at });
        for (state, health, text) in [
            (State::Created, Health::None, "Created"),
            (running.clone(), Health::None, "Up 9 seconds"),
            (running.clone(), Health::Starting, "Up 9 seconds (health: starting)"),
            (running, Health::Healthy, "Up 9 seconds (healthy)"),
            (exited, Health::Healthy, "Exited (137) 9 seconds ago"),
        ] {
            assert_eq!(status(&one(state, health), now), text);
        }
    }

    #[test]
    fn a_summary_has_the_command_line_and_the_name() {
        let summary = summary(&one(State::Created, Health::None), Timestamp::UNIX_EPOCH);
        assert_eq!(summary.command, "sh -c 'echo hi'");
        assert_eq!(summary.names, ["/web.1.n7k0mqpysnp0m1io9y8hs1f7l"]);
    }

    #[test]
    fn a_port_that_is_published_is_listed_once() {
        let port = |target_port, protocol| Port { published_port: 8080, target_port, protocol, ..Port::default() };
        let listed = |port: &Port| -> Vec<_> {
            let exposed = ["80/tcp", "x"].into_iter().map(|port| (port.to_owned(), Value::Null)).collect();
            ports(&exposed, std::slice::from_ref(port))
                .iter()
                .map(|port| (port.public_port, port.private_port, port.kind.clone()))
                .collect()
        };
        assert_eq!(listed(&port(80, Protocol::Tcp)), [(8080, 80, "tcp".to_owned())]);
        assert_eq!(listed(&port(80, Protocol::Udp)), [(0, 80, "tcp".to_owned()), (8080, 80, "udp".to_owned())]);
    }
}
