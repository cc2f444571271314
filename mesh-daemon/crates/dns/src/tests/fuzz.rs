//! The fuzz target for queries of tasks. It opens no socket.

use hickory_proto::op::MessageType;
use mesh_fuzz::Target;

use super::*;

/// Only a valid query is forwarded. A response parses, matches its query, fits its transport, and tells nothing about
/// another network.
#[test]
fn dns_query() {
    let questions = [
        ("web.", RecordType::ANY),
        ("tasks.web.front.", RecordType::A),
        ("db.stack_back.", RecordType::A),
        ("example.org.", RecordType::AAAA),
        ("10.1.0.10.in-addr.arpa.", RecordType::PTR),
        ("2.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.1.0.0.0.0.0.d.f.ip6.arpa.", RecordType::PTR),
    ];
    let seeds = questions.into_iter().flat_map(|(name, kind)| {
        let (plain, mut extended) = (question(name, kind), question(name, kind));
        extended.set_edns(Edns::new());
        [plain, extended].map(|message| message.to_vec().unwrap())
    });
    let (resolver, view) = (resolver(zone(), Vec::new()), View::new(vec![FRONT]));
    Target::new(seeds).max_heap_bytes(4 << 20).run(move |message| {
        // Only where the resolver has accepted the message: hickory alone would exceed the limit of the heap.
        let query = || Message::from_vec(message).unwrap();
        for transport in [Transport::Udp, Transport::Tcp] {
            match resolver.reply(message, &view, transport) {
                Reply::Now(bytes) => {
                    let response = Message::from_vec(&bytes).unwrap();
                    assert!(message[2] & 0x80 == 0, "a response is answered");
                    assert_eq!((response.metadata.message_type, &bytes[..2]), (MessageType::Response, &message[..2]));
                    assert!(
                        transport == Transport::Tcp
                            || bytes.len() <= 512
                            || bytes.len() <= query().max_payload().into()
                    );
                    assert!(!data(&response).iter().any(|data| data.starts_with("10.0.2.") || data.contains("back")));
                }
                Reply::Forward => assert_eq!(query().queries.len(), 1),
                Reply::Nothing => {}
            }
        }
    });
}
