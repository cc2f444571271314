//! Answers queries from the zone. Opens no sockets: external names go to [`Forwarder`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use mesh_base::report::chain;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use tokio::time::Instant;

use super::exchange::Transport;
use super::forwarder::{ForwardError, Forwarder, TaskQueries, TaskServers};
use super::zone::{Kind, LookupResult, NetworkKey, Zone};

/// TTL of task addresses, in seconds. Load balancing drops a task much sooner.
const TASK_TTL: u32 = 2;
/// TTL of VIPs, in seconds.
const VIP_TTL: u32 = 5;
/// UDP payload limit for clients without EDNS (RFC 1035 section 4.2.1).
const DEFAULT_UDP_BYTES: u16 = 512;
/// Maximum UDP payload. Responses cross only the loopback interface.
const MAX_UDP_BYTES: u16 = 4096;
const HEADER: usize = 12;
/// The addresses for which a task's view knows the name that was asked. A further one replaces the lowest.
const MAX_GIVEN: usize = 256;
/// The names without an answer that a view knows. A further one replaces the oldest.
const MAX_UNRESOLVED: usize = 16;

/// The networks visible to one task, in lookup order, and its upstream servers.
#[derive(Debug, Default)]
pub struct View {
    networks: ArcSwap<Vec<NetworkKey>>,
    /// The stack of the task, in lower case; empty if it is in none.
    stack: String,
    /// The task's names in lower case, each with its addresses.
    own: ArcSwap<Vec<(String, Vec<IpAddr>)>>,
    /// See [`View::set_starting`].
    starting: ArcSwap<Vec<(String, Vec<IpAddr>)>>,
    queries: TaskQueries,
    /// The name for which the task last got each address from the zone.
    given: Mutex<BTreeMap<IpAddr, Arc<str>>>,
    /// When each name last failed, and whether the upstream servers were silent then.
    unresolved: Mutex<BTreeMap<String, (Instant, bool)>>,
}

impl View {
    /// A view of these networks.
    pub fn new(networks: Vec<NetworkKey>) -> Self {
        Self { networks: ArcSwap::from_pointee(networks), ..Self::default() }
    }

    /// Forwards to these servers, if there are any, instead of the host's.
    #[must_use]
    pub fn with_servers(self, servers: TaskServers) -> Self {
        Self { queries: TaskQueries::new(Some(servers)), ..self }
    }

    /// Prefers the services of this stack.
    #[must_use]
    pub fn in_stack(self, stack: &str) -> Self {
        Self { stack: stack.to_ascii_lowercase(), ..self }
    }

    /// Answers these names with the task's own addresses while the zone has none for them. In Swarm a task has its records before its
    /// program can ask; here the managers first have to learn that it runs.
    pub fn set_own(&self, own: Vec<(String, Vec<IpAddr>)>) {
        self.own
            .store(Arc::new(own.into_iter().map(|(name, addresses)| (name.to_ascii_lowercase(), addresses)).collect()));
    }

    /// Adds these addresses where one of these names stands for tasks.
    pub fn set_starting(&self, starting: Vec<(String, Vec<IpAddr>)>) {
        self.starting.store(Arc::new(starting));
    }

    fn with_starting(&self, name: &str, mut found: LookupResult) -> LookupResult {
        let starting = self.starting.load();
        if let Some((_, more)) =
            starting.iter().find(|(own, _)| found.kind == Kind::Task && own.eq_ignore_ascii_case(name))
        {
            found.addresses.retain(|address| !more.contains(address));
            found.addresses.extend(more);
        }
        found
    }

    fn find_own(&self, name: &str) -> Option<LookupResult> {
        let addresses = self.own.load().iter().find(|(own, _)| own == name)?.1.clone();
        Some(LookupResult { kind: Kind::Task, addresses })
    }

    fn remember(&self, name: &str, addresses: impl Iterator<Item = IpAddr>) {
        let (name, mut given) = (Arc::from(name), self.given.lock());
        for address in addresses.take(MAX_GIVEN) {
            if given.len() == MAX_GIVEN && !given.contains_key(&address) {
                given.pop_first();
            }
            given.insert(address, Arc::clone(&name));
        }
    }

    /// A label that a search domain has completed is resolved after all.
    fn forget_failure(&self, message: &[u8]) {
        if self.unresolved.lock().is_empty() {
            return;
        }
        let Some(name) = asked_name(message) else { return };
        let label = name.split('.').next();
        self.unresolved.lock().retain(|failed, _| *failed != name && Some(failed.as_str()) != label);
    }

    /// A name with dots is no service's, so it counts only if no server has answered.
    fn remember_failure(&self, message: &[u8], is_unanswered: bool) {
        let counts = |name: &String| !name.is_empty() && (is_unanswered || !name.contains('.'));
        let Some(name) = asked_name(message).filter(counts) else { return };
        let mut unresolved = self.unresolved.lock();
        unresolved.insert(name, (Instant::now(), is_unanswered));
        if unresolved.len() > MAX_UNRESOLVED {
            let oldest = unresolved.iter().min_by_key(|(_, at)| **at).map(|(name, _)| name.clone());
            unresolved.retain(|name, _| Some(name) != oldest.as_ref());
        }
    }

    /// The names that have failed, each with its age and whether the upstream servers were silent.
    pub fn unresolved(&self) -> Vec<(String, Duration, bool)> {
        self.unresolved
            .lock()
            .iter()
            .map(|(name, (at, is_unanswered))| (name.clone(), at.elapsed(), *is_unanswered))
            .collect()
    }

    /// A view that has only the failed names, for a task that has ended. None if there are none.
    pub fn remains(&self) -> Option<Self> {
        let unresolved = self.unresolved.lock().clone();
        (!unresolved.is_empty()).then(|| Self { unresolved: Mutex::new(unresolved), ..Self::default() })
    }

    /// Replaces the visible networks.
    pub fn set(&self, networks: Vec<NetworkKey>) {
        self.networks.store(Arc::new(networks));
    }
}

/// Query counts by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Answered from the zone.
    pub answered: u64,
    /// Answered by an upstream server.
    pub forwarded: u64,
    /// Every upstream server failed, refused or timed out.
    pub failed: u64,
    /// SERVFAIL because too many queries were in flight.
    pub refused: u64,
    /// Not a valid query: dropped, or answered with FORMERR.
    pub malformed: u64,
}

impl Counters {
    /// Each count with the name of its outcome.
    pub fn by_outcome(self) -> [(&'static str, u64); 5] {
        let Self { answered, forwarded, failed, refused, malformed } = self;
        [
            ("answered", answered),
            ("forwarded", forwarded),
            ("failed", failed),
            ("refused", refused),
            ("malformed", malformed),
        ]
    }
}

#[derive(Debug, Default)]
struct AtomicCounters {
    answered: AtomicU64,
    forwarded: AtomicU64,
    failed: AtomicU64,
    refused: AtomicU64,
    malformed: AtomicU64,
}

/// The resolver shared by all tasks of a node.
pub struct Resolver {
    zone: Arc<Zone>,
    forwarder: Forwarder,
    rng: Mutex<StdRng>,
    counters: AtomicCounters,
}

/// The action to take for a received message.
#[derive(Debug)]
pub(super) enum Reply {
    /// Send this response.
    Now(Vec<u8>),
    /// Forward the query upstream.
    Forward,
    /// Drop the message.
    Nothing,
}

/// The result of a zone lookup.
enum Verdict {
    Records(Vec<Record>),
    NoSuchName,
    External,
}

impl Resolver {
    /// Creates a resolver. `rng` shuffles task addresses for DNS round robin.
    pub fn new(zone: Arc<Zone>, forwarder: Forwarder, rng: StdRng) -> Self {
        Self { zone, forwarder, rng: Mutex::new(rng), counters: AtomicCounters::default() }
    }

    /// Returns the query counts.
    pub fn counters(&self) -> Counters {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        Counters {
            answered: read(&self.counters.answered),
            forwarded: read(&self.counters.forwarded),
            failed: read(&self.counters.failed),
            refused: read(&self.counters.refused),
            malformed: read(&self.counters.malformed),
        }
    }

    /// The name for which these tasks of one service got an address, if none of them would get it for its name again.
    pub fn former_name(&self, views: &[Arc<View>], address: IpAddr) -> Option<String> {
        let given = views.iter().filter_map(|view| Some((view, Arc::clone(view.given.lock().get(&address)?))));
        let mut former = None;
        for (view, name) in given {
            let found = self.find(view, &name, |other| other.is_ipv4() == address.is_ipv4());
            if found.is_some_and(|found| found.addresses.contains(&address)) {
                return None;
            }
            former = Some(name.to_string());
        }
        former
    }

    /// Resolves a message against the networks of `view`.
    pub(super) fn reply(&self, message: &[u8], view: &View, transport: Transport) -> Reply {
        let Some(request) = decode(message) else {
            add(&self.counters.malformed);
            return format_error(message).map_or(Reply::Nothing, Reply::Now);
        };
        if request.metadata.message_type != MessageType::Query {
            add(&self.counters.malformed);
            return Reply::Nothing; // replying to a response could start a loop
        }
        let code = match (request.metadata.op_code, request.queries.as_slice()) {
            (OpCode::Query, [_]) if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) => {
                ResponseCode::BADVERS
            }
            (OpCode::Query, [query]) => match self.lookup(query, view) {
                Verdict::Records(records) => {
                    add(&self.counters.answered);
                    return encode(&request, ResponseCode::NoError, records, transport);
                }
                Verdict::NoSuchName => {
                    add(&self.counters.answered);
                    ResponseCode::NXDomain
                }
                Verdict::External => return Reply::Forward,
            },
            (OpCode::Query, _) => {
                add(&self.counters.malformed);
                ResponseCode::FormErr
            }
            _ => ResponseCode::NotImp,
        };
        encode(&request, code, Vec::new(), transport)
    }

    /// Forwards a query upstream. Returns an error response if that fails.
    pub(super) async fn forward(&self, message: &[u8], view: &View, transport: Transport) -> Option<Vec<u8>> {
        let is_overlay = |server| self.zone.has_address(&view.networks.load(), server);
        match self.forwarder.query(message, transport, &view.queries, is_overlay).await {
            Ok(answer) => {
                add(&self.counters.forwarded);
                // RFC 1035 section 4.1.1: RCODE is the lower half of the fourth byte.
                if answer.get(3).is_some_and(|flags| flags & 0xf != 0) {
                    view.remember_failure(message, false);
                } else {
                    view.forget_failure(message);
                }
                Some(answer)
            }
            Err(ForwardError::Busy) => self.refuse(message),
            Err(error @ (ForwardError::NoServer | ForwardError::Unanswered { .. })) => {
                tracing::debug!(error = chain(&error), "dns: failed to forward query");
                add(&self.counters.failed);
                view.remember_failure(message, matches!(error, ForwardError::Unanswered { .. }));
                failure(message, unanswered_code)
            }
        }
    }

    /// Builds the SERVFAIL response for a query over the in-flight limit.
    pub(super) fn refuse(&self, message: &[u8]) -> Option<Vec<u8>> {
        add(&self.counters.refused);
        failure(message, |_| ResponseCode::ServFail)
    }

    fn lookup(&self, query: &Query, view: &View) -> Verdict {
        if query.query_class != DNSClass::IN {
            return Verdict::External;
        }
        let reversed = query.name.parse_arpa_name().ok();
        if let Some(reversed) = reversed.filter(|net| net.prefix_len() == net.max_prefix_len()) {
            return self.lookup_reverse(query, &view.networks.load(), reversed.addr());
        }
        let name = query.name.to_ascii().to_ascii_lowercase();
        let name = name.strip_suffix('.').unwrap_or(&name);
        let is_queried = |address: &IpAddr| match query.query_type {
            RecordType::A => address.is_ipv4(),
            RecordType::AAAA => address.is_ipv6(),
            _ => true,
        };
        let Some(found) = self.find(view, name, is_queried) else { return Verdict::External };
        if matches!(query.query_type, RecordType::A | RecordType::AAAA) {
            view.remember(name, found.addresses.iter().copied().filter(is_queried));
        }
        Verdict::Records(self.records(query, found))
    }

    fn find(&self, view: &View, name: &str, is_queried: impl Fn(&IpAddr) -> bool + Copy) -> Option<LookupResult> {
        // RFC 6761 section 6.3: a resolver answers for localhost itself.
        let localhost =
            || (name == "localhost").then(|| LookupResult { kind: Kind::Vip, addresses: LOCALHOST.to_vec() });
        match self.zone.find(&view.networks.load(), &view.stack, name, is_queried).or_else(localhost) {
            Some(found) if !found.addresses.is_empty() => Some(view.with_starting(name, found)),
            found => view.find_own(name).or(found),
        }
    }

    fn lookup_reverse(&self, query: &Query, networks: &[NetworkKey], address: IpAddr) -> Verdict {
        let named = self.zone.find_reverse(networks, address).and_then(|name| Name::from_str(&name).ok());
        match named {
            Some(name) if matches!(query.query_type, RecordType::PTR | RecordType::ANY) => {
                Verdict::Records(vec![Record::from_rdata(query.name.clone(), TASK_TTL, RData::PTR(PTR(name)))])
            }
            Some(_) => Verdict::Records(Vec::new()),
            None if self.zone.has_address(networks, address) => Verdict::NoSuchName,
            None => Verdict::External,
        }
    }

    /// The records of the queried type. A known name without such records gets NODATA, not NXDOMAIN (RFC 2308 section
    /// 2).
    fn records(&self, query: &Query, found: LookupResult) -> Vec<Record> {
        let (ttl, mut addresses) = match found.kind {
            Kind::Vip => (VIP_TTL, found.addresses),
            Kind::Task => (TASK_TTL, found.addresses),
        };
        if found.kind == Kind::Task && addresses.len() > 1 {
            addresses.shuffle(&mut *self.rng.lock());
        }
        let record = |address| {
            let data = match (address, query.query_type) {
                (IpAddr::V4(v4), RecordType::A | RecordType::ANY) => RData::A(A(v4)),
                (IpAddr::V6(v6), RecordType::AAAA | RecordType::ANY) => RData::AAAA(AAAA(v6)),
                _ => return None,
            };
            Some(Record::from_rdata(query.name.clone(), ttl, data))
        };
        addresses.into_iter().filter_map(record).collect()
    }
}

const LOCALHOST: [IpAddr; 2] = [IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), IpAddr::V6(std::net::Ipv6Addr::LOCALHOST)];

fn add(count: &AtomicU64) {
    count.fetch_add(1, Ordering::Relaxed);
}

/// `LABEL` and `tasks.LABEL` most likely name a missing service, and servers such as systemd-resolved refuse single
/// labels. NXDOMAIN lets the client go on to its search domains without retries.
fn unanswered_code(request: &Message) -> ResponseCode {
    let labels: Vec<_> = request.queries.iter().flat_map(|query| query.name.iter()).collect();
    match labels[..] {
        [_] => ResponseCode::NXDomain,
        [first, _] if first.eq_ignore_ascii_case(b"tasks") => ResponseCode::NXDomain,
        _ => ResponseCode::ServFail,
    }
}

/// Decodes a message. hickory reserves memory for as many entries as the header announces, 50 MB for twelve bytes, so
/// the counts are compared with the length first.
fn decode(message: &[u8]) -> Option<Message> {
    // RFC 1035 section 4.1: the shortest question, and the shortest record of each section.
    const MIN_ENTRY_BYTES: [usize; 4] = [5, 11, 11, 11];
    let counts = message.get(4..HEADER)?.as_chunks().0.iter().map(|count| usize::from(u16::from_be_bytes(*count)));
    let announced: usize = counts.zip(MIN_ENTRY_BYTES).map(|(count, bytes)| count * bytes).sum();
    (HEADER + announced <= message.len()).then(|| Message::from_vec(message).ok()).flatten()
}

fn encode(request: &Message, code: ResponseCode, records: Vec<Record>, transport: Transport) -> Reply {
    let mut answer = Message::response(request.metadata.id, request.metadata.op_code);
    answer.metadata.recursion_desired = request.metadata.recursion_desired;
    answer.metadata.recursion_available = true;
    answer.metadata.authoritative = matches!(code, ResponseCode::NoError | ResponseCode::NXDomain);
    answer.metadata.response_code = code;
    answer.add_queries(request.queries.iter().cloned());
    answer.add_answers(records);
    if request.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(MAX_UDP_BYTES).set_version(0).set_rcode_high(code.high());
        answer.set_edns(edns);
    }
    let limit = match transport {
        Transport::Udp => request.max_payload().clamp(DEFAULT_UDP_BYTES, MAX_UDP_BYTES),
        Transport::Tcp => u16::MAX,
    };
    fit(answer, usize::from(limit)).map_or(Reply::Nothing, Reply::Now)
}

/// Encodes a message, dropping answers beyond `limit` and then setting the TC bit (RFC 2181 section 9).
fn fit(mut message: Message, limit: usize) -> Option<Vec<u8>> {
    loop {
        let bytes = message.to_vec().ok()?;
        if bytes.len() <= limit || message.answers.is_empty() {
            return (bytes.len() <= limit).then_some(bytes);
        }
        message.metadata.truncation = true;
        let kept = message.answers.len() * limit / bytes.len();
        message.answers.truncate(kept.min(message.answers.len() - 1));
    }
}

/// The name in a query, in lower case and without `tasks.`.
fn asked_name(message: &[u8]) -> Option<String> {
    let name = decode(message)?.queries.pop()?.name.to_ascii().to_ascii_lowercase();
    Some(name.trim_start_matches("tasks.").trim_end_matches('.').to_owned())
}

/// Builds a FORMERR response for an unparsable message, if it has a query header.
fn format_error(message: &[u8]) -> Option<Vec<u8>> {
    header_only(message, ResponseCode::FormErr)
}

/// Builds an error response.
fn failure(message: &[u8], code: fn(&Message) -> ResponseCode) -> Option<Vec<u8>> {
    let Some(request) = decode(message) else {
        return header_only(message, ResponseCode::ServFail);
    };
    match encode(&request, code(&request), Vec::new(), Transport::Udp) {
        Reply::Now(answer) => Some(answer),
        Reply::Forward | Reply::Nothing => None,
    }
}

fn header_only(message: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    const QR_BIT: u8 = 0x80;
    if message.len() < HEADER || message[2] & QR_BIT != 0 {
        return None;
    }
    let id = u16::from_be_bytes([message[0], message[1]]);
    Message::error_msg(id, OpCode::Query, code).to_vec().ok()
}

#[test]
fn a_view_remembers_a_bounded_number_of_addresses_and_failures() {
    let view = View::default();
    let query = |name: String| {
        Message::query().add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A)).to_vec().unwrap()
    };
    for number in 0..=MAX_GIVEN as u32 {
        view.remember("web", std::iter::once(IpAddr::from(number.to_be_bytes())));
        view.remember_failure(&query(format!("db{number}")), false);
    }
    assert_eq!((view.given.lock().len(), view.unresolved().len()), (MAX_GIVEN, MAX_UNRESOLVED));
    view.forget_failure(&query(format!("db{MAX_GIVEN}.example.com.")));
    assert_eq!(view.unresolved().len(), MAX_UNRESOLVED - 1);
}
