//! Container, exec and stats types, limited to the fields that swarm commands use.

use super::{Healthcheck, Labels, Mount, Ulimit, wire};

wire! {
    ContainerSummary {
        id "Id": String,
        names "Names": Vec<String>,
        image "Image": String,
        image_id "ImageID": String,
        command "Command": String,
        created "Created": i64,
        ports "Ports": Vec<ContainerPort>,
        size_rw "SizeRw"?: i64,
        size_root_fs "SizeRootFs"?: i64,
        labels "Labels": Labels,
        state "State": String,
        status "Status": String,
        host_config "HostConfig": SummaryHostConfig,
        network_settings "NetworkSettings": SummaryNetworks,
        mounts "Mounts": Vec<MountPoint>,
    }
    SummaryHostConfig {
        network_mode "NetworkMode"?: String,
    }
    SummaryNetworks {
        networks "Networks": std::collections::BTreeMap<String, ContainerNetwork>,
    }
    ContainerPort {
        ip "IP"?: String,
        private_port "PrivatePort": u16,
        public_port "PublicPort"?: u16,
        kind "Type": String,
    }
    ContainerCreateRequest {
        hostname "Hostname": String,
        user "User": String,
        tty "Tty": bool,
        open_stdin "OpenStdin": bool,
        stdin_once "StdinOnce": bool,
        env "Env": Vec<String>,
        cmd "Cmd": Vec<String>,
        healthcheck "Healthcheck"?: Option<Healthcheck>,
        image "Image": String,
        volumes "Volumes": serde_json::Map<String, serde_json::Value>,
        working_dir "WorkingDir": String,
        entrypoint "Entrypoint": Vec<String>,
        labels "Labels": Labels,
        stop_signal "StopSignal"?: String,
        stop_timeout "StopTimeout"?: Option<i64>,
        host_config "HostConfig"?: HostConfig,
        networking_config "NetworkingConfig"?: NetworkingConfig,
    }
    HostConfig {
        binds "Binds": Vec<String>,
        log_config "LogConfig": LogConfig,
        network_mode "NetworkMode": String,
        port_bindings "PortBindings": std::collections::BTreeMap<String, Vec<PortBinding>>,
        restart_policy "RestartPolicy": HostRestartPolicy,
        auto_remove "AutoRemove": bool,
        cap_add "CapAdd": Vec<String>,
        cap_drop "CapDrop": Vec<String>,
        dns "Dns": Vec<String>,
        dns_options "DnsOptions": Vec<String>,
        dns_search "DnsSearch": Vec<String>,
        extra_hosts "ExtraHosts": Vec<String>,
        group_add "GroupAdd": Vec<String>,
        oom_score_adj "OomScoreAdj": i64,
        readonly_rootfs "ReadonlyRootfs": bool,
        security_opt "SecurityOpt": Vec<String>,
        tmpfs "Tmpfs"?: Labels,
        sysctls "Sysctls"?: Labels,
        ulimits "Ulimits": Vec<Ulimit>,
        init "Init"?: Option<bool>,
        nano_cpus "NanoCpus": i64,
        memory "Memory": i64,
        memory_reservation "MemoryReservation": i64,
        memory_swap "MemorySwap": i64,
        memory_swappiness "MemorySwappiness": Option<i64>,
        pids_limit "PidsLimit": Option<i64>,
        shm_size "ShmSize"?: i64,
        mounts "Mounts"?: Vec<Mount>,
    }
    HostRestartPolicy {
        name "Name": String,
        maximum_retry_count "MaximumRetryCount": i64,
    }
    PortBinding {
        host_ip "HostIp": String,
        host_port "HostPort": String,
    }
    NetworkingConfig {
        endpoints_config "EndpointsConfig": std::collections::BTreeMap<String, Option<EndpointConfig>>,
    }
    EndpointConfig {
        ipam_config "IPAMConfig": Option<EndpointIpam>,
        aliases "Aliases": Vec<String>,
    }
    NetworkConnectRequest {
        container "Container": String,
        endpoint_config "EndpointConfig": Option<EndpointConfig>,
    }
    ContainerUpdateRequest {
        restart_policy "RestartPolicy": HostRestartPolicy,
    }
    EndpointIpam {
        ipv4_address "IPv4Address"?: String,
        ipv6_address "IPv6Address"?: String,
    }
    ContainerCreated {
        id "Id": String,
        warnings "Warnings": Vec<String>,
    }
    ExecCreateRequest {
        user "User": String,
        privileged "Privileged": bool,
        tty "Tty": bool,
        attach_stdin "AttachStdin": bool,
        attach_stderr "AttachStderr": bool,
        attach_stdout "AttachStdout": bool,
        detach "Detach"?: bool,
        detach_keys "DetachKeys": String,
        env "Env": Option<Vec<String>>,
        working_dir "WorkingDir": String,
        cmd "Cmd": Vec<String>,
        console_size "ConsoleSize"?: Option<[u16; 2]>,
    }
    ExecStartRequest {
        detach "Detach": bool,
        tty "Tty": bool,
        console_size "ConsoleSize"?: Option<[u16; 2]>,
    }
    ContainerDetails {
        id "Id": String,
        created "Created": String,
        path "Path": String,
        args "Args": Vec<String>,
        state "State": ContainerState,
        image "Image": String,
        name "Name": String,
        restart_count "RestartCount": u64,
        driver "Driver": String,
        platform "Platform": String,
        exec_ids "ExecIDs": Option<Vec<String>>,
        resolv_conf_path "ResolvConfPath": String,
        hostname_path "HostnamePath": String,
        hosts_path "HostsPath": String,
        log_path "LogPath": String,
        mount_label "MountLabel": String,
        process_label "ProcessLabel": String,
        app_armor_profile "AppArmorProfile": String,
        graph_driver "GraphDriver": ContainerStorage,
        size_rw "SizeRw"?: Option<i64>,
        size_root_fs "SizeRootFs"?: Option<i64>,
        host_config "HostConfig": HostConfig,
        mounts "Mounts": Vec<MountPoint>,
        config "Config": ContainerConfig,
        network_settings "NetworkSettings": DetailsNetworks,
    }
    ContainerState {
        status "Status": String,
        running "Running": bool,
        paused "Paused": bool,
        restarting "Restarting": bool,
        oom_killed "OOMKilled": bool,
        dead "Dead": bool,
        pid "Pid": u32,
        exit_code "ExitCode": i32,
        error "Error": String,
        started_at "StartedAt": String,
        finished_at "FinishedAt": String,
        health "Health"?: Option<ContainerHealth>,
    }
    ContainerHealth {
        status "Status": String,
        failing_streak "FailingStreak": u64,
        log "Log": Vec<HealthProbe>,
    }
    HealthProbe {
        start "Start": String,
        end "End": String,
        exit_code "ExitCode": i32,
        output "Output": String,
    }
    ContainerStorage {
        name "Name": String,
        data "Data": Labels,
    }
    MountPoint {
        kind "Type": String,
        name "Name"?: String,
        source "Source": String,
        destination "Destination": String,
        driver "Driver"?: String,
        mode "Mode": String,
        rw "RW": bool,
        propagation "Propagation": String,
    }
    LogConfig {
        kind "Type": String,
        config "Config": Labels,
    }
    ContainerConfig {
        hostname "Hostname": String,
        user "User": String,
        exposed_ports "ExposedPorts"?: serde_json::Map<String, serde_json::Value>,
        tty "Tty": bool,
        open_stdin "OpenStdin": bool,
        env "Env": Vec<String>,
        domainname "Domainname": String,
        attach_stdin "AttachStdin": bool,
        attach_stdout "AttachStdout": bool,
        attach_stderr "AttachStderr": bool,
        stdin_once "StdinOnce": bool,
        cmd "Cmd": Option<Vec<String>>,
        healthcheck "Healthcheck"?: Option<Healthcheck>,
        image "Image": String,
        volumes "Volumes": Option<serde_json::Map<String, serde_json::Value>>,
        on_build "OnBuild": Option<Vec<String>>,
        stop_signal "StopSignal"?: String,
        stop_timeout "StopTimeout"?: Option<i64>,
        working_dir "WorkingDir": String,
        entrypoint "Entrypoint": Option<Vec<String>>,
        labels "Labels": Labels,
    }
    DetailsNetworks {
        sandbox_key "SandboxKey": String,
        ip_address "IPAddress": String,
        ip_prefix_len "IPPrefixLen": u8,
        global_ipv6_address "GlobalIPv6Address": String,
        gateway "Gateway": String,
        mac_address "MacAddress": String,
        ports "Ports": serde_json::Map<String, serde_json::Value>,
        networks "Networks": std::collections::BTreeMap<String, ContainerNetwork>,
    }
    ContainerNetwork {
        ipam_config "IPAMConfig": Option<EndpointIpam>,
        links "Links": Option<Vec<String>>,
        aliases "Aliases": Option<Vec<String>>,
        driver_opts "DriverOpts": Option<Labels>,
        dns_names "DNSNames"?: Option<Vec<String>>,
        endpoint_id "EndpointID": String,
        ipv6_gateway "IPv6Gateway": String,
        network_id "NetworkID": String,
        ip_address "IPAddress": String,
        ip_prefix_len "IPPrefixLen": u8,
        global_ipv6_address "GlobalIPv6Address": String,
        global_ipv6_prefix_len "GlobalIPv6PrefixLen": u8,
        gateway "Gateway": String,
        mac_address "MacAddress": String,
    }
    WaitResponse {
        status_code "StatusCode": i32,
    }
    ExecCreated {
        id "Id": String,
    }
    ExecDetails {
        id "ID": String,
        running "Running": bool,
        exit_code "ExitCode": Option<i32>,
        process_config "ProcessConfig": ExecProcess,
        open_stdin "OpenStdin": bool,
        open_stderr "OpenStderr": bool,
        open_stdout "OpenStdout": bool,
        can_remove "CanRemove": bool,
        container_id "ContainerID": String,
        detach_keys "DetachKeys": String,
        pid "Pid": u32,
    }
    ExecProcess {
        tty "tty": bool,
        entrypoint "entrypoint": String,
        arguments "arguments": Vec<String>,
        privileged "privileged": bool,
    }
    TopResponse {
        titles "Titles": Vec<String>,
        processes "Processes": Vec<Vec<String>>,
    }
    StatsResponse {
        os_type "os_type"?: String,
        read "read": String,
        preread "preread": String,
        name "name": String,
        id "id": String,
        pids_stats "pids_stats": PidsStats,
        cpu_stats "cpu_stats": CpuStats,
        precpu_stats "precpu_stats": CpuStats,
        memory_stats "memory_stats": MemoryStats,
        blkio_stats "blkio_stats": DiskStats,
        networks "networks": std::collections::BTreeMap<String, LinkStats>,
    }
    PidsStats {
        current "current": u64,
        limit "limit"?: u64,
    }
    CpuStats {
        cpu_usage "cpu_usage": CpuUsage,
        system_cpu_usage "system_cpu_usage": u64,
        online_cpus "online_cpus": u64,
        throttling_data "throttling_data": ThrottlingData,
    }
    ThrottlingData {
        periods "periods": u64,
        throttled_periods "throttled_periods": u64,
        throttled_time "throttled_time": u64,
    }
    CpuUsage {
        total_usage "total_usage": u64,
        percpu_usage "percpu_usage"?: Vec<u64>,
        usage_in_kernelmode "usage_in_kernelmode": u64,
        usage_in_usermode "usage_in_usermode": u64,
    }
    MemoryStats {
        usage "usage": u64,
        max_usage "max_usage"?: u64,
        stats "stats": std::collections::BTreeMap<String, u64>,
        failcnt "failcnt": u64,
        limit "limit": u64,
    }
    DiskStats {
        io_service_bytes_recursive "io_service_bytes_recursive": Vec<DiskBytes>,
    }
    DiskBytes {
        major "major": u64,
        minor "minor": u64,
        op "op": String,
        value "value": u64,
    }
    LinkStats {
        rx_bytes "rx_bytes": u64,
        rx_packets "rx_packets": u64,
        rx_errors "rx_errors": u64,
        rx_dropped "rx_dropped": u64,
        tx_bytes "tx_bytes": u64,
        tx_packets "tx_packets": u64,
        tx_errors "tx_errors": u64,
        tx_dropped "tx_dropped": u64,
    }
}
