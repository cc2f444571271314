//! Real applications as loads: Redis, PostgreSQL, and nginx as a proxy, each with its defaults.

use std::any::Any;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result};
use harness::servers::Nginx;
use harness::{Netns, Transport};

use super::load::wrk_at;
use super::world::{HTTP, Route};

const REDIS: u16 = 6379;
const POSTGRES: u16 = 5432;
const PROXY: u16 = 8081;
const POSTGRES_PROGRAMS: &str = "/usr/lib/postgresql/15/bin";
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts both databases, which run until the result is dropped.
pub(super) fn databases(ns: &Netns) -> Result<impl Any + use<>> {
    let folder = tempfile::tempdir()?;
    std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o777))?;
    let mut redis = ns.command(["redis-server", "--protected-mode", "no", "--save", ""]).dir(folder.path()).spawn()?;
    redis.wait_listening(ns, Transport::Tcp, REDIS, START_TIMEOUT)?;
    let script = format!(
        "PATH={POSTGRES_PROGRAMS}:$PATH; initdb --no-sync -U postgres data && echo 'host all all all trust' >> data/pg_hba.conf \
         && exec postgres -D data -h '*' -k '' -c dynamic_shared_memory_type=mmap"
    );
    let command =
        ns.command(["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "sh", "-c", &script]);
    let mut postgres = command.dir(folder.path()).spawn()?;
    postgres.wait_line("ready to accept connections", START_TIMEOUT)?;
    pgbench(ns, "127.0.0.1", &["--initialize"])?;
    Ok((redis, postgres, folder))
}

/// Starts the proxy in the calling task. It opens a connection to the backend for each request.
pub(super) fn start_proxy(route: &Route) -> Result<Nginx> {
    Nginx::proxy(&route.from, PROXY, route.at(HTTP))
}

/// GET requests per second, on 16 connections.
pub(super) fn redis(route: &Route) -> Result<f64> {
    let host = route.to.to_string();
    let said =
        route.from.run(["redis-benchmark", "-h", &host, "-t", "get", "-c", "16", "-n", "30000", "--csv"])?.stdout;
    let rate = said.lines().find_map(|line| line.strip_prefix("\"GET\",\"")?.split('"').next());
    Ok(rate.context("redis-benchmark gives no rate")?.parse()?)
}

/// Transactions per second that only read, so that no disk is measured.
pub(super) fn postgres(route: &Route) -> Result<f64> {
    let said =
        pgbench(&route.from, &route.to.to_string(), &["--select-only", "--no-vacuum", "--client=4", "--time=1"])?;
    let rate = said.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
    Ok(rate.context("pgbench gives no rate")?.parse()?)
}

/// Requests per second through the proxy, whose clients keep their connections.
pub(super) fn proxy(route: &Route) -> Result<f64> {
    Ok(wrk_at(&route.from, ([127, 0, 0, 1], PROXY).into(), "keep-alive")?.0)
}

fn pgbench(from: &Netns, host: &str, arguments: &[&str]) -> Result<String> {
    let (program, port) = (format!("{POSTGRES_PROGRAMS}/pgbench"), POSTGRES.to_string());
    Ok(from
        .run([&program, "-h", host, "-p", &port, "-U", "postgres"].iter().chain(arguments).chain(&["postgres"]))?
        .stdout)
}
