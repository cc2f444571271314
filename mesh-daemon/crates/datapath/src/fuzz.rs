//! Fuzz targets for desired states, trace filters and the packet parser in user space. tests/datapath has those of the programs.

use std::net::IpAddr;
use std::path::Path;

use etherparse::{Ipv4HeaderSlice, Ipv6HeaderSlice, PacketBuilder, TcpHeaderSlice, UdpHeaderSlice};
use mesh_common::addr::Mac;
use mesh_common::header::{EthHeader, ether_type, proto};
use mesh_common::parse::{self, Bytes as _, ETH_LEN};
use mesh_common::route::Prefix;
use mesh_common::service::AclKey;
use mesh_fuzz::Target;

use super::facts::{Facts, Interface};
use super::observability::dissect::{self, Frame, Packet};
use super::observability::filter::Filter;
use super::render::render;
use super::tables::{Tables, plan};
use super::toml_file;

const DESIRED: [&str; 2] = [
    r#"node = { name = "a", uplinks = ["eth0"], vtep = "192.0.2.1", ingress_vni = 4096, ban = ["198.51.100.0/24", "::fffe:1.2.3.4"] }
nodes = [{ name = "b", vtep = "192.0.2.2", addresses = ["192.0.2.9"] }]
networks = [{ name = "n", vni = 5000, gateways = ["10.1.0.1"], subnets = ["10.1.0.0/24", "fd01::/64"] }]
services = [{ name = "s", network = "n", vips = ["10.1.0.9", "fd01::9"], ports = [{ published = 80, target = 8080, allow = ["10.0.0.0/8"] }] }]
endpoints = [
{ network = "n", node = "a", link = "v0", mac = "02:42:0a:01:00:02", addresses = ["10.1.0.2", "fd01::2"], service = "s" },
{ network = "n", node = "b", mac = "02:42:0a:01:00:03", addresses = ["10.1.0.3"], service = "s", weight = 3, draining = true },
]"#,
    r#"[node]
name = "a"
uplinks = ["eth0"]
vtep = "2001:db8::1"
masquerade_ports = { first = 61000, last = 65535 }
[[networks]]
name = "n"
vni = 16777215
mtu = 1280
[[services]]
name = "s"
network = "n"
vips = ["fd01::9"]
balancing = "prefer-local"
slots = 256
[[endpoints]]
network = "n"
node = "a"
link = "v0"
mac = "02:42:0a:01:00:02"
addresses = ["fd01::2"]
service = "s"
ports = [{ protocol = "udp", published = 53, target = 53, deny = ["fd02::/16"], bind = ["eth0", "::"] }]"#,
];

/// A state that passes its check renders to tables that the kernel takes, without dangling references, and they are stable.
#[test]
fn desired_state() {
    let interface = |ifindex| Interface { ifindex, mac: Mac::ZERO, mtu: 1500, xdp_program: None, is_l3: false };
    let interfaces = [("eth0".to_owned(), interface(2)), ("v0".to_owned(), interface(3))].into();
    let facts = Facts { interfaces, ..Facts::default() };
    for seed in DESIRED {
        toml_file::parse(Path::new("seed"), seed).unwrap();
    }
    Target::new(DESIRED).max_heap_bytes(128 << 20).run_text(move |text| {
        let Ok(mut desired) = toml_file::parse(Path::new("input"), text) else { return };
        assert_eq!(desired.remove_invalid(), []);
        let (tables, _) = render(&desired, &facts, 1024, &Tables::default());
        check_tables(&tables);
        assert_eq!(plan(&tables, &render(&desired, &facts, 1024, &tables).0), []);
    });
}

fn check_tables(tables: &Tables) {
    assert!(tables.usage().into_iter().all(|(_, used, limit)| used <= limit as usize));
    assert!(tables.acl.keys().all(|key| key.bits <= AclKey::WHOLE), "{:?}", tables.acl);
    assert!(tables.routes.keys().all(|key| key.bits <= Prefix::WHOLE), "{:?}", tables.routes);
    assert!(tables.networks.keys().all(|vni| (1..1 << 24).contains(vni)), "{:?}", tables.networks);
    let is_node = |number| number == mesh_common::endpoint::Endpoint::LOCAL || tables.nodes.contains_key(&number);
    assert!(tables.endpoints.values().all(|endpoint| is_node(endpoint.node)));
    assert!(tables.slots.values().flatten().all(|slot| tables.backends.contains_key(&slot.current)));
    for service in tables.services.values().filter(|service| service.slots != 0) {
        assert_eq!(tables.slots[&service.slots_at].len(), service.slots as usize);
    }
}

/// A filter is refused with its text, or means the same in its plainest spelling.
#[test]
fn trace_filter() {
    let seeds = [
        "host=10.0.0.1",
        "host=fd00::1",
        "port=80",
        "proto=icmp6",
        "proto=50",
        "vni=4096",
        "reason=nobackend",
        "interface=eth0",
    ];
    Target::new(seeds).run_text(|text| match Filter::parse(text) {
        Ok(filter) => {
            let plain = match &filter {
                Filter::Host(host) => format!("host={host}"),
                Filter::Port(port) => format!("port={port}"),
                Filter::Proto(number) => format!("proto={number}"),
                Filter::Vni(vni) => format!("vni={vni}"),
                Filter::Reason(reason) => format!("reason={}", reason.name()),
                Filter::Interface(name) => format!("interface={name}"),
            };
            assert_eq!(Filter::parse(&plain), Ok(filter));
        }
        Err(error) => assert!(error.to_string().contains(&format!("{text:?}"))),
    });
}

fn frames() -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    for (src, dst) in [("192.0.2.1", "192.0.2.2"), ("2001:db8::1", "2001:db8::2")] {
        let (src, dst): (IpAddr, IpAddr) = (src.parse().unwrap(), dst.parse().unwrap());
        let build = |proto| {
            let packet = Packet { src, dst, proto, ports: Some((40000, 80)), tcp_flags: 2, fragment: false };
            dissect::build(&packet, (dissect::SENDER, dissect::RECEIVER))
        };
        let (mut error, quoted) = (Vec::new(), &build(proto::UDP)[ETH_LEN..]);
        let link = PacketBuilder::ethernet2([2; 6], [4; 6]);
        match (src, dst) {
            (IpAddr::V4(src), IpAddr::V4(dst)) => {
                link.ipv4(dst.octets(), src.octets(), 64).icmpv4_raw(3, 3, [0; 4]).write(&mut error, quoted).unwrap()
            }
            (IpAddr::V6(src), IpAddr::V6(dst)) => {
                link.ipv6(dst.octets(), src.octets(), 64).icmpv6_raw(1, 4, [0; 4]).write(&mut error, quoted).unwrap()
            }
            _ => panic!("two families"),
        }
        frames.extend([build(proto::TCP), build(proto::UDP), build(proto::IPV6_FRAGMENT), error]);
        frames.push(dissect::encap(4096, (src, dst), 4789, &build(proto::TCP)));
    }
    frames
}

/// The parser of mesh-common finds the addresses and ports that etherparse finds, and tracing sees through a tunnel.
#[test]
fn packet_headers() {
    Target::new(frames()).run(|frame| {
        let traced = Frame::read(frame, 4789);
        assert!(!traced.to_string().is_empty());
        if traced.vni.is_none() && frame.len() >= ETH_LEN {
            let ends = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
            let tunnelled = Frame::read(&dissect::encap(7, ends, 4789, frame), 4789);
            assert_eq!(tunnelled, Frame { tunnel: Some(ends), vni: Some(7), ..traced });
        }
        let Some(eth) = frame.read::<EthHeader>(0) else { return };
        let ours = parse::ip(frame, &eth, 0).ok().flatten();
        let seen = ours.map(|ip| (dissect::ip(ip.src), dissect::ip(ip.dst), ip.proto, ip.payload_at));
        // The parser does not read IPv4 options, so it does not notice that they are cut off.
        assert_eq!(seen.filter(|(.., payload_at)| *payload_at <= frame.len()), reference(&eth, &frame[ETH_LEN..]));
        let Some(mut ip) = ours else { return };
        if ip.fragment && parse::fragment(frame, ETH_LEN, &mut ip).is_err() {
            return;
        }
        if let Some((embedded, _)) = parse::embedded_packet(frame, &eth, &ip) {
            assert!(
                embedded.dst == ip.dst && embedded.embedded_at > ip.payload_at && embedded.payload_at < frame.len()
            );
        }
        let payload = frame.get(ip.payload_at..).filter(|_| !ip.fragment).unwrap_or_default();
        let ports = match ip.proto {
            proto::TCP => {
                TcpHeaderSlice::from_slice(payload).ok().map(|tcp| [tcp.source_port(), tcp.destination_port()])
            }
            proto::UDP => {
                UdpHeaderSlice::from_slice(payload).ok().map(|udp| [udp.source_port(), udp.destination_port()])
            }
            _ => None,
        };
        if let Some(ports) = ports {
            let ours = parse::transport(frame, &ip).unwrap().unwrap().ports;
            assert_eq!([ours.src, ours.dst].map(u16::from_be_bytes), ports);
        }
    });
}

/// Source, destination, protocol and payload offset according to etherparse.
fn reference(eth: &EthHeader, packet: &[u8]) -> Option<(IpAddr, IpAddr, u8, usize)> {
    match eth.ether_type {
        ether_type::IPV4 => {
            let ip = Ipv4HeaderSlice::from_slice(packet).ok()?;
            Some((ip.source().into(), ip.destination().into(), ip.protocol().0, ETH_LEN + ip.slice().len()))
        }
        ether_type::IPV6 => {
            let ip = Ipv6HeaderSlice::from_slice(packet).ok()?;
            let is_mapped = [ip.source_addr(), ip.destination_addr()].iter().any(|ip| ip.to_ipv4_mapped().is_some());
            (!is_mapped)
                .then(|| (ip.source().into(), ip.destination().into(), ip.next_header().0, ETH_LEN + ip.slice().len()))
        }
        _ => None,
    }
}
