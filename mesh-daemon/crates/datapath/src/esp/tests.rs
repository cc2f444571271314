use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

use mesh_common::esp::{FIRST_VNI, MARK};

use super::keys::{Agreements, Association, Change, Key, plan};
use super::{Peers, PrivateKey, PublicKey, Secret, mark};
use crate::Desired;

/// A node of a cluster: its number, its salt, and which secrets it has heard of. Those from 10 on are for pairs.
#[derive(Clone, Copy)]
struct Node(u8, Option<u32>, &'static [u8]);

/// The state of the first of these nodes. Each has a task in the encrypted network "a", and none in "b".
fn desired(nodes: &[Node]) -> Desired {
    let salt = |salt: Option<u32>| salt.map(|salt| format!("salt = {salt}\n")).unwrap_or_default();
    let mut text = String::new();
    for Node(number, its_salt, _) in nodes {
        let place = if text.is_empty() { "[node]\nuplinks = []\ningress_vni = 1" } else { "[[nodes]]" };
        text += &format!("{place}\nname = \"{number}\"\nvtep = \"192.0.2.{number}\"\n{}", salt(*its_salt));
        text += &format!(
            "[[endpoints]]\nnetwork = \"a\"\nnode = \"{number}\"\nmac = \"02:00:00:00:00:01\"\naddresses = []\n"
        );
    }
    for (name, vni) in [("a", FIRST_VNI + 10), ("b", FIRST_VNI + 11)] {
        text += &format!("[[networks]]\nname = \"{name}\"\nvni = {vni}\n");
    }
    let mut desired: Desired = toml::from_str(&(text + "[[services]]\nname = \"web\"\nnetwork = \"b\"\n")).unwrap();
    for number in nodes[0].2 {
        let ring = if *number < 10 { &mut desired.node.secrets } else { &mut desired.node.esp.secrets };
        ring.push(Secret::from(number.to_string().repeat(32)));
    }
    desired.node.esp.private_key = Some(PrivateKey([nodes[0].0; 32]));
    for (member, node) in Arc::make_mut(&mut desired.nodes).iter_mut().zip(&nodes[1..]) {
        member.public_key = PrivateKey([node.0; 32]).public_key();
    }
    desired
}

/// The keys of a kernel.
#[derive(Default)]
struct Kernel(BTreeMap<Association, Key>, Agreements);

impl Kernel {
    fn of(desired: &Desired) -> Self {
        let mut kernel = Self::default();
        kernel.apply(desired);
        kernel
    }

    fn follow(&mut self, nodes: &[Node]) -> Vec<&'static str> {
        self.apply(&desired(nodes))
    }

    /// Follows a state; each step as `+` or `-` and what it is for.
    fn apply(&mut self, desired: &Desired) -> Vec<&'static str> {
        let held: BTreeSet<_> = self.0.keys().copied().collect();
        let changes = plan(&desired.node, &Peers::of(desired).by_mark, &mut self.1, &held);
        let step = |change: Change| match change {
            Change::Add(association, key) => {
                assert!(self.0.insert(association, key).is_none(), "{association:?} is there");
                if association.interface.is_none() { "+receive" } else { "+send" }
            }
            Change::Replace(before, after, key) => {
                assert_eq!(self.0.remove(&before).as_ref(), Some(&key));
                self.0.insert(after, key);
                "replace"
            }
            Change::Remove(association) => {
                self.0.remove(&association).unwrap();
                if association.interface.is_none() { "-receive" } else { "-send" }
            }
        };
        changes.into_iter().map(step).collect()
    }

    /// Does the other understand all that this one sends?
    fn is_understood_by(&self, other: &Self) -> bool {
        let sent: Vec<_> = self.0.iter().filter(|(association, _)| association.interface.is_some()).collect();
        assert!(!sent.is_empty());
        let received = |(sent, key): (&Association, &Key)| {
            other.0.iter().any(|(it, its_key)| it.interface.is_none() && (it.spi, its_key) == (sent.spi, key))
        };
        sent.into_iter().all(received)
    }
}

#[test]
fn a_change_of_secrets_loses_no_packet_whichever_node_receives_it_first() {
    let rings: [&[u8]; 8] =
        [&[1], &[1, 2], &[1, 2, 3], &[2, 3, 4], &[3, 4, 10], &[4, 10, 11], &[10, 11, 12], &[11, 12, 13]];
    let (mut one, mut two) = (Kernel::default(), Kernel::default());
    let node = |number, ring| Node(number, Some(u32::from(number)), ring);
    for ring in rings {
        one.follow(&[node(1, ring), node(2, ring)]);
        if !two.0.is_empty() {
            assert!(one.is_understood_by(&two) && two.is_understood_by(&one), "{ring:?}");
        }
        two.follow(&[node(2, ring), node(1, ring)]);
        assert!(one.is_understood_by(&two) && two.is_understood_by(&one), "{ring:?}");
        assert_eq!(one.0.len(), ring.len() + 1, "{ring:?}");
    }
}

#[test]
fn a_shared_secret_gives_the_association_of_earlier_versions() {
    let kernel = Kernel::of(&desired(&[Node(1, Some(7), &[1]), Node(2, Some(8), &[])]));
    let (association, key) = kernel.0.first_key_value().unwrap();
    let (from, to) = ([192, 0, 2, 2].into(), [192, 0, 2, 1].into());
    assert_eq!(
        *association,
        Association { spi: 0x4993_900d, secret: 0xe4b4_0c1b, mark: MARK, ..Association::between(from, to) }
    );
    assert_eq!(key.0, [210, 96, 195, 87, 246, 79, 126, 186, 71, 248, 118, 91, 45, 79, 247, 108, 92, 27, 192, 215]);
}

#[test]
fn a_third_node_cannot_derive_the_keys_of_a_pair_from_all_that_it_is_told() {
    for (ring, can) in [(&[1][..], true), (&[10], false)] {
        let (one, two) = (Node(1, Some(7), ring), Node(2, Some(8), ring));
        let mut posing = desired(&[two, one]);
        posing.node.esp.private_key = Some(PrivateKey([3; 32]));
        assert_eq!(Kernel::of(&desired(&[one, two])).is_understood_by(&Kernel::of(&posing)), can);
    }
}

#[test]
fn the_mark_of_a_pairs_key_names_the_sender() {
    let kernel = Kernel::of(&desired(&[Node(1, Some(7), &[10]), Node(2, Some(8), &[]), Node(3, Some(9), &[])]));
    let marks: Vec<_> = kernel.0.keys().filter(|it| it.interface.is_none()).map(|it| it.mark).collect();
    assert_eq!(marks, [mark("2"), mark("3")]);
    // SAs outlast the daemon, so no version may change it: SHA-256 of "2" starts with these bytes.
    assert_eq!(mark("2"), 0xd473_5e3a);
}

#[test]
fn peers_share_an_encrypted_network_or_the_way_to_an_encrypted_port() {
    let (a, ingress) = (FIRST_VNI + 10, FIRST_VNI + 1);
    let nodes = [1, 2, 3].map(|number| Node(number, Some(7), &[10]));
    // The networks of the tasks on nodes 1 to 3; "w" is a task of "web" in "b". Then what node 1 accepts from whom.
    for (tasks, is_encrypted, senders) in [
        ("aab", true, &[(2, a)][..]),
        ("baa", true, &[]),
        ("aaw", true, &[(2, a), (3, ingress)]),
        ("aaw", false, &[(2, a)]),
        ("waa", true, &[(2, ingress), (3, ingress)]),
    ] {
        let mut state = desired(&nodes);
        let group = Arc::make_mut(state.groups.get_mut(&0).unwrap());
        (group.services[0].published, group.services[0].encrypted) = (true, is_encrypted);
        for (endpoint, task) in group.endpoints.iter_mut().zip(tasks.chars()) {
            endpoint.network = task.to_string().replace('w', "b");
            endpoint.service = (task == 'w').then(|| "web".to_owned());
        }
        let senders: BTreeSet<_> = senders.iter().map(|(node, vni)| (IpAddr::from([192, 0, 2, *node]), *vni)).collect();
        assert_eq!(Peers::of(&state).senders, senders, "{tasks}");
        let keyed: BTreeSet<_> = Kernel::of(&state).0.keys().map(Association::peer).collect();
        assert_eq!(keyed, senders.iter().map(|(vtep, _)| *vtep).collect(), "{tasks}");
    }
}

#[test]
fn a_restarted_node_gets_new_keys_and_an_absent_one_keeps_its_keys() {
    let (own, other) = (Node(1, Some(7), &[11, 12]), Node(2, Some(8), &[]));
    let mut kernel = Kernel::default();
    assert_eq!(kernel.follow(&[own, other]), ["+receive", "+receive", "+send"]);
    assert!(kernel.follow(&[own, other]).is_empty());
    assert!(kernel.follow(&[own]).is_empty(), "it will be back with the keys it had");
    assert!(kernel.follow(&[own, other]).is_empty());
    assert!(kernel.follow(&[Node(1, Some(7), &[]), other]).is_empty(), "no manager has said the secrets yet");
    let anew = Node(2, Some(9), &[]);
    let replaced = ["+receive", "+receive", "+send", "-receive", "-receive", "-send"];
    assert_eq!(kernel.follow(&[own, anew]), replaced);
    // Once its secret is old, a key goes even if its node is away.
    assert_eq!(kernel.follow(&[Node(1, Some(7), &[12, 13])]), ["-receive", "-send"]);
}

#[test]
fn a_change_of_the_udp_port_keeps_every_key() {
    let mut state = desired(&[Node(1, Some(7), &[10]), Node(2, Some(8), &[])]);
    let mut kernel = Kernel::of(&state);
    for port in [4500, 4501, 0] {
        state.node.esp.udp_port = NonZeroU16::new(port);
        assert_eq!(kernel.apply(&state), ["replace"]);
        assert_eq!(kernel.0.keys().map(|it| it.udp_port).collect::<Vec<_>>(), [None, NonZeroU16::new(port)]);
    }
}

#[test]
fn a_node_behind_a_nat_has_the_keys_of_its_public_address() {
    let (one, two) = (Node(1, Some(7), &[10]), Node(2, Some(8), &[10]));
    let (mut behind, private) = (desired(&[one, two]), IpAddr::from([10, 0, 0, 1]));
    (behind.node.esp.public_vtep, behind.node.vtep) = (Some(behind.node.vtep), private);
    let (behind, other) = (Kernel::of(&behind), Kernel::of(&desired(&[two, one])));
    assert!(behind.is_understood_by(&other) && other.is_understood_by(&behind));
    assert!(behind.0.keys().all(|it| it.from == private || it.to == private));
}

#[test]
fn a_node_that_cannot_encrypt_gets_no_key() {
    let (own, unable) = (Node(1, Some(7), &[1, 10]), Node(2, None, &[]));
    assert!(Kernel::default().follow(&[own, unable]).is_empty());
    assert!(Kernel::default().follow(&[unable, own]).is_empty());
    // Everyone knows the agreement with a key of small order.
    for public_key in [None, Some(PublicKey([0; 32]))] {
        let mut state = desired(&[Node(1, Some(7), &[10]), Node(2, Some(8), &[])]);
        Arc::make_mut(&mut state.nodes)[0].public_key = public_key;
        assert!(Kernel::of(&state).0.is_empty());
    }
}

#[test]
fn secrets_are_never_printed() {
    let printed = format!("{:?}", desired(&[Node(1, Some(7), &[5, 55])]));
    assert!(!printed.contains("555") && !printed.contains("53, 53") && !printed.contains("1, 1, 1"), "{printed}");
}
