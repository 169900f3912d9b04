//! The channel between hosts that wait to be recovered from copies.
//!
//! Such a host has no attached drive, so its port is idle, and it serves only this channel on the
//! listener. A running host takes the preamble for that of a data connection, and closes it. Copies
//! can therefore never ask anything of their originals.
//!
//! A connection carries one request. The certificate proves the cluster secret, and the client's
//! drives sign it, so that the server can refuse a host that was removed.

use std::{collections::BTreeMap, io, net::SocketAddr, rc::Rc, time::Duration};

use stria_placement::{Drive, DriveId, DriveState};
use stria_rpc::frame::{PREAMBLE_BYTES, parse_preamble};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use crate::{
    COPIES_CHANNEL,
    addresses::infer_own_address,
    connections::connect,
    drive_key::{DriveKey, DriveProof},
    error::PeerError,
    frames::{self, BODY_BYTES_MAX, Message, MessageKind, to_json},
    identity::Identity,
    limiter::{ClientAddress, ConnectionLimiter, EvictionExemption},
    listener::{ACCEPT_RETRY_DELAY, HANDSHAKE_TIMEOUT},
    trust::{CertificateId, is_member_with},
};

/// The largest message with the proofs of a host's drives.
const PROOFS_BYTES_MAX: usize = 1 << 20;

/// The drives that have proven to be on the host that sends a request.
pub struct CopiesClient(Vec<DriveProof>);

impl CopiesClient {
    /// Whether a host whose cluster map has `drives` trusts the client. A drive that has joined
    /// since that map was copied is trusted unless a removed one knows the secret too.
    #[must_use]
    pub fn is_trusted_by(&self, drives: &BTreeMap<DriveId, Drive>) -> bool {
        let has_removed = drives.values().any(|drive| drive.state == DriveState::Removed);
        let is_trusted = |proof: &DriveProof| {
            drives.get(&proof.drive).map_or(!has_removed, |drive| is_member_with(drive, &proof.key))
        };
        self.0.iter().any(is_trusted)
    }
}

/// The response of another host, and the ends of the connection to it.
pub struct CopiesResponse {
    /// The encoded response.
    pub body: Vec<u8>,
    /// The address of that host.
    pub remote: SocketAddr,
    local: SocketAddr,
}

impl CopiesResponse {
    /// Returns the address at which that host probably reaches this one, which has bound `listen`.
    #[must_use]
    pub fn own_address(&self, listen: SocketAddr) -> Option<String> {
        infer_own_address(listen, self.local.ip())
    }
}

/// Sends `request` to the host at `address` on behalf of `drives`, and waits up to `wait` for its
/// response.
///
/// # Errors
/// The reason why there is no response, for the operator.
pub async fn call(
    address: &str,
    identity: &Identity,
    drives: &[(DriveId, DriveKey)],
    request: Vec<u8>,
    wait: Duration,
) -> Result<CopiesResponse, String> {
    let exchange = async {
        let connecting = connect(address, COPIES_CHANNEL, identity.guest.clone());
        let mut stream = timeout(HANDSHAKE_TIMEOUT, connecting).await.map_err(|_| PeerError::Timeout)??;
        let proofs = Vec::from_iter(drives.iter().map(|(id, key)| key.prove(*id, identity.certificate)));
        frames::write_request(&mut stream, MessageKind::Join, to_json(&proofs)).await?;
        let body = frames::round_trip(&mut stream, MessageKind::Status, request).await?;
        let socket = stream.get_ref().0;
        Ok(CopiesResponse { body, remote: socket.peer_addr()?, local: socket.local_addr()? })
    };
    timeout(wait, exchange).await.unwrap_or(Err(PeerError::Timeout)).map_err(|error| error.to_string())
}

/// Responds to the requests on `listener` through `respond`. Never returns, and closes all
/// connections when it is dropped.
pub async fn serve(
    listener: &TcpListener,
    identity: &Identity,
    respond: Rc<impl AsyncFn(CopiesClient, Vec<u8>) -> Vec<u8> + 'static>,
) {
    let (mut limiter, mut connections) = (ConnectionLimiter::default(), JoinSet::new());
    loop {
        let Ok((stream, client)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        let (identity, respond) = (identity.clone(), respond.clone());
        let connection = connections.spawn_local(async move {
            let (client, mut stream) = timeout(HANDSHAKE_TIMEOUT, accept(stream, &identity)).await.ok()??;
            let Message { request_id, kind, body } = frames::read(&mut stream, BODY_BYTES_MAX).await.ok()?;
            let body = respond(client, body).await;
            frames::write(&mut stream, &Message { request_id, kind, body }).await.ok()?;
            stream.shutdown().await.ok()
        });
        limiter.add(ClientAddress::new(client.ip()), connection, EvictionExemption::default());
    }
}

async fn accept(mut stream: TcpStream, identity: &Identity) -> Option<(CopiesClient, TlsStream<TcpStream>)> {
    let mut preamble = [0; PREAMBLE_BYTES];
    stream.read_exact(&mut preamble).await.ok()?;
    parse_preamble(&preamble).filter(|channel| *channel == COPIES_CHANNEL)?;
    let accepted: io::Result<_> = TlsAcceptor::from(identity.server.clone()).accept(stream).await;
    let mut stream = accepted.ok()?;
    let certificate = CertificateId::of(stream.get_ref().1.peer_certificates())?;
    let message = frames::read(&mut stream, PROOFS_BYTES_MAX).await.ok()?;
    let mut proofs: Vec<DriveProof> = serde_json::from_slice(&message.body).ok()?;
    proofs.retain(|proof| proof.is_valid_for(certificate));
    Some((CopiesClient(proofs), stream))
}

#[cfg(test)]
mod tests {
    use stria_placement::DriveKeys;

    use super::*;

    #[test]
    fn the_host_of_a_removed_drive_is_not_trusted_under_any_id() {
        let key = DriveKey::random();
        let client = |id| CopiesClient(vec![key.prove(DriveId(id), CertificateId([1; 32]))]);
        let map = |state| {
            let keys = DriveKeys { public: key.public(), ..DriveKeys::default() };
            BTreeMap::from([(DriveId(1), Drive { state, keys, ..Drive::default() })])
        };
        for id in [1, 2] {
            assert!(client(id).is_trusted_by(&map(DriveState::Active)));
            assert!(!client(id).is_trusted_by(&map(DriveState::Removed)));
        }
        assert!(!client(1).is_trusted_by(&[(DriveId(1), Drive::default())].into()), "it has another key");
    }
}
