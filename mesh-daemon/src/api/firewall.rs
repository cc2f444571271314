//! `/mesh/firewall`: rules for the clients of published ports and, below `/egress`, the destinations of tasks, for `meshctl firewall`.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;

use super::error::Error;
use super::{Shared, body, types};
use crate::model::cidr::Cidr;
use crate::model::cluster::Cluster;
use crate::model::firewall::{Action, Direction, MAX_SWARM_RULES, RuleChange, Rules};

const fn direction(is_egress: bool) -> Direction {
    if is_egress { Direction::Egress } else { Direction::Ingress }
}

fn of_swarm(cluster: &Cluster, is_egress: bool) -> &Rules {
    if is_egress { &cluster.egress_firewall } else { &cluster.firewall }
}

pub(super) async fn list<const EGRESS: bool>(State(api): State<Arc<Shared>>) -> Json<Vec<types::FirewallRule>> {
    let [node, received] = api.cluster.firewall(direction(EGRESS));
    let stored = api.view().await.ok().and_then(|view| Some(of_swarm(view.cluster()?, EGRESS).clone()));
    let rules = [("swarm", stored.unwrap_or(received)), ("node", node)].into_iter().flat_map(|(scope, rules)| {
        rules.into_iter().map(move |(subnet, action)| types::FirewallRule {
            subnet: subnet.to_string(),
            action: if action == Action::Ban { "ban" } else { "admit" }.to_owned(),
            scope: scope.to_owned(),
            ..types::FirewallRule::default()
        })
    });
    Json(rules.collect())
}

pub(super) async fn change<const EGRESS: bool>(
    State(api): State<Arc<Shared>>,
    body: Body,
) -> Result<StatusCode, Error> {
    let asked: types::FirewallChange = body::parse(&body::read(body).await?)?;
    let action = match asked.action.as_str() {
        "ban" => Some(Action::Ban),
        "admit" => Some(Action::Admit),
        "remove" => None,
        other => return Err(Error::bad(format!("Action must be ban, admit or remove, not {other:?}"))),
    };
    let change = RuleChange {
        direction: direction(EGRESS),
        subnets: asked.subnets.iter().map(|text| subnet(text)).collect::<Result<_, _>>()?,
        action,
    };
    if asked.all_nodes {
        api.update(|tx| {
            let cluster = tx.cluster().ok_or(Error::NotInSwarm)?;
            let (id, rules) =
                (cluster.id, change.applied_to(of_swarm(cluster, EGRESS), MAX_SWARM_RULES).map_err(Error::bad)?);
            Ok(tx.modify::<Cluster>(id, |cluster| {
                *if EGRESS { &mut cluster.egress_firewall } else { &mut cluster.firewall } = rules
            })?)
        })
        .await?;
    } else {
        let [node, swarm] = api.cluster.firewall(direction(EGRESS));
        let is_swarms = |subnet: &&Cidr| action.is_none() && swarm.contains_key(subnet) && !node.contains_key(subnet);
        if let Some(subnet) = change.subnets.iter().find(is_swarms) {
            return Err(Error::bad(format!("the rule for {subnet} is swarm-wide: remove it with --all-nodes")));
        }
        api.cluster.change_firewall(change).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Also accepts IPv4-mapped addresses, because dual-stack servers log IPv4 clients as `::ffff:192.0.2.1`.
fn subnet(text: &str) -> Result<Cidr, Error> {
    let wrong = || Error::bad(format!("{text:?} is neither an address nor a subnet like 192.0.2.0/24"));
    let given = Cidr::or_host(text.trim()).ok_or_else(wrong)?.network();
    let address = given.address.to_canonical();
    Ok(if address == given.address { given } else { Cidr { address, prefix: given.prefix.saturating_sub(96) } })
}

#[test]
fn a_subnet_has_one_spelling() {
    for (text, read) in
        [("192.0.2.7\r", "192.0.2.7/32"), ("192.0.2.7/24", "192.0.2.0/24"), ("::ffff:192.0.2.7", "192.0.2.7/32")]
    {
        assert_eq!(subnet(text).unwrap().to_string(), read);
    }
    assert!(subnet("example.org").is_err());
}
