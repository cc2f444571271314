//! Tests of the addresses that nodes announce.

use std::net::IpAddr;

use super::*;

type Session = rpc::Stream<ManagerMessage>;

/// The source of sessions that cross a NAT or a VPN.
const ELSEWHERE: u8 = 200;

fn ip(host: u8) -> IpAddr {
    [192, 0, 2, host].into()
}

/// The announcement of a node that has one address for everything.
fn at(host: u8) -> Announcement {
    Announcement {
        addr: ip(host).to_string(),
        vteps: vec![ip(host)],
        addresses: vec![ip(host)],
        gossip: Some((ip(host), 7946).into()),
        listens: Some((ip(host), 2377).into()),
        ..Announcement::default()
    }
}

/// A leader and the records of nodes 1 to 3, which have not registered.
struct Swarm {
    store: Store,
    dispatcher: Dispatcher,
    leads: watch::Sender<Option<u64>>,
}

impl Swarm {
    async fn new() -> Self {
        let store = Store::local(Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
        store.update(|tx| (1..4).try_for_each(|id| tx.create(Node::new(node_id(id), Role::Worker)))).await.unwrap();
        let (leads, leading) = watch::channel(Some(1));
        Self { dispatcher: dispatcher(&store, leading), store, leads }
    }

    fn change_leader(&mut self) {
        self.dispatcher = dispatcher(&self.store, self.leads.subscribe());
    }

    async fn register(&self, node: u128, mut announcement: Announcement, source: u8) -> Result<Session, String> {
        announcement.description.hostname = format!("node{node}");
        let description = serde_json::to_vec(&announcement).unwrap().into();
        let hello = AgentMessage::Hello(Hello { description, source: Some(ip(source)), ..Hello::default() });
        let up = futures_util::stream::iter([Ok(hello)]).chain(futures_util::stream::pending()).boxed();
        rpc::Dispatcher::session(&self.dispatcher, worker(node), up).await.map_err(|error| error.to_string())
    }

    async fn refusal(&self, node: u128, announcement: Announcement, source: u8) -> String {
        self.register(node, announcement, source).await.err().unwrap()
    }

    fn node(&self, node: u128) -> Node {
        Node::clone(self.store.view().nodes().get(node_id(node)).unwrap())
    }

    async fn mark_down(&self, node: u128) {
        let down = |node: &mut Node| node.status.state = NodeState::Down;
        self.store.update(|tx| tx.modify::<Node>(node_id(node), down)).await.unwrap();
    }

    /// The nodes that peers know at an address.
    fn members_at(&self, host: u8) -> Vec<u128> {
        let mut assignments = AssignmentSet::default();
        assignments.rebuild(&self.store.view());
        let items = assignments.changes_since(node_id(3), 0).set;
        let members = items.iter().filter_map(|item| match &***item {
            Item::Member(member) if member.vteps.contains(&ip(host)) => Some(member.id.to_u128()),
            _ => None,
        });
        members.collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_older_than_the_previous_release_is_refused_with_the_step_to_take() {
    const STEP: &str = "install mesh 0.4 on it first";
    let (swarm, mut announcement) = (Swarm::new().await, at(1));
    announcement.description.format = mesh_model::format::OLDEST_PEER - 1;
    let refusal = swarm.refusal(1, announcement.clone(), 1).await;
    assert!(refusal.ends_with(STEP) && swarm.node(1).status.message.ends_with(STEP), "{refusal}");
    assert_eq!(swarm.node(1).status.state, NodeState::Down);
    announcement.description.format += 1;
    let _session = swarm.register(1, announcement, 1).await.unwrap();
    assert_eq!((swarm.node(1).status.state, swarm.node(1).status.message), (NodeState::Ready, String::new()));
}

#[tokio::test(start_paused = true)]
async fn an_address_of_a_live_node_is_refused_by_name() {
    let mapped = "::ffff:192.0.2.1".parse().unwrap();
    for (claim, source) in [
        (at(1), 1),
        (at(1), ELSEWHERE),
        (Announcement { vteps: vec![ip(1)], ..at(2) }, 2),
        (Announcement { vteps: vec![ip(2), mapped], ..at(2) }, 2),
        (Announcement { addr: at(1).addr, ..at(2) }, 2),
        (Announcement { gossip: Some((ip(1), 7947).into()), ..at(2) }, 2),
        (Announcement { listens: at(1).listens, ..at(2) }, 2),
    ] {
        let swarm = Swarm::new().await;
        let _holder = swarm.register(1, at(1), ELSEWHERE).await.unwrap();
        let before = swarm.node(1);
        // The record of the first refusal gives no right to the address.
        for _ in 0..2 {
            let refusal = swarm.refusal(2, claim.clone(), source).await;
            assert!(refusal.contains("its address 192.0.2.1 belongs to node node1 ("), "{refusal}");
        }
        assert_eq!((swarm.node(1), swarm.members_at(1)), (before, vec![1]));
        let refused = swarm.node(2);
        let problems: Vec<_> = refused.observed_problems(jiff::Timestamp::UNIX_EPOCH, Duration::ZERO).collect();
        assert!(refused.name() == "node2" && problems[0].message.contains("belongs to node node1"), "{problems:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_clone_is_refused_until_it_restarts_without_its_original() {
    let run = |boot_id, host| Announcement { boot_id, ..at(host) };
    let mut swarm = Swarm::new().await;
    let _original = swarm.register(1, run(1, 1), 1).await.unwrap();
    // A restart, and a move.
    let _restarted = swarm.register(1, run(2, 1), 1).await.unwrap();
    let _moved = swarm.register(1, run(2, 2), 2).await.unwrap();
    assert!(!swarm.node(1).status.has_duplicate);
    for (clone, source) in [(run(3, 3), 3), (run(3, 3), 2), (run(3, 2), ELSEWHERE)] {
        let refusal = swarm.refusal(1, clone, source).await;
        assert!(refusal.contains("192.0.2.2 is accepted"), "{refusal}");
    }
    let problems: Vec<_> = swarm.node(1).observed_problems(jiff::Timestamp::UNIX_EPOCH, Duration::ZERO).collect();
    assert!(problems[0].message.contains("192.0.2.3 is refused") && swarm.members_at(2) == [1], "{problems:?}");
    // It does not win the race to a new leader, even if it has just started.
    swarm.change_leader();
    let late = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        swarm.register(1, run(2, 2), 2).await.unwrap()
    };
    let (_refused, _original) = tokio::join!(swarm.refusal(1, run(5, 3), 3), late);
    swarm.change_leader();
    let waiting = Announcement { is_duplicate: true, ..run(3, 3) };
    swarm.refusal(1, waiting.clone(), 3).await;
    swarm.mark_down(1).await;
    swarm.refusal(1, waiting, 3).await;
    let _successor = swarm.register(1, run(4, 3), 3).await.unwrap();
    assert_eq!((swarm.members_at(3), swarm.node(1).status.has_duplicate), (vec![1], false));
}

#[tokio::test(start_paused = true)]
async fn a_change_of_leader_frees_no_address() {
    let mut swarm = Swarm::new().await;
    drop(swarm.register(1, at(1), ELSEWHERE).await.unwrap());
    swarm.change_leader();
    swarm.refusal(2, at(1), 2).await;
    let _holder = swarm.register(1, at(1), ELSEWHERE).await.unwrap();
    assert_eq!(swarm.members_at(1), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_reinstalled_host_takes_its_address_at_once_or_through_a_nat_when_its_predecessor_is_down() {
    for source in [1, ELSEWHERE] {
        let swarm = Swarm::new().await;
        drop(swarm.register(1, at(1), source).await.unwrap());
        if source == ELSEWHERE {
            swarm.refusal(2, at(1), source).await;
            swarm.mark_down(1).await;
        }
        let _successor = swarm.register(2, at(1), source).await.unwrap();
        assert_eq!((swarm.node(1).status.state, swarm.members_at(1)), (NodeState::Down, vec![2]));
        assert_eq!(swarm.node(2).status.message, "");
        // The old disk is booted again.
        swarm.refusal(1, at(1), source).await;
        assert_eq!(swarm.members_at(1), [2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_returns_gets_its_address_back_from_one_that_is_not_there() {
    let swarm = Swarm::new().await;
    drop(swarm.register(1, at(1), 1).await.unwrap());
    swarm.mark_down(1).await;
    let squatter = swarm.register(2, at(1), 2).await.unwrap();
    let _returned = swarm.register(1, at(1), 1).await.unwrap();
    assert_eq!((swarm.node(2).status.state, swarm.members_at(1)), (NodeState::Down, vec![1]));
    assert!(squatter.collect::<Vec<_>>().await.pop().unwrap().is_err(), "its session ends");
    swarm.refusal(2, at(1), 2).await;
}

#[tokio::test(start_paused = true)]
async fn two_nodes_swap_addresses_without_going_down() {
    let swarm = Swarm::new().await;
    let _sessions = [swarm.register(1, at(1), ELSEWHERE).await, swarm.register(2, at(2), ELSEWHERE).await];
    swarm.refusal(1, at(2), ELSEWHERE).await;
    assert_eq!(swarm.node(1).status.state, NodeState::Ready);
    let _second = swarm.register(2, at(1), ELSEWHERE).await.unwrap();
    let _first = swarm.register(1, at(2), ELSEWHERE).await.unwrap();
    assert_eq!((swarm.members_at(1), swarm.members_at(2)), (vec![2], vec![1]));
}

#[tokio::test(start_paused = true)]
async fn other_addresses_may_be_shared_unless_they_are_exclusive_to_a_node() {
    let swarm = Swarm::new().await;
    let (bridge, floating) = ([172, 17, 0, 1].into(), ip(100));
    let _first =
        swarm.register(1, Announcement { addresses: vec![ip(1), bridge, floating], ..at(1) }, 1).await.unwrap();
    let addresses = vec![ip(2), bridge, floating, ip(1)];
    let _second = swarm.register(2, Announcement { addresses, ..at(2) }, 2).await.unwrap();
    let second = swarm.node(2);
    assert_eq!((second.status.state, second.addresses), (NodeState::Ready, vec![ip(2), bridge, floating]));
    assert!(second.status.message.starts_with("its address 192.0.2.1 is ignored: it belongs to node node1"));
    assert_eq!(swarm.node(1).addresses, [ip(1), bridge, floating]);
}

#[tokio::test(start_paused = true)]
async fn nodes_behind_one_nat_advertise_different_ports_of_it() {
    let swarm = Swarm::new().await;
    let behind = |host, port| Announcement { vteps: vec![ip(host)], gossip: Some((ip(9), port).into()), ..at(9) };
    let _first = swarm.register(1, behind(1, 7946), 9).await.unwrap();
    let _second = swarm.register(2, behind(2, 7947), 9).await.unwrap();
    assert_eq!([1, 2].map(|node| swarm.node(node).status.state), [NodeState::Ready; 2]);
    swarm.refusal(3, behind(3, 7948), ELSEWHERE).await;
}

#[tokio::test(start_paused = true)]
async fn of_two_simultaneous_claims_one_is_granted() {
    let swarm = Swarm::new().await;
    // Both wait for their turn to write after they have seen the address free.
    let _sessions = [swarm.register(1, at(1), ELSEWHERE).await, swarm.register(2, at(2), ELSEWHERE).await];
    let (first, second) = tokio::join!(swarm.register(1, at(7), ELSEWHERE), swarm.register(2, at(7), ELSEWHERE));
    assert_ne!(first.is_ok(), second.is_ok());
    assert_eq!(swarm.members_at(7).len(), 1);
}
