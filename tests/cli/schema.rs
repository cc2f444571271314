//! Checks responses against bollard's types, which are stricter than docker's. A field of the wrong type fails; an
//! unknown field is lost in the round trip and reported.

use std::path::Path;

use bollard::models::{
    Config, ContainerInspectResponse, ContainerStatsResponse, ContainerSummary, ContainerTopResponse,
    DistributionInspect, ErrorResponse, EventMessage, ExecInspectResponse, ImageInspect, ImageSummary,
    NetworkCreateResponse, NetworkInspect, Node, Secret, Service, ServiceCreateResponse, ServiceUpdateResponse, Swarm,
    SystemInfo, SystemVersion, Task, UnlockKeyResponse, VolumeListResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::api::{Manager, ask};

/// Members that Docker answers with, and its own schema, of which bollard's types are made, has not, or no more.
const UNKNOWN: &[&str] = &[
    ".BridgeNfIptables",
    ".BridgeNfIp6tables",
    "Commit.Expected",
    ".Parent",
    ".NetworkSettings.IPAddress",
    ".NetworkSettings.IPPrefixLen",
    ".NetworkSettings.GlobalIPv6Address",
    ".NetworkSettings.Gateway",
    ".NetworkSettings.MacAddress",
    ".PreviousSpec",
    ".NetworksAttachments",
    // It says HealthCheck.
    ".ContainerSpec.Healthcheck",
];

/// What does not fit.
#[derive(Default)]
pub(crate) struct Misfits(Vec<String>);

impl Misfits {
    /// Reads an answer as a `T`.
    pub(crate) fn read<T: DeserializeOwned + Serialize>(&mut self, what: &str, answer: &Value) {
        match serde_json::from_value::<T>(answer.clone()) {
            Err(error) => self.0.push(format!("{what}: {error}")),
            Ok(read) => self.compare(what, answer, &json!(read)),
        }
    }

    /// Asks for a list or an object and reads it.
    pub(crate) fn get<T: DeserializeOwned + Serialize>(&mut self, socket: &Path, path: &str) -> Value {
        let answer = ask(socket, "GET", path, "").json();
        self.read::<T>(path, &answer);
        answer
    }

    /// What is not empty in an answer must be in what was read of it.
    fn compare(&mut self, at: &str, answer: &Value, read: &Value) {
        match (answer, read) {
            (Value::Object(members), _) => {
                for (name, value) in members {
                    let at = format!("{at}.{name}");
                    let is_empty = value.is_null() || *value == json!({}) || *value == json!([]);
                    match read.get(name) {
                        Some(read) => self.compare(&at, value, read),
                        None if is_empty || UNKNOWN.iter().any(|known| at.ends_with(known)) => {}
                        None => self.0.push(format!("{at} is a member that nobody knows")),
                    }
                }
            }
            (Value::Array(list), Value::Array(read)) => {
                list.iter().zip(read).for_each(|(value, read)| self.compare(at, value, read));
            }
            _ => {}
        }
    }

    #[track_caller]
    pub(crate) fn assert_none(mut self) {
        self.0.sort();
        self.0.dedup();
        assert!(self.0.is_empty(), "{}", self.0.join("\n"));
    }
}

/// A service that says all it can.
fn service(network: &str, secret: &str, config: &str) -> Value {
    let file = |name: &str| json!({"Name": name, "UID": "0", "GID": "0", "Mode": 292});
    json!({
        "Name": "web", "Labels": {"a": "b"}, "Mode": {"Replicated": {"Replicas": 2}},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "web:1", "Labels": {"a": "b"}, "Command": ["sh"], "Args": ["x"], "Hostname": "h", "Env": ["A=1"],
                "Dir": "/d", "User": "7", "Groups": ["7"], "TTY": true, "OpenStdin": true, "ReadOnly": true,
                "Privileges": {"NoNewPrivileges": true, "Seccomp": {"Mode": "unconfined"}, "AppArmor": {"Mode": "disabled"}},
                "Mounts": [
                    {"Type": "volume", "Source": "v", "Target": "/v", "VolumeOptions": {"NoCopy": true, "Labels": {"a": "b"}}},
                    {"Type": "bind", "Source": "/tmp", "Target": "/b", "BindOptions": {"Propagation": "rslave"}},
                    {"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 1_048_576, "Mode": 448}},
                ],
                "StopSignal": "SIGINT", "StopGracePeriod": 5_000_000_000_u64, "Init": true, "Sysctls": {"net.core.somaxconn": "7"},
                "Healthcheck": {"Test": ["CMD", "true"], "Interval": 2_000_000_000_u64, "Retries": 2},
                "Hosts": ["10.0.0.1 a"], "DNSConfig": {"Nameservers": ["10.0.0.1"], "Search": ["a.b"], "Options": ["ndots:1"]},
                "Secrets": [{"SecretID": secret, "SecretName": "pw", "File": file("pw")}],
                "Configs": [{"ConfigID": config, "ConfigName": "cfg", "File": file("cfg")}],
                "CapabilityAdd": ["CAP_NET_ADMIN"], "Ulimits": [{"Name": "nofile", "Soft": 7, "Hard": 7}],
            },
            "Resources": {
                "Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 67_108_864, "Pids": 7},
                "Reservations": {"NanoCPUs": 1_000_000, "GenericResources": []},
            },
            "RestartPolicy": {"Condition": "any", "Delay": 1, "MaxAttempts": 3, "Window": 1},
            "Placement": {"Constraints": ["node.role==manager"], "MaxReplicas": 2,
                "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.a"}}]},
            "Networks": [{"Target": network, "Aliases": ["w"]}],
            "LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}},
        },
        "UpdateConfig": {"Parallelism": 1, "Delay": 1, "FailureAction": "pause", "Monitor": 1, "MaxFailureRatio": 0.1, "Order": "start-first"},
        "RollbackConfig": {"Parallelism": 1, "FailureAction": "pause", "Order": "stop-first"},
        "EndpointSpec": {"Mode": "vip", "Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"}]},
    })
}

#[test]
fn bollard_reads_every_answer_about_a_swarm_and_loses_nothing() {
    let manager = Manager::new();
    let socket = manager.served.socket.clone();
    let mut misfits = Misfits::default();
    let made = |path: &str, body: &Value| {
        let answer = manager.post(path, body);
        assert!(answer.status < 300, "{path}: {}", answer.body);
        answer.json()
    };
    let network = made("/networks/create", &json!({"Name": "net", "Driver": "overlay", "Labels": {"a": "b"}}));
    let secret = made("/secrets/create", &json!({"Name": "pw", "Data": "eA==", "Labels": {"a": "b"}}));
    let config = made("/configs/create", &json!({"Name": "cfg", "Data": "eA=="}));
    let id = |of: &Value| of["ID"].as_str().or(of["Id"].as_str()).unwrap().to_owned();
    let spec = service(&id(&network), &id(&secret), &id(&config));
    let service = made("/services/create", &spec);
    misfits.read::<NetworkCreateResponse>("made network", &network);
    misfits.read::<ServiceCreateResponse>("made service", &service);
    let service = id(&service);
    // The swarm changes it too, and then it is read again.
    let update = || {
        let version = manager.get(&format!("/services/{service}")).json()["Version"]["Index"].clone();
        manager.post(&format!("/services/{service}/update?version={version}"), &spec)
    };
    let updated = std::iter::repeat_with(update).take(50).find(|answer| answer.status == 200).unwrap();
    misfits.read::<ServiceUpdateResponse>("changed service", &updated.json());

    misfits.get::<SystemInfo>(&socket, "/info");
    misfits.get::<SystemVersion>(&socket, "/version");
    misfits.get::<Swarm>(&socket, "/swarm");
    misfits.get::<UnlockKeyResponse>(&socket, "/swarm/unlockkey");
    misfits.get::<Vec<Node>>(&socket, "/nodes");
    misfits.get::<Vec<Service>>(&socket, "/services?status=true");
    misfits.get::<Service>(&socket, "/services/web?insertDefaults=true");
    misfits.get::<Vec<Task>>(&socket, "/tasks");
    misfits.get::<Vec<NetworkInspect>>(&socket, "/networks");
    misfits.get::<NetworkInspect>(&socket, "/networks/net?verbose=true");
    misfits.get::<Vec<Secret>>(&socket, "/secrets");
    misfits.get::<Vec<Config>>(&socket, "/configs");
    misfits.get::<ErrorResponse>(&socket, "/services/nosuch");
    manager.served.cluster.images.lock().unwrap().push(("web:1".to_owned(), format!("sha256:{}", "0".repeat(64))));
    misfits.get::<DistributionInspect>(&socket, "/distribution/web:1/json");
    let until = jiff::Timestamp::now().as_second() + 1;
    let events = manager.get(&format!("/events?since=1&until={until}")).body;
    let events: Vec<_> = events.lines().filter(|line| line.starts_with('{')).collect();
    assert!(events.len() >= 4, "{events:?}");
    events.iter().for_each(|event| misfits.read::<EventMessage>("an event", &serde_json::from_str(event).unwrap()));
    misfits.assert_none();
}

/// The same of a container that runs on a real node, and its image.
#[track_caller]
pub(crate) fn check_container(socket: &Path, id: &str, image: &str) {
    let mut misfits = Misfits::default();
    misfits.get::<Vec<ContainerSummary>>(socket, "/containers/json?all=1");
    misfits.get::<ContainerInspectResponse>(socket, &format!("/containers/{id}/json"));
    misfits.get::<ContainerTopResponse>(socket, &format!("/containers/{id}/top"));
    misfits.get::<ContainerStatsResponse>(socket, &format!("/containers/{id}/stats?stream=false"));
    misfits.get::<Vec<ImageSummary>>(socket, "/images/json");
    misfits.get::<ImageInspect>(socket, &format!("/images/{image}/json"));
    misfits.get::<VolumeListResponse>(socket, "/volumes");
    misfits.get::<SystemInfo>(socket, "/info");
    let exec = ask(socket, "POST", &format!("/containers/{id}/exec"), r#"{"Cmd": ["true"]}"#).json();
    misfits.get::<ExecInspectResponse>(socket, &format!("/exec/{}/json", exec["Id"].as_str().unwrap()));
    misfits.assert_none();
}
