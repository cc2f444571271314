//! The addresses of published ports. A port never answers at more addresses than its file names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use mesh_deployment::spec::published;
use mesh_model::service::port_label;

use super::super::spanned::{Node, Value};
use super::Judge;

/// The entries with one published number: the addresses of each protocol and target, where None stands for all.
type Bindings = BTreeMap<(String, String), BTreeSet<Option<IpAddr>>>;

impl Judge<'_> {
    pub(super) fn ports(&mut self, service: &mut Node) {
        let Some(Value::List(ports)) = service.get_mut("ports").map(|list| &mut list.value) else { return };
        let (mut loopback, mut by_number) = (Vec::new(), BTreeMap::<u16, (Node, Bindings)>::new());
        ports.retain(|port| {
            let field = |name: &str| port.get(name).and_then(Node::plain).unwrap_or_default();
            let (number, protocol) =
                (field("published").parse().unwrap_or(0), port.get("protocol").and_then(Node::text).unwrap_or("tcp"));
            let (protocol, address) = (protocol.to_lowercase(), field("host_ip").parse::<IpAddr>().ok());
            match address {
                Some(_) if self.is_open_by_docker(number) => self.fail_unadopted("the address of a port", port),
                Some(_) if number == 0 => self.fail("the address of a port", port, "the port needs a number"),
                Some(address) if address.is_loopback() => {
                    loopback.push((
                        port.clone(),
                        format!("{}:{}/{protocol}", SocketAddr::new(address, number), field("target")),
                    ));
                }
                _ => {
                    let (_, bindings) = by_number.entry(number).or_insert_with(|| (port.clone(), Bindings::new()));
                    let addresses = bindings.entry((protocol, field("target"))).or_default();
                    // One entry serves all its addresses. The daemon refuses a plain repetition.
                    let is_first = addresses.is_empty() || address.is_none() && addresses.contains(&None);
                    addresses.insert(address);
                    return is_first;
                }
            }
            false
        });
        if let Some((first, _)) = loopback.first() {
            self.extend_at_once(
                service,
                "ports",
                first,
                &Vec::from_iter(loopback.iter().map(|(_, item)| item.as_str())).join(","),
            );
        }
        by_number.into_iter().for_each(|(number, (port, bindings))| self.bind(service, number, &port, &bindings));
    }

    /// Whether `docker stack` has dropped the address of this port.
    fn is_open_by_docker(&self, number: u16) -> bool {
        let Some(live) = self.live().filter(|_| self.is_dockers()) else { return false };
        let is_published = number == 0 || published(live).any(|port| port.published_port == u32::from(number));
        is_published && !live.labels.contains_key(&port_label(number, "bind"))
    }

    fn bind(&self, service: &mut Node, number: u16, port: &Node, bindings: &Bindings) {
        let (label, name) = (port_label(number, "bind"), format!("the address of port {number}"));
        let Some(addresses) = bindings.values().find(|all| all.iter().any(Option::is_some)) else { return };
        if addresses.contains(&None) || bindings.values().any(|other| other != addresses) {
            return self.fail(&name, port, "all entries with one number need the same addresses");
        }
        let list = Vec::from_iter(addresses.iter().flatten().map(IpAddr::to_string)).join(",");
        let given = service
            .section(&["deploy", "labels"])
            .and_then(|labels| labels.insert(label.clone(), port.with_text(&list)));
        if given.is_some_and(|given| given.text() != Some(&list)) {
            self.fail(&name, port, &format!("the label {label} names others"));
        }
    }
}
