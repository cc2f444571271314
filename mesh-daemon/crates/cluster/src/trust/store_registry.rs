//! Implements [`Registry`] for the store.

use mesh_model::cluster::Cluster;
use mesh_model::cluster::IMPORT_LABEL;
use mesh_model::encryption::PAIRS_FORMAT;
use mesh_model::id::NodeId;
use mesh_model::node::{Certificate, Node};
use mesh_store::{Error, Store, Tx};

use super::authority::{ClusterTrust, JoiningNode, RegisteredNode, Registry};
use crate::ca::{self, Peer};
use crate::rpc::{Code, RpcError, async_trait};

/// Reads from the local replica and writes through Raft.
#[async_trait]
impl Registry for Store {
    fn trusted(&self) -> Result<ClusterTrust, RpcError> {
        let view = self.view();
        let missing = || RpcError::new(Code::Unavailable, "this manager has not received the cluster state yet");
        let cluster = view.cluster().ok_or_else(missing)?;
        let validity = cluster.spec.ca.node_cert_expiry;
        let lock = ca::UnlockKey::from_slice(&cluster.unlock_key.0);
        Ok(ClusterTrust { cluster: cluster.id, ca: cluster.root_ca.clone(), validity, lock })
    }

    fn node(&self, node: NodeId) -> RegisteredNode {
        let view = self.view();
        if let Some(known) = view.nodes().get(node) {
            return RegisteredNode::Known { role: known.role, not_after: known.certificate.not_after };
        }
        match view.cluster().and_then(|cluster| cluster.removed_nodes.iter().find(|it| it.node_id == node)) {
            Some(removed) if removed.is_by_user => RegisteredNode::RemovedByUser,
            Some(_) => RegisteredNode::Removed,
            None => RegisteredNode::Unknown,
        }
    }

    async fn admit(&self, joining: JoiningNode) -> Result<(), RpcError> {
        let (view, unfit) = (self.view(), |why| RpcError::new(Code::FailedPrecondition, why));
        view.cluster().map_or(Ok(()), |cluster| cluster.is_read_by(joining.format)).map_err(unfit)?;
        if let Some(vtep) = joining.data_path {
            Node::check_tunnels(&[vtep], view.nodes().iter().map(AsRef::as_ref)).map_err(unfit)?;
        }
        let mut node = Node::new(joining.node, joining.role);
        // The hosts of an import have had clear traffic under Docker, and must keep it if they cannot encrypt.
        let strict = view
            .cluster()
            .filter(|it| it.format >= PAIRS_FORMAT && !it.spec.annotations.labels.contains_key(IMPORT_LABEL));
        if let Some(cluster) = strict {
            cluster
                .encrypt()
                .check(view.nodes().iter().map(AsRef::as_ref), joining.data_path.as_slice())
                .map_err(unfit)?;
            node.encrypts_at_once = true;
        }
        node.spec.availability = joining.availability;
        node.certificate = joining.certificate;
        node.status.addr = joining.from.ip().to_canonical().to_string();
        let issued = node.certificate.certificate.clone();
        let update = |tx: &mut Tx| {
            check_issuer(tx, &issued)?;
            tx.create(node.clone())
        };
        self.update(update).await.map_err(refuse)
    }

    async fn renewed(&self, node: NodeId, certificate: Certificate) -> Result<(), RpcError> {
        let update = |tx: &mut Tx| {
            check_issuer(tx, &certificate.certificate)?;
            tx.modify::<Node>(node, |node| node.certificate = certificate.clone())
        };
        self.update(update).await.map_err(refuse)
    }
}

/// Rejects a certificate of an outgoing root. A lagging manager may sign one during a rotation, which does not wait for
/// unregistered nodes, so the certificate would soon be invalid.
fn check_issuer(tx: &mut Tx, issued: &str) -> Result<(), Error> {
    let Some(cluster) = tx.cluster().cloned() else { return Ok(()) };
    let leaf = pem::parse(issued).ok().and_then(|leaf| Peer::from_certificate(leaf.contents()).ok());
    if !leaf.is_some_and(|leaf| ca::is_current(&cluster.root_ca, &leaf)) {
        return Err(Error::Refused(
            "a root CA rotation started while the certificate was being issued: try again".to_owned(),
        ));
    }
    tx.require::<Cluster>(cluster.id)
}

fn refuse(error: Error) -> RpcError {
    let code = match &error {
        Error::NotFound { .. } => Code::NotFound,
        Error::OutOfSequence | Error::Rejected(_) | Error::Refused(_) => Code::Aborted,
        Error::Propose(_) => Code::Unavailable,
        Error::TooManyChanges | Error::TooManyBytes { .. } | Error::Encode { .. } | Error::Convert { .. } => {
            Code::Internal
        }
    };
    RpcError::new(code, error.to_string())
}
