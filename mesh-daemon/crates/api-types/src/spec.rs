//! `ServiceSpec` and its nested types.

use super::{Labels, Ratio, wire};

wire! {
    ServiceSpec {
        name "Name": String,
        labels "Labels": Labels,
        task_template "TaskTemplate": TaskSpec,
        mode "Mode": ServiceMode,
        update_config "UpdateConfig"?: Option<UpdateConfig>,
        rollback_config "RollbackConfig"?: Option<UpdateConfig>,
        networks "Networks"?: Vec<NetworkAttachmentConfig>,
        endpoint_spec "EndpointSpec"?: Option<EndpointSpec>,
    }
    TaskSpec {
        container_spec "ContainerSpec"?: Option<ContainerSpec>,
        resources "Resources"?: Option<ResourceRequirements>,
        restart_policy "RestartPolicy"?: Option<RestartPolicy>,
        placement "Placement"?: Option<Placement>,
        networks "Networks"?: Vec<NetworkAttachmentConfig>,
        log_driver "LogDriver"?: Option<LogDriver>,
        force_update "ForceUpdate": u64,
        runtime "Runtime"?: String,
    }
    ContainerSpec {
        image "Image"?: String,
        labels "Labels"?: Labels,
        command "Command"?: Vec<String>,
        args "Args"?: Vec<String>,
        hostname "Hostname"?: String,
        env "Env"?: Vec<String>,
        dir "Dir"?: String,
        user "User"?: String,
        groups "Groups"?: Vec<String>,
        privileges "Privileges"?: Option<Privileges>,
        init "Init"?: Option<bool>,
        stop_signal "StopSignal"?: String,
        tty "TTY"?: bool,
        open_stdin "OpenStdin"?: bool,
        read_only "ReadOnly"?: bool,
        mounts "Mounts"?: Vec<Mount>,
        stop_grace_period "StopGracePeriod"?: Option<i64>,
        healthcheck "Healthcheck"?: Option<Healthcheck>,
        hosts "Hosts"?: Vec<String>,
        dns_config "DNSConfig"?: Option<DnsConfig>,
        secrets "Secrets"?: Vec<SecretReference>,
        configs "Configs"?: Vec<ConfigReference>,
        isolation "Isolation"?: String,
        sysctls "Sysctls"?: Labels,
        capability_add "CapabilityAdd"?: Vec<String>,
        capability_drop "CapabilityDrop"?: Vec<String>,
        ulimits "Ulimits"?: Vec<Ulimit>,
        oom_score_adj "OomScoreAdj"?: i64,
    }
    Privileges {
        credential_spec "CredentialSpec": Option<serde_json::Value>,
        selinux_context "SELinuxContext": Option<serde_json::Value>,
        seccomp "Seccomp"?: Option<serde_json::Value>,
        apparmor "AppArmor"?: Option<serde_json::Value>,
        no_new_privileges "NoNewPrivileges"?: bool,
    }
    Mount {
        kind "Type"?: String,
        source "Source"?: String,
        target "Target"?: String,
        read_only "ReadOnly"?: bool,
        consistency "Consistency"?: String,
        bind_options "BindOptions"?: Option<BindOptions>,
        volume_options "VolumeOptions"?: Option<VolumeOptions>,
        tmpfs_options "TmpfsOptions"?: Option<TmpfsOptions>,
    }
    BindOptions {
        propagation "Propagation"?: String,
        non_recursive "NonRecursive"?: bool,
        create_mountpoint "CreateMountpoint"?: bool,
        read_only_non_recursive "ReadOnlyNonRecursive"?: bool,
        read_only_force_recursive "ReadOnlyForceRecursive"?: bool,
    }
    VolumeOptions {
        no_copy "NoCopy"?: bool,
        labels "Labels"?: Labels,
        subpath "Subpath"?: String,
        driver_config "DriverConfig"?: Option<Driver>,
    }
    TmpfsOptions {
        size_bytes "SizeBytes"?: i64,
        mode "Mode"?: u32,
    }
    Driver {
        name "Name"?: String,
        options "Options"?: Labels,
    }
    LogDriver {
        name "Name"?: String,
        options "Options"?: Labels,
    }
    Healthcheck {
        test "Test"?: Vec<String>,
        interval "Interval"?: i64,
        timeout "Timeout"?: i64,
        start_period "StartPeriod"?: i64,
        start_interval "StartInterval"?: i64,
        retries "Retries"?: i64,
    }
    DnsConfig {
        nameservers "Nameservers"?: Vec<String>,
        search "Search"?: Vec<String>,
        options "Options"?: Vec<String>,
    }
    FileTarget {
        name "Name": String,
        uid "UID": String,
        gid "GID": String,
        mode "Mode": u32,
    }
    SecretReference {
        file "File": Option<FileTarget>,
        secret_id "SecretID": String,
        secret_name "SecretName": String,
    }
    ConfigReference {
        file "File"?: Option<FileTarget>,
        runtime "Runtime"?: Option<serde_json::Value>,
        config_id "ConfigID": String,
        config_name "ConfigName": String,
    }
    Ulimit {
        name "Name": String,
        hard "Hard": i64,
        soft "Soft": i64,
    }
    ResourceRequirements {
        limits "Limits"?: Option<Resources>,
        reservations "Reservations"?: Option<Resources>,
    }
    Resources {
        nano_cpus "NanoCPUs"?: i64,
        memory_bytes "MemoryBytes"?: i64,
        pids "Pids"?: i64,
        generic_resources "GenericResources"?: Vec<GenericResource>,
    }
    GenericResource {
        named "NamedResourceSpec"?: Option<NamedResource>,
        discrete "DiscreteResourceSpec"?: Option<DiscreteResource>,
    }
    NamedResource {
        kind "Kind": String,
        value "Value": String,
    }
    DiscreteResource {
        kind "Kind": String,
        value "Value": i64,
    }
    RestartPolicy {
        condition "Condition"?: String,
        delay "Delay"?: Option<i64>,
        max_attempts "MaxAttempts"?: Option<u64>,
        window "Window"?: Option<i64>,
    }
    Placement {
        constraints "Constraints"?: Vec<String>,
        preferences "Preferences"?: Vec<PlacementPreference>,
        max_replicas "MaxReplicas"?: u64,
        platforms "Platforms"?: Vec<Platform>,
    }
    PlacementPreference {
        spread "Spread": Option<SpreadOver>,
    }
    SpreadOver {
        descriptor "SpreadDescriptor": String,
    }
    Platform {
        architecture "Architecture"?: String,
        os "OS"?: String,
    }
    NetworkAttachmentConfig {
        target "Target"?: String,
        aliases "Aliases"?: Vec<String>,
        driver_opts "DriverOpts"?: Labels,
    }
    ServiceMode {
        replicated "Replicated"?: Option<Replicated>,
        global "Global"?: Option<GlobalMode>,
        replicated_job "ReplicatedJob"?: Option<ReplicatedJob>,
        global_job "GlobalJob"?: Option<GlobalMode>,
    }
    Replicated {
        replicas "Replicas"?: Option<u64>,
    }
    ReplicatedJob {
        max_concurrent "MaxConcurrent"?: Option<u64>,
        total_completions "TotalCompletions"?: Option<u64>,
    }
    GlobalMode {
    }
    UpdateConfig {
        parallelism "Parallelism": u64,
        delay "Delay"?: i64,
        failure_action "FailureAction"?: String,
        monitor "Monitor"?: i64,
        max_failure_ratio "MaxFailureRatio": Ratio,
        order "Order": String,
    }
    EndpointSpec {
        mode "Mode"?: String,
        ports "Ports"?: Vec<PortConfig>,
    }
    PortConfig {
        name "Name"?: String,
        protocol "Protocol"?: String,
        target_port "TargetPort"?: u32,
        published_port "PublishedPort"?: u32,
        publish_mode "PublishMode"?: String,
    }
}

impl ServiceSpec {
    /// As [`mesh_model::service::ServiceSpec::is_periodic`], for clients.
    #[must_use]
    pub fn is_periodic(&self) -> bool {
        let Some(restart) = &self.task_template.restart_policy else { return false };
        let delay = restart.delay.and_then(|nanos| nanos.try_into().ok()).map(std::time::Duration::from_nanos);
        matches!(restart.condition.as_str(), "" | "any")
            && delay >= Some(mesh_model::service::PERIODIC_DELAY)
            && self.endpoint_spec.as_ref().is_none_or(|it| it.ports.is_empty())
            && self.mode.replicated_job.is_none()
            && self.mode.global_job.is_none()
    }

    /// Takes the mounts and ulimits of the deployed spec if only their order differs. The docker CLI sorts both in every update, which
    /// would replace the tasks.
    pub fn keep_order_of(&mut self, deployed: &Self) {
        fn keep<T: Clone + PartialEq>(new: &mut Vec<T>, old: &Vec<T>, key: fn(&T) -> &str) {
            let [one, other] = [&*new, old].map(|items| {
                let mut sorted = Vec::from_iter(items);
                sorted.sort_by_key(|it| key(it));
                sorted
            });
            if one == other {
                new.clone_from(old);
            }
        }
        if let (Some(new), Some(old)) = (&mut self.task_template.container_spec, &deployed.task_template.container_spec)
        {
            keep(&mut new.mounts, &old.mounts, |mount| &mount.target);
            keep(&mut new.ulimits, &old.ulimits, |ulimit| &ulimit.name);
        }
    }
}

impl Mount {
    /// Its type. Swarm takes a mount without one for a bind mount; existing services have volumes without one.
    #[must_use]
    pub fn effective_kind(&self) -> &str {
        match self.kind.as_str() {
            "" if self.source.starts_with('/') => "bind",
            "" => "volume",
            kind => kind,
        }
    }
}

impl ServiceSpec {
    /// Fills in the defaults that a manager stores.
    pub fn with_defaults(mut self) -> Self {
        let default = |text: &mut String, word: &str| {
            if text.is_empty() {
                word.clone_into(text);
            }
        };
        if let Some(container) = &mut self.task_template.container_spec {
            default(&mut container.isolation, "default");
        }
        let mode = &mut self.mode;
        let is_set = mode.global.is_some() || mode.replicated_job.is_some() || mode.global_job.is_some();
        if !is_set {
            mode.replicated.get_or_insert_with(Replicated::default).replicas.get_or_insert(1);
        }
        if let Some(job) = &mut mode.replicated_job {
            let concurrent = *job.max_concurrent.get_or_insert(1);
            job.total_completions.get_or_insert(concurrent);
        }
        // Traefik ignores the networks of a service without an explicit endpoint mode.
        if let Some(endpoint) = &mut self.endpoint_spec {
            default(&mut endpoint.mode, "vip");
            for port in &mut endpoint.ports {
                default(&mut port.protocol, "tcp");
                default(&mut port.publish_mode, "ingress");
                // The docker CLI passes on the spelling of a Compose file.
                port.protocol.make_ascii_lowercase();
                port.publish_mode.make_ascii_lowercase();
            }
        }
        // The model stores the default runtime as empty; responses for a service restore it.
        if self.task_template.runtime == "container" {
            self.task_template.runtime.clear();
        }
        self
    }
}

#[test]
fn a_port_may_be_spelt_in_capitals() {
    let sent = serde_json::json!({"EndpointSpec": {"Ports": [{"Protocol": "UDP", "PublishMode": "Host"}]}});
    let spec = serde_json::from_value::<ServiceSpec>(sent).unwrap().with_defaults();
    let port = spec.endpoint_spec.unwrap().ports.remove(0);
    assert_eq!([port.protocol, port.publish_mode], ["udp", "host"]);
}

#[test]
fn only_the_same_mounts_keep_their_deployed_order() {
    let spec = |mounts: &[&str]| {
        let mounts = mounts.iter().map(|it| serde_json::json!({"Target": it.to_lowercase(), "Source": it}));
        let sent = serde_json::json!({"TaskTemplate": {"ContainerSpec": {"Mounts": Vec::from_iter(mounts)}}});
        serde_json::from_value::<ServiceSpec>(sent).unwrap()
    };
    let deployed = ["/b", "/a"];
    for (sent, kept) in [(&["/a", "/b"][..], &deployed[..]), (&["/A", "/b"], &["/A", "/b"]), (&["/a"], &["/a"])] {
        let mut sent = spec(sent);
        sent.keep_order_of(&spec(&deployed));
        assert_eq!(sent, spec(kept));
    }
}
