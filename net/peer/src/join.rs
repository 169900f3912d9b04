//! The join protocol, by which a new node obtains the settings and keys of an existing cluster.
//!
//! Before a new node creates its store, it needs the cluster's [`JoinBundle`]: the PG count, the
//! root credentials and the encryption keys. It takes that of a running sibling
//! ([`NodePort::sibling_bundle`](crate::NodePort::sibling_bundle)), or else asks another host:
//!
//! - A node that knows the cluster secret opens an ordinary control connection to each seed and
//!   requests the bundle ([`fetch_bundle`]). If no seed has a cluster, the node is one of the
//!   initial nodes, and derives its keys from the secret.
//! - A node that has only a join token has no certificate. It connects to the join channel,
//!   verifies the server against the certificate authority in the token, and presents the token. It
//!   receives the bundle and the cluster secret ([`redeem_token`]).
//!
//! Keys are thus sent only over TLS, only by a node that knows the secret, and only to a client
//! that has the secret or a valid token. They never pass through Raft, whose log would retain them.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use stria_base::Secret;
use stria_placement::NodeId;
use stria_supervisor::Heartbeat;
use tokio::{io::AsyncWriteExt, net::TcpStream, task::JoinSet, time::timeout};
use tokio_rustls::{TlsAcceptor, client::TlsStream};

use crate::{
    CONTROL_CHANNEL, JOIN_CHANNEL, clock,
    connections::connect,
    endpoint::Endpoint,
    error::PeerError,
    frames::{self, Envelope, Message, MessageKind, to_json},
    heartbeats::{HeartbeatCodec, HostHeader, HostHeartbeat},
    identity::{self, Identity},
    token::{self, CREDENTIAL_BYTES, JoinToken, TokenError},
};

/// Time to wait for a bundle from the seeds. The bootstrap of a new cluster is delayed by up to
/// this long.
const BUNDLE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time to wait for a node's response to a join token.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings and key files that must be identical on all nodes, and that are not stored in Raft.
#[derive(Clone, Serialize, Deserialize)]
pub struct JoinBundle {
    /// The number of PGs.
    pub pg_count: u16,
    /// The ids of the root encryption keys.
    pub key_ids: Vec<String>,
    /// A hash of this node's root credentials. It is sent in heartbeats, not with the bundle.
    #[serde(skip)]
    pub root_credentials_hash: u64,
    /// The contents of the shared files in the data directory, by file name.
    pub files: BTreeMap<String, String>,
}

/// A failure to redeem a join token.
#[derive(Debug, thiserror::Error)]
pub enum RedeemError {
    /// A node of the cluster rejected the token.
    #[error("the cluster rejected the join token: {0}; create a new one with `stria cluster token`")]
    Rejected(#[source] TokenError),
    /// No node responded. The text lists each address with its error.
    #[error(
        "no node of the cluster responded: {0}; check that the nodes are running and their node ports are reachable. If their addresses or the cluster secret have changed, create a new token with `stria cluster token`"
    )]
    NoResponse(String),
}

/// The response to a join token.
#[derive(Serialize, Deserialize)]
enum TokenResponse {
    Accepted { secret: String, bundle: JoinBundle },
    Rejected(TokenError),
}

/// Opens a control connection outside any port, and announces `nodes` on it. Returns the connection
/// and the peer's heartbeat.
async fn handshake(
    address: &str,
    identity: &Identity,
    nodes: &[NodeId],
) -> Result<(TlsStream<TcpStream>, HostHeartbeat), PeerError> {
    let mut stream = connect(address, CONTROL_CHANNEL, identity.client.clone()).await?;
    let nodes = nodes.iter().map(|node| Arc::new(Heartbeat { node: *node, ..Heartbeat::default() }));
    let request = HostHeartbeat { header: HostHeader::new(identity.host), nodes: nodes.collect() };
    let mut codec = HeartbeatCodec::default();
    let response = frames::round_trip(&mut stream, MessageKind::Heartbeat, codec.encode(&request)).await?;
    Ok((stream, codec.decode(&response)?))
}

/// Requests the join bundle for `node` from all `seeds` at once, and returns the first one. Returns
/// `None` if no seed belongs to a cluster or responds in time.
pub async fn fetch_bundle(seeds: Vec<String>, identity: &Identity, node: NodeId) -> Option<JoinBundle> {
    let mut requests = JoinSet::new();
    for seed in seeds {
        let identity = identity.clone();
        requests.spawn(async move {
            let (mut stream, peer) = handshake(&seed, &identity, &[node]).await.ok()?;
            let request = Envelope { source: node, target: peer.header.id }.seal(Vec::new());
            let response = frames::round_trip(&mut stream, MessageKind::Join, request).await.ok()?;
            serde_json::from_slice(&response).ok()
        });
    }
    let first = async {
        loop {
            if let Ok(Some(bundle)) = requests.join_next().await? {
                return Some(bundle);
            }
        }
    };
    // A timeout is not an error, because the seeds may be starting at the same time.
    timeout(BUNDLE_TIMEOUT, first).await.unwrap_or(None)
}

/// Returns the heartbeats of the nodes that respond at `addresses`. The caller need not be running
/// as a node.
pub async fn fetch_heartbeats(addresses: Vec<String>, identity: &Identity) -> Vec<Heartbeat> {
    let mut requests = JoinSet::new();
    for address in addresses {
        let identity = identity.clone();
        requests.spawn(timeout(TOKEN_TIMEOUT, async move {
            handshake(&address, &identity, &[]).await.map(|(_, peer)| peer.nodes)
        }));
    }
    let responses = requests.join_all().await.into_iter().flatten().flatten();
    responses.flatten().map(Arc::unwrap_or_clone).collect()
}

/// Presents `token` to all `seeds` at once. Returns the cluster secret and the join bundle from the
/// first node that accepts it.
///
/// # Errors
/// If the token is rejected or no node responds.
pub async fn redeem_token(token: &JoinToken, seeds: &[String]) -> Result<(Secret, JoinBundle), RedeemError> {
    let mut requests = JoinSet::new();
    for seed in seeds {
        let (token, seed) = (token.clone(), seed.clone());
        requests.spawn(async move {
            let response = timeout(TOKEN_TIMEOUT, send_join_token(&token, &seed)).await;
            response.unwrap_or(Err(PeerError::Timeout)).map_err(|error| match error {
                PeerError::DifferentSecret => format!("{seed} (the token is for another cluster)"),
                error => format!("{seed} ({error})"),
            })
        });
    }
    let (mut rejection, mut errors) = (None, Vec::new());
    while let Some(response) = requests.join_next().await {
        match response.expect("the task does not panic") {
            Ok(TokenResponse::Accepted { secret, bundle }) => return Ok((Secret(secret), bundle)),
            Ok(TokenResponse::Rejected(error)) => rejection = Some(error),
            Err(error) => errors.push(error),
        }
    }
    Err(rejection.map_or_else(|| RedeemError::NoResponse(errors.join(", ")), RedeemError::Rejected))
}

async fn send_join_token(token: &JoinToken, address: &str) -> Result<TokenResponse, PeerError> {
    let mut stream = connect(address, JOIN_CHANNEL, identity::join_client_config(&token.authority)).await?;
    let response = frames::round_trip(&mut stream, MessageKind::Join, token.credential().to_vec()).await?;
    Ok(serde_json::from_slice(&response)?)
}

/// Serves one request on the join channel and closes the connection. The client is unauthenticated,
/// so the request may be no larger than a token's credential.
pub(crate) async fn serve_token(stream: TcpStream, endpoint: &Endpoint) -> io::Result<()> {
    let (credentials, client) = (&endpoint.credentials, stream.peer_addr()?.ip());
    let mut stream = TlsAcceptor::from(credentials.identity.join_server.clone()).accept(stream).await?;
    let request = frames::read(&mut stream, CREDENTIAL_BYTES).await?;
    let member = endpoint.host.cluster_member().filter(|_| request.kind == MessageKind::Join);
    let member = member.ok_or(io::ErrorKind::PermissionDenied)?;
    let response = match token::verify(&credentials.secret, &request.body, clock::now_ms() / 1_000) {
        Ok(()) => {
            tracing::info!(%client, "accepted a join token; sending the cluster secret");
            TokenResponse::Accepted { secret: credentials.secret.0.clone(), bundle: member.bundle.clone() }
        }
        Err(error) => TokenResponse::Rejected(error),
    };
    frames::write(&mut stream, &Message { body: to_json(&response), ..request }).await?;
    stream.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adjacent releases exchange these messages, so this encoding must not change.
    #[test]
    fn token_responses_keep_their_encoding() {
        for json in [
            r#"{"Accepted":{"secret":"s","bundle":{"pg_count":8,"key_ids":["k"],"files":{"owners.json":"{}"}}}}"#,
            r#"{"Rejected":"Expired"}"#,
            r#"{"Rejected":"Invalid"}"#,
        ] {
            let response: TokenResponse = serde_json::from_str(json).expect("decodes");
            assert_eq!(to_json(&response), json.as_bytes());
        }
    }
}
