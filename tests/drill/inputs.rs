//! Invalid commands, which must be rejected without side effects. Add each one that has ever harmed a swarm.

/// Arguments of the docker CLI; `HUGE` is a file of two megabytes.
pub(crate) const WRONG: &[&str] = &[
    "config create huge HUGE",
    "secret create huge HUGE",
    "service create -d --name web whoami:drill",
    "service create -d --name a.b whoami:drill",
    "service create -d --name guest -p 8080:7000 whoami:drill",
    "service create -d --name guest -p 2377:7000 whoami:drill",
    "service create -d --name guest -p 4789:7000/udp whoami:drill",
    "service create -d --name guest -p 9000:7000/sctp whoami:drill",
    "service create -d --name guest -p 10000-40000:10000-40000 whoami:drill",
    "service create -d --name guest --network nowhere whoami:drill",
    "service create -d --name guest --replicas 1000000000 whoami:drill",
    "service update -d --label-add mesh.balancing=best web",
    "service update -d --constraint-add nonsense web",
    "network rm net",
    "network create -d overlay net",
    "swarm update --cert-expiry 1s",
    "swarm init",
    "swarm leave",
];
