//! The sites that the swarm serves by HTTPS. A mesh extension.

use super::wire;

wire! {
    /// One entry of a service's label. `Error` says why it is not served, or what its certificate lacks.
    Site {
        name "Name": String,
        service "Service": String,
        port "Port": u16,
        certificate "Certificate": SiteCertificate,
        replicas "Replicas": Vec<SiteReplica>,
        error "Error"?: String,
    }
    /// `State` is pending, missing, valid, expiring or expired. `Issuer` is a directory of ACME, `swarm` or `secret`.
    SiteCertificate {
        state "State": String,
        issuer "Issuer"?: String,
        not_after "NotAfter"?: String,
    }
    /// The requests of the last minute to a replica, from all proxies and for all sites of its service. Those that have waited for one have
    /// no `TaskID`.
    SiteReplica {
        task_id "TaskID"?: String,
        name "Name"?: String,
        requests "Requests": u64,
        server_errors "ServerErrors": u64,
        latency_us "LatencyMicroseconds": u64,
    }
    /// The root of the certificates for private names, PEM.
    SiteRoot {
        certificate "Certificate": String,
    }
}
