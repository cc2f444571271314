//! `/swarm`: init, join, inspect, update, unlock and leave.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use mesh_base::cidr::Cidr;
use mesh_base::report::chain;
use mesh_cluster::ca::{self, TrustError};
use mesh_model::cluster::{DATA_PATH_PORT, SUBNET_SIZE};
use mesh_model::id::{NodeId, SecretId};
use mesh_model::node::{Availability, Node, Reachability, Role};
use mesh_model::payload::Payload;
use mesh_store::Tables;

use crate::convert::{self, Tokens};
use crate::http::body;
use crate::http::error::Error;
use crate::http::query::Params;
use crate::local::containers;
use crate::{ApiContext, Init, Join, LocalNodeState, types};

/// Allowed VXLAN ports.
const DATA_PATH_PORTS: std::ops::RangeInclusive<u32> = 1024..=49151;

/// For a user who repeats an init that was interrupted.
const KEY_NEVER_SHOWN: &str = "It is locked. If an interrupted \"docker swarm init --autolock\" has printed no key, add --force: that swarm is empty.";

type Api = State<Arc<ApiContext>>;

pub(crate) async fn inspect(State(api): Api) -> Result<Json<types::Swarm>, Error> {
    let view = api.view().await?;
    let cluster = view.cluster().ok_or(Error::NotInSwarm)?;
    Ok(Json(convert::cluster(cluster, Tokens::Shown)))
}

/// The [format](mesh_model::format) of the swarm, which only mesh has. meshctl tells a swarm of Docker by that.
pub(crate) async fn format(State(api): Api) -> Result<Json<u32>, Error> {
    Ok(Json(api.view().await?.cluster().ok_or(Error::NotInSwarm)?.format))
}

pub(crate) async fn init(State(api): Api, body: Body) -> Result<Json<String>, Error> {
    let request: types::InitRequest = body::parse(&body::read(body).await?)?;
    let local = api.node.local();
    match local.node_state {
        LocalNodeState::Outside => {}
        LocalNodeState::Manager if request.force_new_cluster => {}
        LocalNodeState::Worker if request.force_new_cluster => return Err(Error::Worker),
        LocalNodeState::Locked if request.force_new_cluster => return Err(Error::Locked),
        LocalNodeState::Error => return Err(local.rpc_error()),
        LocalNodeState::Locked => return Err(Error::unavailable(format!("{} {KEY_NEVER_SHOWN}", already_member()))),
        LocalNodeState::Worker | LocalNodeState::Manager => return Err(already_member()),
    }
    check_address("advertise", &request.advertise_addr)?;
    check_address("data path", &request.data_path_addr)?;
    let mut spec = convert::cluster_spec(&request.spec)?;
    if !spec.ca.external_cas.is_empty() {
        return Err(root_refused(&ca::RotationError::External.into()));
    }
    if !spec.ca.signing_ca_cert.is_empty() || !spec.ca.signing_ca_key.0.is_empty() {
        return Err(Error::bad("a new swarm generates its own root CA: replace it with `swarm ca --rotate`"));
    }
    spec.encryption.auto_lock_managers |= request.auto_lock_managers;
    let pools = request.default_addr_pool.iter().map(|pool| pool.parse::<Cidr>());
    let subnet_size = match request.subnet_size {
        0 => SUBNET_SIZE,
        size => u8::try_from(size).map_err(|_| Error::bad(format!("invalid subnet size {size}")))?,
    };
    let locks = spec.encryption.auto_lock_managers;
    let node = api.membership.init(Init {
        listen_addr: listen_addr(request.listen_addr),
        advertise_addr: request.advertise_addr,
        data_path_addr: request.data_path_addr,
        data_path_port: data_path_port(request.data_path_port)?,
        force_new_cluster: request.force_new_cluster,
        spec,
        unlock_key: if locks { new_key([api.node.random(), api.node.random()]) } else { Payload::default() },
        availability: availability(&request.availability)?,
        default_address_pools: pools.collect::<Result<_, _>>().map_err(|error| Error::bad(error.to_string()))?,
        subnet_size,
    });
    let node = node.await?;
    if locks && request.force_new_cluster {
        enable_autolock(&api).await?;
    }
    Ok(Json(node.to_string()))
}

pub(crate) fn already_member() -> Error {
    Error::unavailable(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.",
    )
}

pub(crate) fn listen_addr(given: String) -> String {
    if given.is_empty() { "0.0.0.0:2377".to_owned() } else { given }
}

fn data_path_port(port: u32) -> Result<u16, Error> {
    match u16::try_from(port) {
        Ok(0) => Ok(DATA_PATH_PORT),
        Ok(number) if DATA_PATH_PORTS.contains(&port) => Ok(number),
        _ => Err(Error::bad(format!(
            "Data path port must be in range 1024 - 49151, provided port number {port} is not valid"
        ))),
    }
}

fn availability(word: &str) -> Result<Availability, Error> {
    if word.is_empty() { Ok(Availability::Active) } else { Ok(convert::availability(word)?) }
}

/// Accepts an IP address, the name of a local interface, or an empty string.
pub(crate) fn check_address(what: &str, given: &str) -> Result<(), Error> {
    if given.is_empty() {
        return Ok(());
    }
    let host = given.parse::<std::net::SocketAddr>().map(|socket| socket.ip());
    let host = host.or_else(|_| given.trim_start_matches('[').trim_end_matches(']').parse::<std::net::IpAddr>());
    let good = match host {
        Ok(address) => !address.is_unspecified(),
        Err(_) => {
            let interface = given.split_once(':').map_or(given, |(name, _)| name);
            nix::net::if_::if_nametoindex(interface).is_ok()
        }
    };
    if good {
        return Ok(());
    }
    Err(Error::bad(format!(
        "{what} address must be a non-zero IP address or network interface (with optional port number)"
    )))
}

pub(crate) async fn join(State(api): Api, body: Body) -> Result<StatusCode, Error> {
    let request: types::JoinRequest = body::parse(&body::read(body).await?)?;
    let local = api.node.local();
    match local.node_state {
        LocalNodeState::Outside => {}
        LocalNodeState::Error => return Err(local.rpc_error()),
        LocalNodeState::Locked | LocalNodeState::Worker | LocalNodeState::Manager => return Err(already_member()),
    }
    if request.remote_addrs.is_empty() {
        return Err(Error::bad("at least 1 RemoteAddr is required to join"));
    }
    if !is_token(&request.join_token) {
        return Err(Error::internal("invalid join token"));
    }
    check_address("advertise", &request.advertise_addr)?;
    check_address("data path", &request.data_path_addr)?;
    let join = Join {
        listen_addr: listen_addr(request.listen_addr),
        advertise_addr: request.advertise_addr,
        data_path_addr: request.data_path_addr,
        remotes: request.remote_addrs,
        token: request.join_token,
        availability: availability(&request.availability)?,
    };
    api.membership.join(join).await?;
    Ok(StatusCode::OK)
}

/// `SWMTKN-1-<50 digits of base 36>-<25 of them>`.
fn is_token(token: &str) -> bool {
    let is_base36 = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase());
    let parts: Vec<_> = token.split('-').collect();
    match parts.as_slice() {
        ["SWMTKN", "1", digest, secret] => {
            digest.len() == 50 && secret.len() == 25 && is_base36(digest) && is_base36(secret)
        }
        _ => false,
    }
}

pub(crate) async fn leave(State(api): Api, params: Params) -> Result<StatusCode, Error> {
    let force = params.flag("force");
    if !force {
        until_demoted(&api).await;
    }
    let local = api.node.local();
    match local.node_state {
        LocalNodeState::Outside => return Err(Error::unavailable("This node is not part of a swarm")),
        LocalNodeState::Error if !force && !local.is_removed => return Err(local.rpc_error()),
        LocalNodeState::Manager if !force => {
            let containers = keep_containers(&api).await.err().map(|error| error.to_string()).unwrap_or_default();
            return Err(Error::unavailable(format!("{}{containers}", manager_leaves(&api, local.node_id).await)));
        }
        LocalNodeState::Locked if !force => return Err(Error::Locked),
        LocalNodeState::Worker | LocalNodeState::Error if !force => keep_containers(&api).await?,
        LocalNodeState::Manager | LocalNodeState::Locked | LocalNodeState::Worker | LocalNodeState::Error => {}
    }
    api.membership.leave().await?;
    Ok(StatusCode::OK)
}

/// Lets a demotion take effect that the swarm has accepted: `node demote` returns before that.
async fn until_demoted(api: &ApiContext) {
    const DEMOTION_TIMEOUT: Duration = Duration::from_secs(15);
    const POLL_INTERVAL: Duration = Duration::from_millis(20);
    let (own, store) = (api.node.local().node_id, api.node.stores().borrow().clone());
    let is_demoted = |store: mesh_store::Store| {
        own.and_then(|own| store.view().nodes().get(own).map(|node| node.spec.role)) == Some(Role::Worker)
    };
    // Without a store the manager has stopped already, or there is none.
    if store.is_some_and(|store| !is_demoted(store)) {
        return;
    }
    let deadline = tokio::time::Instant::now() + DEMOTION_TIMEOUT;
    while api.node.local().node_state == LocalNodeState::Manager && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fails if there are standalone containers, because leaving the swarm would silently delete them.
async fn keep_containers(api: &ApiContext) -> Result<(), Error> {
    let names = containers::standalone_names(api).await?;
    if names.is_empty() {
        return Ok(());
    }
    Err(Error::unavailable(format!(
        "Leaving the swarm removes the standalone containers on this node, including their data outside of volumes: {}. Use `--force` to leave anyway",
        names.join(", ")
    )))
}

/// The error for a manager that tries to leave without `--force`.
async fn manager_leaves(api: &ApiContext, own: Option<NodeId>) -> Error {
    let intro = "You are attempting to leave the swarm on a node that is participating as a manager. ";
    let (managers, answering) = api.view().await.map_or((1, 1), |view| managers(&view));
    if crate::http::stale::is_stale() && managers > 1 {
        let why = "The swarm has no leader, and needs this node to elect one. Use `--force` to ignore this message. ";
        return Error::unavailable(format!("{intro}{why}"));
    }
    // A leaving manager is removed from the voters, provided that enough others are reachable.
    let (left, voters) = (answering.saturating_sub(1), managers.saturating_sub(1));
    // Probe the other managers, because a very recent failure is not recorded yet.
    let is_safe = match own.filter(|_| voters > 0) {
        Some(own) => api.membership.check_demotion(own).await.is_ok(),
        None => true,
    };
    let left = if is_safe { left } else { left.min(voters / 2) };
    let why = match (voters, left) {
        (0, _) => {
            "Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message. "
                .to_owned()
        }
        _ if left * 2 > voters => format!(
            "Removing this node leaves {left} managers, and they tolerate the loss of {} more. Use `--force` to suppress this message. ",
            left - voters / 2 - 1
        ),
        _ => format!(
            "Removing this node leaves {left} managers out of {managers}. Without a Raft quorum your swarm will be inaccessible. The only way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`. Use `--force` to suppress this message. "
        ),
    };
    Error::unavailable(format!("{intro}{why}"))
}

/// The total and the reachable number of managers, without those that never completed their join.
pub(crate) fn managers(view: &Tables) -> (usize, usize) {
    let managers = || view.nodes().iter().filter(|node| node.role == Role::Manager && !node.is_unregistered());
    (managers().count(), managers().filter(|node| !is_unreachable(node)).count())
}

pub(crate) fn is_unreachable(node: &Node) -> bool {
    node.manager.as_ref().is_some_and(|manager| manager.reachability == Reachability::Unreachable)
}

pub(crate) async fn update(State(api): Api, params: Params, body: Body) -> Result<StatusCode, Error> {
    let spec: types::SwarmSpec = body::parse(&body::read(body).await?)?;
    let version = params.version("swarm")?;
    let spec = convert::cluster_spec(&spec)?;
    let (worker, manager) = (params.flag("rotateWorkerToken"), params.flag("rotateManagerToken"));
    let rotate_key = params.flag("rotateManagerUnlockKey");
    let random = [(); 4].map(|()| api.node.random());
    let now = std::time::SystemTime::try_from(api.node.now());
    let now = now.map_err(|error| Error::internal(format!("invalid system time on this node: {error}")))?;
    if spec.encryption.auto_lock_managers {
        api.membership.unlock_key_changes();
    }
    api.update(|tx| {
        let mut cluster = mesh_model::cluster::Cluster::clone(tx.cluster().ok_or(Error::NotInSwarm)?);
        tx.expect_version::<mesh_model::cluster::Cluster>(cluster.id, version)?;
        let tokens = &mut cluster.root_ca.join_tokens;
        if worker {
            tokens.worker = with_new_secret(&tokens.worker, random[0]);
        }
        if manager {
            tokens.manager = with_new_secret(&tokens.manager, random[1]);
        }
        let mut spec = spec.clone();
        ca::apply(&mut cluster.root_ca, &mut spec.ca, now).map_err(|error| root_refused(&error))?;
        if !spec.encryption.auto_lock_managers {
            cluster.unlock_key = Payload::default();
        } else if rotate_key || cluster.unlock_key.0.is_empty() {
            cluster.unlock_key = new_key([random[2], random[3]]);
        }
        let before = cluster.encrypt();
        cluster.spec = spec;
        if cluster.encrypt() != before {
            check_encryption(tx, &cluster).map_err(Error::bad)?;
        }
        Ok(tx.update(cluster)?)
    })
    .await?;
    Ok(StatusCode::OK)
}

/// Refuses a value of `--encrypt` that the nodes cannot follow. Those of version 0.4 never encrypt anyway.
fn check_encryption(view: &Tables, cluster: &mesh_model::cluster::Cluster) -> Result<(), String> {
    let nodes = || view.nodes().iter().map(AsRef::as_ref);
    if cluster.encrypt() == mesh_model::encryption::Encrypt::Always {
        cluster
            .may_write(mesh_model::encryption::PAIRS_FORMAT, nodes())
            .map_err(|why| format!("--encrypt always: {why}"))?;
    }
    // A node with a public address is paired with every other.
    let vteps = Vec::from_iter(nodes().flat_map(|node| node.vteps.iter().copied()));
    if view.nodes().len() > 1 { cluster.encrypt().check(nodes(), &vteps) } else { Ok(()) }
}

/// Converts the error of a root CA rotation.
fn root_refused(error: &TrustError) -> Error {
    let text = chain(error);
    match error {
        TrustError::InvalidRotation(_) => Error::invalid(text),
        TrustError::NoKey | TrustError::NoRotation => Error::precondition(text),
        TrustError::Root(_) | TrustError::NewRoot(_) | TrustError::Token(_) | TrustError::Time => Error::internal(text),
    }
}

/// A join token with the same root CA digest and a new secret.
fn with_new_secret(token: &str, random: u128) -> String {
    let root = token.rsplit_once('-').map_or(token, |(root, _)| root);
    // Ids have the same encoding: 128 bits as 25 base-36 digits.
    format!("{root}-{}", SecretId::from_u128(random))
}

fn new_key(random: [u128; 2]) -> Payload {
    Payload(random.iter().flat_map(|half| half.to_be_bytes()).collect())
}

async fn enable_autolock(api: &ApiContext) -> Result<(), Error> {
    let random = [api.node.random(), api.node.random()];
    api.membership.unlock_key_changes();
    api.update(|tx| {
        let cluster = tx.cluster().ok_or(Error::NotInSwarm)?;
        let (id, locked) = (cluster.id, !cluster.unlock_key.0.is_empty());
        if locked {
            return Ok(());
        }
        Ok(tx.modify::<mesh_model::cluster::Cluster>(id, |cluster| {
            (cluster.spec.encryption.auto_lock_managers, cluster.unlock_key) = (true, new_key(random));
        })?)
    })
    .await
}

pub(crate) async fn unlock_key(State(api): Api) -> Result<Json<types::UnlockRequest>, Error> {
    let view = api.view().await?;
    let key = &view.cluster().ok_or(Error::NotInSwarm)?.unlock_key.0;
    let unlock_key = match key.as_slice() {
        [] => String::new(),
        key => format!("SWMKEY-1-{}", types::base64::encode(key).trim_end_matches('=')),
    };
    api.membership.unlock_key_shown();
    Ok(Json(types::UnlockRequest { unlock_key, ..types::UnlockRequest::default() }))
}

pub(crate) async fn unlock(State(api): Api, body: Body) -> Result<StatusCode, Error> {
    let request: types::UnlockRequest = body::parse(&body::read(body).await?)?;
    match api.node.local().node_state {
        LocalNodeState::Locked => {}
        LocalNodeState::Outside => return Err(Error::NotInSwarm),
        LocalNodeState::Worker | LocalNodeState::Manager | LocalNodeState::Error => {
            return Err(Error::Refused { status: StatusCode::CONFLICT, message: "swarm is not locked".to_owned() });
        }
    }
    let key = request.unlock_key.strip_prefix("SWMKEY-1-").and_then(types::base64::decode);
    if key.is_none_or(|key| key.is_empty()) {
        return Err(Error::internal("invalid unlock key"));
    }
    api.membership.unlock(request.unlock_key).await?;
    Ok(StatusCode::OK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_have_a_root_of_fifty_digits_and_a_secret_of_twenty_five() {
        let token = format!("SWMTKN-1-{}-{}", "a".repeat(50), "0".repeat(25));
        assert!(is_token(&token));
        for wrong in ["", "SWMTKN-1-abc", "SWMTKN-1-x-y", &token[1..], &token.to_uppercase(), &format!("{token}-a")] {
            assert!(!is_token(wrong), "{wrong}");
        }
        let rotated = with_new_secret(&token, 7);
        assert!(is_token(&rotated) && rotated != token && rotated[..59] == token[..59]);
    }

    #[test]
    fn an_advertised_address_is_one_or_an_interface() {
        for good in ["", "10.0.0.1", "10.0.0.1:2377", "fd00::1", "[fd00::1]:2377", "lo", "lo:2377", "1.2.3.4"] {
            assert_eq!(check_address("advertise", good), Ok(()), "{good}");
        }
        for bad in ["not-an-ip", "0.0.0.0", "::", "0.0.0.0:2377"] {
            let error = check_address("advertise", bad).unwrap_err();
            assert_eq!(error.status(), StatusCode::BAD_REQUEST);
            assert!(error.to_string().starts_with("advertise address must be a non-zero IP address"), "{bad}");
        }
    }
}
