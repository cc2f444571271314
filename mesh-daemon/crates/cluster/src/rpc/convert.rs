//! Conversions between protobuf messages and the types of the service traits.

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use mesh_model::node::Role;
use mesh_model::payload::{Payload, PayloadId};

use super::compression::decompress;
use super::proto::{self, agent_message, manager_message, payload_request, relay_chunk};
use super::service_traits::{AgentMessage, Hello, ManagerAddr, ManagerMessage, PayloadChunk, Stream};
use super::status::{Code, RpcError};

fn incomplete(what: &str) -> RpcError {
    RpcError::new(Code::InvalidArgument, format!("{what} is empty or of a kind that this version does not support"))
}

impl From<AgentMessage> for proto::AgentMessage {
    fn from(message: AgentMessage) -> Self {
        use agent_message::Of;
        let of = match message {
            AgentMessage::Hello(Hello { description, session, version, digest, reads_zstd, source: _ }) => {
                Of::Hello(proto::Hello { description, session, version, fetches_payloads: true, digest, reads_zstd })
            }
            AgentMessage::Statuses { batch, body } => Of::Statuses(proto::Statuses { batch, body }),
            AgentMessage::Applied(version) => Of::Applied(proto::Applied { version }),
            AgentMessage::Heartbeat => Of::Heartbeat(proto::Heartbeat {}),
            AgentMessage::Description(body) => Of::Description(proto::Description { body }),
            AgentMessage::Load(body) => Of::Load(proto::Load { body }),
            AgentMessage::Inventory(body) => Of::Inventory(proto::Inventory { body }),
            AgentMessage::Unknown => return Self { of: None },
        };
        Self { of: Some(of) }
    }
}

impl TryFrom<proto::AgentMessage> for AgentMessage {
    type Error = RpcError;

    fn try_from(message: proto::AgentMessage) -> Result<Self, RpcError> {
        use agent_message::Of;
        let Some(of) = message.of else { return Ok(Self::Unknown) };
        Ok(match of {
            Of::Hello(proto::Hello { description, session, version, fetches_payloads: _, digest, reads_zstd }) => {
                Self::Hello(Hello { description, session, version, digest, reads_zstd, source: None })
            }
            Of::Statuses(proto::Statuses { batch, body }) => Self::Statuses { batch, body },
            Of::Applied(proto::Applied { version }) => Self::Applied(version),
            Of::Heartbeat(proto::Heartbeat {}) => Self::Heartbeat,
            Of::Description(proto::Description { body }) => Self::Description(body),
            Of::Load(proto::Load { body }) => Self::Load(body),
            Of::Inventory(proto::Inventory { body }) => Self::Inventory(body),
        })
    }
}

impl From<ManagerMessage> for proto::ManagerMessage {
    fn from(message: ManagerMessage) -> Self {
        use manager_message::Of;
        let of = match message {
            ManagerMessage::Welcome { session, heartbeat_ms, format } => {
                Of::Welcome(proto::Welcome { session, heartbeat_ms, format })
            }
            ManagerMessage::Assignments { version, since, body } => {
                Of::Assignments(proto::Assignments { version, since, body })
            }
            ManagerMessage::Managers(managers) => {
                Of::Managers(proto::Managers { managers: managers.into_iter().map(Into::into).collect() })
            }
            ManagerMessage::NetworkKeys(body) => Of::NetworkKeys(proto::NetworkKeys { body }),
            ManagerMessage::Renew { roots, now } => Of::Renew(proto::Renew { roots, now }),
            ManagerMessage::StatusesTaken(batch) => Of::StatusesTaken(proto::StatusesTaken { batch }),
            ManagerMessage::Invitation { relay, request } => Of::Invitation(proto::Invitation { relay, request }),
            ManagerMessage::Node(body) => Of::Node(proto::NodeState { body }),
            ManagerMessage::InventoryRequest => Of::InventoryRequest(proto::InventoryRequest {}),
            ManagerMessage::Unknown => return Self { of: None },
        };
        Self { of: Some(of) }
    }
}

impl TryFrom<proto::ManagerMessage> for ManagerMessage {
    type Error = RpcError;

    fn try_from(message: proto::ManagerMessage) -> Result<Self, RpcError> {
        use manager_message::Of;
        let Some(of) = message.of else { return Ok(Self::Unknown) };
        Ok(match of {
            Of::Welcome(proto::Welcome { session, heartbeat_ms, format }) => {
                Self::Welcome { session, heartbeat_ms, format }
            }
            Of::Assignments(proto::Assignments { version, since, body }) => {
                Self::Assignments { version, since, body: decompress(body)? }
            }
            Of::Managers(proto::Managers { managers }) => {
                Self::Managers(managers.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?)
            }
            Of::NetworkKeys(proto::NetworkKeys { body }) => Self::NetworkKeys(body),
            Of::Renew(proto::Renew { roots, now }) => Self::Renew { roots, now },
            Of::StatusesTaken(proto::StatusesTaken { batch }) => Self::StatusesTaken(batch),
            Of::Invitation(proto::Invitation { relay, request }) => Self::Invitation { relay, request },
            Of::Node(proto::NodeState { body }) => Self::Node(body),
            Of::InventoryRequest(proto::InventoryRequest {}) => Self::InventoryRequest,
        })
    }
}

impl From<ManagerAddr> for proto::Manager {
    fn from(ManagerAddr { node, address, leader }: ManagerAddr) -> Self {
        Self { node: node.to_string(), address, leader }
    }
}

impl TryFrom<proto::Manager> for ManagerAddr {
    type Error = RpcError;

    fn try_from(proto::Manager { node, address, leader }: proto::Manager) -> Result<Self, RpcError> {
        Ok(Self { node: id(&node)?, address, leader })
    }
}

impl proto::PayloadRequest {
    pub(super) fn new(payload: PayloadId, offset: u64) -> Self {
        let of = match payload {
            PayloadId::Secret(id) => payload_request::Of::Secret(id.to_string()),
            PayloadId::Config(id) => payload_request::Of::Config(id.to_string()),
        };
        Self { of: Some(of), offset }
    }

    pub(super) fn payload(&self) -> Result<PayloadId, RpcError> {
        match self.of.as_ref().ok_or_else(|| incomplete("payload request"))? {
            payload_request::Of::Secret(secret) => Ok(PayloadId::Secret(id(secret)?)),
            payload_request::Of::Config(config) => Ok(PayloadId::Config(id(config)?)),
        }
    }
}

impl From<PayloadChunk> for proto::PayloadChunk {
    fn from(PayloadChunk { data, size, is_template }: PayloadChunk) -> Self {
        Self { data: data.0.into(), size, is_template }
    }
}

impl From<proto::PayloadChunk> for PayloadChunk {
    fn from(proto::PayloadChunk { data, size, is_template }: proto::PayloadChunk) -> Self {
        Self { data: Payload(data.into()), size, is_template }
    }
}

/// Parses an id received from the peer.
pub(super) fn id<Id: std::str::FromStr>(text: &str) -> Result<Id, RpcError>
where
    Id::Err: std::fmt::Display,
{
    text.parse().map_err(|error: Id::Err| RpcError::new(Code::InvalidArgument, error.to_string()))
}

impl proto::RelayChunk {
    fn data(data: Bytes) -> Self {
        Self { of: Some(relay_chunk::Of::Data(data)) }
    }

    /// The last chunk of a failed stream.
    fn failed(why: String) -> Self {
        Self { of: Some(relay_chunk::Of::Failed(why)) }
    }

    /// The chunk's data. Any other kind of chunk is an error in mid-stream.
    fn read(self) -> Result<Bytes, RpcError> {
        match self.of {
            Some(relay_chunk::Of::Data(data)) => Ok(data),
            Some(relay_chunk::Of::Failed(why)) => Err(RpcError::new(Code::Aborted, why)),
            Some(relay_chunk::Of::Relay(_) | relay_chunk::Of::Ask(_)) => {
                Err(RpcError::new(Code::InvalidArgument, "unexpected header in the middle of a stream"))
            }
            None => Err(incomplete("stream chunk")),
        }
    }
}

/// Encodes a byte stream as chunks, after an optional header. An error becomes the last chunk.
pub(super) fn chunks(
    head: Option<proto::RelayChunk>,
    data: Stream<Bytes>,
) -> impl futures_util::Stream<Item = proto::RelayChunk> + Send {
    stream::iter(head).chain(until_error(data).map(|chunk| match chunk {
        Ok(data) => proto::RelayChunk::data(data),
        Err(rpc_error) => proto::RelayChunk::failed(rpc_error.text),
    }))
}

/// Decodes chunks into bytes; ends after the first error.
pub(super) fn bytes(messages: tonic::Streaming<proto::RelayChunk>) -> Stream<Bytes> {
    until_error(messages.map(|message| message.map_err(RpcError::from).and_then(proto::RelayChunk::read)))
}

/// Decodes a stream of messages; ends after the first error.
pub(super) fn decode_stream<M, T>(messages: tonic::Streaming<M>) -> Stream<T>
where
    M: Send + 'static,
    T: TryFrom<M, Error = RpcError> + Send + 'static,
{
    until_error(messages.map(|message| message.map_err(RpcError::from).and_then(T::try_from)))
}

fn until_error<T: Send + 'static>(
    items: impl futures_util::Stream<Item = Result<T, RpcError>> + Send + 'static,
) -> Stream<T> {
    items
        .scan(false, |ended, item| {
            let over = *ended;
            *ended = item.is_err();
            std::future::ready((!over).then_some(item))
        })
        .boxed()
}

/// The role's name on the wire.
pub(super) fn role_name(role: Role) -> &'static str {
    match role {
        Role::Worker => "worker",
        Role::Manager => "manager",
    }
}

/// Parses a role name.
pub(super) fn role(name: &str) -> Result<Role, RpcError> {
    let all = [Role::Worker, Role::Manager];
    let found = all.into_iter().find(|role| role_name(*role) == name);
    found.ok_or_else(|| {
        RpcError::new(Code::InvalidArgument, format!("invalid role \"{name}\": expected worker or manager"))
    })
}
