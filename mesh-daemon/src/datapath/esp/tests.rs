use std::collections::{BTreeMap, BTreeSet};

use super::keys::{Association, Change, Key, plan};
use crate::datapath::Desired;

/// A node of a cluster: its number, its salt, and which secrets it has heard of.
#[derive(Clone, Copy)]
struct Node(u8, Option<u32>, &'static [u8]);

/// The state of the first of these nodes.
fn desired(nodes: &[Node]) -> Desired {
    let salt = |salt: Option<u32>| salt.map(|salt| format!("salt = {salt}\n")).unwrap_or_default();
    let mut text = String::new();
    for Node(number, its_salt, secrets) in nodes {
        let place = if text.is_empty() { "[node]" } else { "[[nodes]]" };
        text += &format!("{place}\nname = \"{number}\"\nvtep = \"192.0.2.{number}\"\n{}", salt(*its_salt));
        if place == "[node]" {
            let secrets: Vec<_> = secrets.iter().map(|secret| secret.to_string().repeat(32)).collect();
            text += &format!("uplinks = [\"eth0\"]\nsecrets = {secrets:?}\n");
        }
    }
    toml::from_str(&text).unwrap()
}

/// The keys of a kernel.
#[derive(Default)]
struct Kernel(BTreeMap<Association, Key>);

impl Kernel {
    /// Follows a state; each step as `+` or `-` and what it is for.
    fn follow(&mut self, nodes: &[Node]) -> Vec<&'static str> {
        let changes = plan(&desired(nodes), &self.0.keys().copied().collect::<BTreeSet<_>>());
        let step = |change: Change| match change {
            Change::Add(association, key) => {
                assert!(self.0.insert(association, key).is_none(), "{association:?} is there");
                if association.interface.is_none() { "+receive" } else { "+send" }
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
        let received = |(association, key): (&Association, &Key)| {
            other.0.get(&Association { interface: None, ..*association }) == Some(key)
        };
        sent.into_iter().all(received)
    }
}

#[test]
fn a_change_of_secrets_loses_no_packet_whichever_node_receives_it_first() {
    let rings: [&[u8]; 5] = [&[1], &[1, 2], &[1, 2, 3], &[2, 3, 4], &[3, 4, 5]];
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
fn a_restarted_node_gets_new_keys_and_an_absent_one_keeps_its_keys() {
    let (own, other) = (Node(1, Some(7), &[1, 2]), Node(2, Some(8), &[]));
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
    assert_eq!(kernel.follow(&[Node(1, Some(7), &[2, 3])]), ["-receive", "-send"]);
}

#[test]
fn who_cannot_encrypt_gets_no_key() {
    let (own, unable) = (Node(1, Some(7), &[1]), Node(2, None, &[]));
    assert!(Kernel::default().follow(&[own, unable]).is_empty());
    assert!(Kernel::default().follow(&[unable, own]).is_empty());
}

#[test]
fn secrets_are_never_printed() {
    assert!(!format!("{:?}", desired(&[Node(1, Some(7), &[5])])).contains("555"));
}
