//! The schema: Compose file format 3.13 and the Compose Specification, and how each key is treated.

/// The type that the schema allows for a node.
pub(super) enum Shape {
    Any,
    Text,
    Bool,
    Integer,
    Number,
    /// A duration such as `1m30s`.
    Duration,
    /// Bytes, such as `64m`.
    Size,
    /// File permissions: a number, or a string of octal digits.
    Mode,
    /// A scalar or null.
    Plain,
    /// One of these strings.
    Word(&'static [&'static str]),
    List(&'static Shape),
    /// A mapping whose keys are object names.
    Named(&'static Shape),
    /// A mapping with arbitrary keys.
    Free(&'static Shape),
    /// A mapping with only these keys and `x-` extensions.
    Fields(&'static [(&'static str, Shape)]),
    Null,
    /// The first alternative that matches.
    Either(&'static [Shape]),
    /// A key without effect on a swarm: any value, and a warning.
    Ignored,
    /// A key that `docker stack` drops, whatever its value. [`super::keys`] decides what becomes of it.
    Judged,
    /// A key that is unsafe to ignore, with advice.
    Refused(&'static str),
}

use Shape::{
    Any, Bool, Duration, Either, Fields, Free, Ignored, Integer, Judged, List, Mode, Named, Null, Number, Plain,
    Refused, Size, Text, Word,
};

const TEXTS: Shape = List(&Text);
const TEXT_OR_TEXTS: Shape = Either(&[Text, List(&Text)]);
const PAIRS: Shape = Either(&[Free(&Plain), List(&Text)]);
const OPTIONS: Shape = Free(&Plain);
const USE_GENERIC: Shape = Refused("reserve devices using deploy.resources.reservations.generic_resources");
const USE_SERVICE: Shape = Refused("run it as a service with an image");
const USE_ENTRYPOINT: Shape = Refused("run the command from the entrypoint");

/// The whole file.
pub(super) const FILE: Shape = Fields(&[
    ("version", Text),
    ("name", Text),
    ("include", List(&Either(&[Text, INCLUDE]))),
    ("models", USE_SERVICE),
    ("services", Named(&SERVICE)),
    ("networks", Named(&NETWORK)),
    ("volumes", Named(&VOLUME)),
    ("secrets", Named(&FILE_OBJECT)),
    ("configs", Named(&FILE_OBJECT)),
]);

const INCLUDE: Shape = Fields(&[("env_file", TEXT_OR_TEXTS), ("path", TEXT_OR_TEXTS), ("project_directory", Text)]);

/// The keys of a service that count only when its image is built.
pub(super) const BUILD_KEYS: &[(&str, Shape)] = &[("build", Either(&[Text, BUILD]))];

const ULIMITS: Shape = Free(&Either(&[Integer, Fields(&[("hard", Integer), ("soft", Integer)])]));

const USE_PUSH: Shape = Refused("build the image yourself, and send it with `meshctl image push`");
const BUILD: Shape = Fields(&[
    ("additional_contexts", PAIRS),
    ("args", PAIRS),
    ("cache_from", TEXTS),
    ("cache_to", TEXTS),
    ("context", Text),
    ("dockerfile", Text),
    ("dockerfile_inline", Text),
    ("entitlements", USE_PUSH),
    ("extra_hosts", Either(&[Free(&Either(&[Plain, TEXTS])), TEXTS])),
    ("isolation", Any),
    ("labels", PAIRS),
    ("network", Text),
    ("no_cache", Bool),
    ("platforms", TEXTS),
    ("privileged", USE_PUSH),
    ("provenance", Ignored),
    ("pull", Bool),
    ("sbom", Ignored),
    ("secrets", List(&FILE_USE)),
    ("shm_size", Text),
    ("ssh", PAIRS),
    ("tags", Ignored),
    ("target", Text),
    ("ulimits", ULIMITS),
]);

const SERVICE: Shape = Fields(&[
    ("annotations", Any),
    ("attach", Any),
    ("blkio_config", Judged),
    ("build", Ignored),
    ("cap_add", TEXTS),
    ("cap_drop", TEXTS),
    ("cgroup", Judged),
    ("cgroup_parent", Judged),
    ("cgroupns_mode", Judged),
    ("command", TEXT_OR_TEXTS),
    ("configs", List(&FILE_USE)),
    ("container_name", Text),
    ("cpu_count", Any),
    ("cpu_percent", Any),
    ("cpu_period", Any),
    ("cpu_quota", Integer),
    ("cpu_rt_period", Judged),
    ("cpu_rt_runtime", Judged),
    ("cpu_shares", Integer),
    ("cpus", Text),
    ("cpuset", Text),
    ("credential_spec", Fields(&[("config", Text), ("file", Text), ("registry", Text)])),
    ("depends_on", Either(&[TEXTS, Named(&Either(&[DEPENDENCY, Null]))])),
    ("deploy", DEPLOY),
    ("develop", Any),
    ("device_cgroup_rules", Judged),
    ("devices", Judged),
    ("dns", TEXT_OR_TEXTS),
    ("dns_opt", TEXTS),
    ("dns_search", TEXT_OR_TEXTS),
    ("domainname", Judged),
    ("entrypoint", TEXT_OR_TEXTS),
    ("env_file", Either(&[Text, List(&Either(&[Text, ENV_FILE]))])),
    ("environment", PAIRS),
    ("expose", TEXTS),
    ("extends", Either(&[Text, Fields(&[("file", Text), ("service", Text)])])),
    ("external_links", Judged),
    ("extra_hosts", Either(&[Free(&Either(&[Plain, TEXTS])), TEXTS])),
    ("gpus", USE_GENERIC),
    ("group_add", TEXTS),
    ("healthcheck", HEALTHCHECK),
    ("hostname", Text),
    ("image", Text),
    ("init", Bool),
    ("ipc", Judged),
    ("isolation", Text),
    ("label_file", TEXT_OR_TEXTS),
    ("labels", PAIRS),
    ("links", Judged),
    ("logging", Fields(&[("driver", Text), ("options", OPTIONS)])),
    ("mac_address", Judged),
    ("mem_limit", Text),
    ("mem_reservation", Text),
    ("mem_swappiness", Judged),
    ("memswap_limit", Either(&[Integer, Size])),
    ("models", USE_SERVICE),
    ("network_mode", Judged),
    ("networks", Either(&[List(&Text), Named(&Either(&[NETWORK_USE, Null]))])),
    ("oom_kill_disable", Judged),
    ("oom_score_adj", Integer),
    ("pid", Judged),
    ("pids_limit", Integer),
    ("platform", Judged),
    ("ports", List(&Either(&[Text, PORT]))),
    ("post_start", USE_ENTRYPOINT),
    ("pre_start", Refused("make it a service, and depend on it with condition service_completed_successfully")),
    ("pre_stop", USE_ENTRYPOINT),
    ("privileged", Judged),
    ("profiles", TEXTS),
    ("provider", USE_SERVICE),
    ("pull_policy", Judged),
    ("pull_refresh_after", Ignored),
    ("read_only", Bool),
    ("restart", Text),
    ("runtime", Judged),
    ("scale", Integer),
    ("secrets", List(&FILE_USE)),
    ("security_opt", Judged),
    ("shm_size", Size),
    ("stdin_open", Bool),
    ("stop_grace_period", Duration),
    ("stop_signal", Text),
    ("storage_opt", Judged),
    ("sysctls", PAIRS),
    ("tmpfs", TEXT_OR_TEXTS),
    ("tty", Bool),
    ("ulimits", ULIMITS),
    ("use_api_socket", Bool),
    ("user", Text),
    ("userns_mode", Judged),
    ("uts", Judged),
    ("volume_driver", Refused("define a volume using the top-level `volumes` option and specify the driver there")),
    ("volumes", List(&Either(&[Text, VOLUME_USE]))),
    ("volumes_from", TEXTS),
    ("working_dir", Text),
]);

const DEPENDENCY: Shape = Fields(&[
    ("condition", Word(&["service_started", "service_healthy", "service_completed_successfully"])),
    ("required", Bool),
    ("restart", Ignored),
]);

const ENV_FILE: Shape = Fields(&[("format", Word(&["raw"])), ("path", Text), ("required", Bool)]);

const PORT: Shape = Fields(&[
    ("app_protocol", Any),
    ("host_ip", Text),
    ("mode", Text),
    ("name", Text),
    ("protocol", Text),
    ("published", Either(&[Integer, Text])),
    ("target", Integer),
]);

const FILE_USE: Shape =
    Either(&[Text, Fields(&[("gid", Text), ("mode", Mode), ("source", Text), ("target", Text), ("uid", Text)])]);

const NETWORK_USE: Shape = Fields(&[
    ("aliases", TEXTS),
    ("driver_opts", OPTIONS),
    ("ipv4_address", Text),
    ("ipv6_address", Text),
    ("gw_priority", Ignored),
    ("interface_name", Ignored),
    ("link_local_ips", Ignored),
    ("mac_address", Ignored),
    ("priority", Ignored),
]);

const VOLUME_USE: Shape = Fields(&[
    (
        "bind",
        Fields(&[
            ("create_host_path", Bool),
            ("propagation", Text),
            ("recursive", Word(&["enabled", "disabled", "writable", "readonly"])),
            ("selinux", Judged),
        ]),
    ),
    ("cluster", Fields(&[])),
    ("consistency", Text),
    ("read_only", Bool),
    ("source", Text),
    ("target", Text),
    ("tmpfs", Fields(&[("mode", Mode), ("size", Size)])),
    ("type", Word(&["volume", "bind", "tmpfs", "npipe", "cluster"])),
    ("volume", Fields(&[("labels", PAIRS), ("nocopy", Bool), ("subpath", Text)])),
]);

const HEALTHCHECK: Shape = Fields(&[
    ("disable", Bool),
    ("interval", Duration),
    ("retries", Integer),
    ("start_interval", Duration),
    ("start_period", Duration),
    ("test", TEXT_OR_TEXTS),
    ("timeout", Duration),
]);

const DEPLOY: Shape = Fields(&[
    ("endpoint_mode", Text),
    ("labels", PAIRS),
    ("mode", Word(&["replicated", "global", "replicated-job", "global-job"])),
    (
        "placement",
        Fields(&[
            ("constraints", TEXTS),
            ("max_replicas_per_node", Integer),
            ("preferences", List(&Fields(&[("spread", Text)]))),
        ]),
    ),
    ("replicas", Integer),
    (
        "resources",
        Fields(&[
            ("limits", Fields(&[("cpus", Text), ("memory", Text), ("pids", Integer)])),
            (
                "reservations",
                Fields(&[
                    ("cpus", Text),
                    ("devices", USE_GENERIC),
                    ("generic_resources", List(&GENERIC)),
                    ("memory", Text),
                ]),
            ),
        ]),
    ),
    (
        "restart_policy",
        Fields(&[
            ("condition", Word(&["none", "on-failure", "any"])),
            ("delay", Duration),
            ("max_attempts", Integer),
            ("window", Duration),
        ]),
    ),
    ("rollback_config", UPDATE),
    ("update_config", UPDATE),
]);

const GENERIC: Shape = Fields(&[("discrete_resource_spec", Fields(&[("kind", Text), ("value", Integer)]))]);

const UPDATE: Shape = Fields(&[
    ("delay", Duration),
    ("failure_action", Word(&["pause", "continue", "rollback"])),
    ("max_failure_ratio", Number),
    ("monitor", Duration),
    ("order", Word(&["start-first", "stop-first"])),
    ("parallelism", Integer),
]);

const EXTERNAL: Shape = Either(&[Bool, Fields(&[("name", Text)])]);

const NETWORK: Shape = Either(&[
    Null,
    Fields(&[
        ("attachable", Bool),
        ("driver", Text),
        ("driver_opts", OPTIONS),
        ("enable_ipv4", Bool),
        ("enable_ipv6", Bool),
        ("external", EXTERNAL),
        ("internal", Bool),
        ("ipam", Fields(&[("config", List(&SUBNET)), ("driver", Text), ("options", OPTIONS)])),
        ("labels", PAIRS),
        ("name", Text),
    ]),
]);

const SUBNET: Shape = Fields(&[("aux_addresses", OPTIONS), ("gateway", Text), ("ip_range", Text), ("subnet", Text)]);

const VOLUME: Shape = Either(&[
    Null,
    Fields(&[
        ("driver", Text),
        ("driver_opts", OPTIONS),
        ("external", EXTERNAL),
        ("labels", PAIRS),
        ("name", Text),
        ("spec", Any),
    ]),
]);

const FILE_OBJECT: Shape = Fields(&[
    ("content", Text),
    ("driver", Text),
    ("driver_opts", OPTIONS),
    ("environment", Text),
    ("external", EXTERNAL),
    ("file", Text),
    ("labels", PAIRS),
    ("name", Text),
    ("template_driver", Text),
]);
