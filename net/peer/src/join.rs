//! The join protocol, by which a new drive obtains the settings and keys of an existing cluster.
//!
//! Before a new drive creates its store, it needs the cluster's [`JoinBundle`]: the PG count, the
//! root credentials and the encryption keys. It takes that of a running sibling
//! ([`PeerPort::sibling_bundle`](crate::PeerPort::sibling_bundle)), or else asks another host:
//!
//! - A drive that knows the cluster secret opens an ordinary control connection to each seed and
//!   requests the bundle ([`fetch_bundle`]). If no seed has a cluster, the drive is one of the
//!   initial drives, and derives its keys from the secret.
//! - A drive that has only a join token has no certificate. It connects to the join channel, and
//!   presents its invitation with a proof of its key. It receives the bundle and the cluster
//!   secret, with proofs of the server's drives, one of which the token must name
//!   ([`redeem_token`]).
//!
//! Keys are thus sent only over TLS, only by a drive that knows the secret, and only to a client
//! that has a valid token or is [trusted](crate::trust). Each release is logged. They never pass
//! through Raft, whose log would retain them.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use stria_base::Secret;
use stria_placement::DriveId;
use stria_supervisor::Heartbeat;
use tokio::{io::AsyncWriteExt, net::TcpStream, task::JoinSet, time::timeout};
use tokio_rustls::{TlsAcceptor, client::TlsStream};

use crate::{
    CONTROL_CHANNEL, JOIN_CHANNEL, PeerSocket,
    connections::connect,
    drive_key::{DriveKey, DriveProof},
    drive_tables::DriveTableCache,
    endpoint::Endpoint,
    error::PeerError,
    frames::{self, Envelope, Message, MessageKind, to_json},
    heartbeats::{HeartbeatCodec, HostHeader, HostHeartbeat},
    identity::{self, Identity},
    operator_ca::{SharedCertificate, warn_of_refusal},
    token::{JoinToken, TokenError},
    trust::{CertificateId, Distrust},
};

/// Time to wait for a bundle from the seeds. The bootstrap of a new cluster is delayed by up to
/// this long.
const BUNDLE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time to wait for a host's response to a join token.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest request on the join channel, whose client is not authenticated.
const TOKEN_REQUEST_BYTES_MAX: usize = 1024;

/// The settings and key files that must be identical on all drives, and that are not stored in
/// Raft.
#[derive(Clone, Serialize, Deserialize)]
pub struct JoinBundle {
    /// The number of PGs.
    pub pg_count: u16,
    /// The ids of the root encryption keys.
    pub key_ids: Vec<String>,
    /// A hash of this drive's root credentials. It is sent in heartbeats, not with the bundle.
    #[serde(skip)]
    pub root_credentials_hash: u64,
    /// The id of the cluster's last recovery from copies, or 0. A joining drive gets it in `files`.
    #[serde(skip)]
    pub restore_id: u64,
    /// The contents of the shared files in the data directory, by file name.
    pub files: BTreeMap<String, String>,
}

/// A failure to redeem a join token.
#[derive(Debug, thiserror::Error)]
pub enum RedeemError {
    /// A host of the cluster rejected the token.
    #[error("the cluster rejected the join token: {0}; create a new one with `stria cluster token`")]
    Rejected(#[source] TokenError),
    /// A host and this one do not accept each other's certificates from the operator's CA.
    #[error("cannot join through {0}")]
    Certificate(String),
    /// No host responded. The text lists each address with its error.
    #[error(
        "no host of the cluster responded: {0}; check that the hosts are running and their peer ports are reachable. If their addresses or the cluster secret have changed, create a new token with `stria cluster token`"
    )]
    NoResponse(String),
}

/// The response to a join token.
#[derive(Serialize, Deserialize)]
enum TokenResponse {
    Accepted { secret: String, bundle: JoinBundle, proofs: Vec<Arc<DriveProof>> },
    Rejected(TokenError),
}

/// Opens a control connection outside any port.
async fn connect_as_guest(address: &str, identity: &Identity) -> Result<TlsStream<TcpStream>, PeerError> {
    Ok(connect(address, CONTROL_CHANNEL, identity.guest.clone()).await?)
}

/// Announces `drive` on a new control connection, and returns the peer's heartbeat.
async fn exchange_heartbeats(
    stream: &mut TlsStream<TcpStream>,
    identity: &Identity,
    drive: Option<(DriveId, &DriveKey)>,
) -> Result<HostHeartbeat, PeerError> {
    let request = HostHeartbeat {
        header: HostHeader::new(identity.host),
        drives: Vec::from_iter(drive.map(|(drive, _)| Arc::new(Heartbeat { drive, ..Heartbeat::default() }))),
        proofs: Vec::from_iter(drive.map(|(drive, key)| Arc::new(key.prove(drive, identity.certificate)))),
    };
    let mut codec = HeartbeatCodec::default();
    let request = codec.encode(&request, &DriveTableCache::default());
    let response = frames::round_trip(stream, MessageKind::Heartbeat, request).await?;
    codec.decode(&response, &DriveTableCache::default())
}

/// Requests the join bundle for `drive` from all `seeds` at once, and returns the first one.
/// Returns `None` if no seed belongs to a cluster or responds in time.
///
/// # Errors
/// If no seed sends a bundle, and one refuses to.
pub async fn fetch_bundle(
    seeds: Vec<String>,
    identity: &Identity,
    drive: DriveId,
    key: &DriveKey,
) -> Result<Option<JoinBundle>, Distrust> {
    let mut requests = JoinSet::new();
    for seed in seeds {
        let (identity, key) = (identity.clone(), key.clone());
        requests.spawn(async move {
            let warn = |error: &PeerError| warn_of_refusal(&seed, error);
            let mut stream = connect_as_guest(&seed, &identity).await.inspect_err(warn).ok()?;
            let peer = exchange_heartbeats(&mut stream, &identity, Some((drive, &key)))
                .await
                .inspect_err(warn)
                .ok()?;
            let request = Envelope { source: drive, target: peer.header.id.first_drive() }.seal(Vec::new());
            let response = frames::round_trip(&mut stream, MessageKind::Join, request).await.ok()?;
            serde_json::from_slice(&response).ok()
        });
    }
    let mut outcome = Ok(None);
    let first = async {
        while let Some(response) = requests.join_next().await {
            match response {
                Ok(Some(Ok(bundle))) => {
                    outcome = Ok(Some(bundle));
                    break;
                }
                Ok(Some(Err(refusal))) => outcome = Err(refusal),
                _ => {}
            }
        }
    };
    // A timeout is not an error, because the seeds may be starting at the same time.
    let _ = timeout(BUNDLE_TIMEOUT, first).await;
    outcome
}

/// Returns the heartbeats of the drives that respond at `addresses`. The caller need not be a
/// member of the cluster.
///
/// # Errors
/// The address and the reason, if a host of the cluster runs but sends no heartbeat, as when a
/// certificate from the operator's CA is refused. That host must not be taken for lost.
pub async fn fetch_heartbeats(addresses: Vec<String>, identity: &Identity) -> Result<Vec<Heartbeat>, String> {
    let mut requests = JoinSet::new();
    for address in addresses {
        let identity = identity.clone();
        let request = async move {
            let drives = match connect_as_guest(&address, &identity).await {
                Ok(mut stream) => {
                    exchange_heartbeats(&mut stream, &identity, None).await.map(|peer| peer.drives)
                }
                Err(error) if error.concerns_certificate() => Err(error),
                Err(_) => Ok(Vec::new()),
            };
            drives.map_err(|error| format!("{address}: {error}"))
        };
        requests.spawn(async { timeout(TOKEN_TIMEOUT, request).await.unwrap_or(Ok(Vec::new())) });
    }
    let responses: Vec<_> = requests.join_all().await.into_iter().collect::<Result<_, _>>()?;
    Ok(responses.into_iter().flatten().map(Arc::unwrap_or_clone).collect())
}

/// Returns the address of a running host with another secret or CA, and the reason.
pub async fn find_refusal(addresses: Vec<String>, identity: &Identity) -> Option<String> {
    let mut requests = JoinSet::new();
    for address in addresses {
        let identity = identity.clone();
        requests.spawn(async move {
            // A refusal of this host's certificate arrives only with the first response.
            let exchange = async {
                exchange_heartbeats(&mut connect_as_guest(&address, &identity).await?, &identity, None).await
            };
            let error = timeout(BUNDLE_TIMEOUT, exchange).await.ok()?.err()?;
            let is_refusal = error.concerns_certificate() || matches!(error, PeerError::DifferentSecret);
            is_refusal.then(|| format!("{address}: {error}"))
        });
    }
    requests.join_all().await.into_iter().flatten().next()
}

/// Presents `token` for `drive` to all `seeds` at once. Returns the cluster secret and the join
/// bundle from the first member that accepts it.
///
/// # Errors
/// If the token is rejected or no member responds.
pub async fn redeem_token(
    token: &JoinToken,
    seeds: &[String],
    drive: DriveId,
    key: &DriveKey,
    certificate: Option<&SharedCertificate>,
) -> Result<(Secret, JoinBundle), RedeemError> {
    let (mut requests, mut key) = (JoinSet::new(), key.clone());
    key.invitation = Some(token.invite(drive, &key));
    for seed in seeds {
        let (token, key, seed) = (token.clone(), key.clone(), seed.clone());
        let tls = identity::join_client_config(&token.authority, certificate);
        requests.spawn(async move {
            let response = timeout(TOKEN_TIMEOUT, send_join_token(&token, (drive, &key), &seed, tls)).await;
            (seed, response.unwrap_or(Err(PeerError::Timeout)))
        });
    }
    let (mut rejection, mut errors) = (None, Vec::new());
    while let Some(response) = requests.join_next().await {
        let (seed, response) = response.expect("the task does not panic");
        match response {
            Ok(TokenResponse::Accepted { secret, bundle, .. }) => return Ok((Secret(secret), bundle)),
            Ok(TokenResponse::Rejected(error)) => rejection = Some(RedeemError::Rejected(error)),
            Err(error) if error.concerns_certificate() => {
                rejection.get_or_insert(RedeemError::Certificate(format!("{seed}: {error}")));
            }
            Err(PeerError::DifferentSecret) => {
                errors.push(format!("{seed} (the token is for another cluster, or the secret has changed)"));
            }
            Err(error) => errors.push(format!("{seed} ({error})")),
        }
    }
    Err(rejection.unwrap_or_else(|| RedeemError::NoResponse(errors.join(", "))))
}

async fn send_join_token(
    token: &JoinToken,
    (drive, key): (DriveId, &DriveKey),
    address: &str,
    tls: Arc<rustls::ClientConfig>,
) -> Result<TokenResponse, PeerError> {
    let mut stream = connect(address, JOIN_CHANNEL, tls).await?;
    let proof = key.prove(drive, CertificateId::of_session(stream.get_ref().1)?);
    let server = CertificateId::of(stream.get_ref().1.peer_certificates()).ok_or(PeerError::NotInToken)?;
    let is_member = |proof: &Arc<DriveProof>| token.names_member(&proof.key) && proof.is_valid_for(server);
    match serde_json::from_slice(&frames::round_trip(&mut stream, MessageKind::Join, to_json(&proof)).await?)?
    {
        TokenResponse::Accepted { proofs, .. } if !proofs.iter().any(is_member) => Err(PeerError::NotInToken),
        response => Ok(response),
    }
}

/// Serves one request on the join channel and closes the connection.
pub(crate) async fn serve_token(stream: Box<dyn PeerSocket>, endpoint: &Endpoint) -> io::Result<()> {
    let (credentials, client) = (&endpoint.credentials, stream.peer_addr()?.ip());
    let mut stream = TlsAcceptor::from(credentials.identity.join_server.clone()).accept(stream).await?;
    let request = frames::read(&mut stream, TOKEN_REQUEST_BYTES_MAX).await?;
    let member = endpoint.host.cluster_member().filter(|_| request.kind == MessageKind::Join);
    let member = member.ok_or(io::ErrorKind::PermissionDenied)?;
    let proof: DriveProof = serde_json::from_slice(&request.body)?;
    let (session, map) = (CertificateId::of_session(stream.get_ref().1)?, member.local.cluster_map());
    let invitation =
        proof.invitation.as_ref().filter(|_| proof.is_valid_for(session)).ok_or(TokenError::Invalid);
    let response = match invitation.and_then(|it| endpoint.processes.check_invitation(it, &map)) {
        Ok(()) => {
            tracing::info!(drive_id = %proof.drive, %client, "accepted a join token; sending the cluster secret");
            TokenResponse::Accepted {
                secret: credentials.secret.0.clone(),
                bundle: member.bundle.clone(),
                proofs: endpoint.host.drives().values().map(|drive| drive.proof.clone()).collect(),
            }
        }
        Err(error) => TokenResponse::Rejected(error),
    };
    frames::write(&mut stream, &Message { body: to_json(&response), ..request }).await?;
    stream.shutdown().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_messages_keep_their_schema() {
        let schema = stria_schema::Schema::default()
            .with::<DriveProof>("request with a token")
            .with::<TokenResponse>("response to a token")
            .with::<Result<JoinBundle, Distrust>>("response to a member");
        expect_test::expect_file!["join_schema.txt"].assert_eq(&schema.to_string());
    }

    /// Adjacent releases exchange these messages, so this encoding must not change.
    #[test]
    fn token_responses_keep_their_encoding() {
        for json in [
            r#"{"Accepted":{"secret":"s","bundle":{"pg_count":8,"key_ids":["k"],"files":{"owners.json":"{}"}},"proofs":[]}}"#,
            r#"{"Rejected":"Expired"}"#,
            r#"{"Rejected":"Invalid"}"#,
        ] {
            let response: TokenResponse = serde_json::from_str(json).expect("decodes");
            assert_eq!(to_json(&response), json.as_bytes());
        }
    }
}
