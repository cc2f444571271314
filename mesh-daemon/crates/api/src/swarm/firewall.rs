//! `/mesh/firewall`: rules for the clients of published ports and, below `/egress`, the destinations of tasks, for `meshctl firewall`.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use mesh_base::cidr::Cidr;
use mesh_model::cluster::Cluster;
use mesh_model::firewall::{Action, Direction, MAX_SWARM_RULES, RuleChange, Rules};

use crate::http::body;
use crate::http::error::Error;
use crate::{ApiContext, types};

fn of_swarm(cluster: &Cluster, direction: Direction) -> &Rules {
    match direction {
        Direction::Ingress => &cluster.firewall,
        Direction::Egress => &cluster.egress_firewall,
    }
}

pub(crate) async fn list(State(api): State<Arc<ApiContext>>, direction: Direction) -> Json<Vec<types::FirewallRule>> {
    let [node, received] = api.firewall.firewall(direction);
    let stored = api.view().await.ok().and_then(|view| Some(of_swarm(view.cluster()?, direction).clone()));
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

pub(crate) async fn change(
    State(api): State<Arc<ApiContext>>,
    body: Body,
    direction: Direction,
) -> Result<StatusCode, Error> {
    let asked: types::FirewallChange = body::parse(&body::read(body).await?)?;
    let action = match asked.action.as_str() {
        "ban" => Some(Action::Ban),
        "admit" => Some(Action::Admit),
        "remove" => None,
        other => return Err(Error::bad(format!("Action must be ban, admit or remove, not {other:?}"))),
    };
    let change = RuleChange {
        direction,
        subnets: asked.subnets.iter().map(|text| subnet(text)).collect::<Result<_, _>>()?,
        action,
    };
    if asked.all_nodes {
        api.update(|tx| {
            let cluster = tx.cluster().ok_or(Error::NotInSwarm)?;
            let (id, rules) =
                (cluster.id, change.applied_to(of_swarm(cluster, direction), MAX_SWARM_RULES).map_err(Error::bad)?);
            Ok(tx.modify::<Cluster>(id, |cluster| match direction {
                Direction::Ingress => cluster.firewall = rules,
                Direction::Egress => cluster.egress_firewall = rules,
            })?)
        })
        .await?;
    } else {
        let [node, swarm] = api.firewall.firewall(direction);
        let is_swarms = |subnet: &&Cidr| action.is_none() && swarm.contains_key(subnet) && !node.contains_key(subnet);
        if let Some(subnet) = change.subnets.iter().find(is_swarms) {
            return Err(Error::bad(format!("the rule for {subnet} is swarm-wide: remove it with --all-nodes")));
        }
        api.firewall.change_firewall(change).await?;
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
