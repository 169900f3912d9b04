//! Opens TCP and TLS connections under the egress rules.
//!
//! Invariant: a name is resolved once for each connection, and only the addresses that were checked
//! are connected to. A DNS record that changes in between therefore cannot bypass the rules.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use rustls::{
    ClientConfig, RootCertStore,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, lookup_host},
    sync::OnceCell,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use crate::{
    Egress, RemoteConfig, RemoteError, RemoteErrorKind,
    config::{Address, Endpoint},
};

/// Time for resolving a name, connecting and the TLS handshake together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which the next address of a host is tried.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(3);

static SYSTEM_ROOTS: OnceCell<RootCertStore> = OnceCell::const_new();

/// A connection with or without TLS.
pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> ByteStream for T {}

/// Connects to the first address of a remote.
pub(crate) struct Connector {
    pub address: Address,
    egress: Egress,
    /// The remote's own trust anchors; `None` without TLS.
    roots: Option<RootCertStore>,
    tls: OnceCell<Arc<ClientConfig>>,
}

impl Connector {
    pub fn new(config: &RemoteConfig, endpoint: &Endpoint) -> Result<Self, RemoteError> {
        let address = endpoint.addresses[0].clone();
        if address.literal().is_some_and(|literal| !config.egress.allows(literal)) {
            return Err(not_allowed(&address));
        }
        let roots =
            endpoint.tls.then(|| config.ca_pem.as_deref().map_or(Ok(RootCertStore::empty()), parse_roots));
        Ok(Self { address, egress: config.egress.clone(), roots: roots.transpose()?, tls: OnceCell::new() })
    }

    /// Returns the TLS settings, or `None` for a plain connection.
    pub async fn tls(&self) -> Option<Arc<ClientConfig>> {
        let own = self.roots.as_ref()?;
        let build = async || {
            let mut roots = SYSTEM_ROOTS.get_or_init(system_roots).await.clone();
            roots.extend(own.roots.iter().cloned());
            // Kafka's client links a second provider, so libraries cannot infer the default.
            let _ = aws_lc_rs::default_provider().install_default();
            let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .expect("aws-lc supports the default TLS versions");
            Arc::new(config.with_root_certificates(roots).with_no_client_auth())
        };
        Some(self.tls.get_or_init(build).await.clone())
    }

    /// Opens a connection, with TLS if the remote uses it.
    pub async fn connect(&self) -> Result<Box<dyn ByteStream>, RemoteError> {
        let connect = async {
            let stream = self.connect_tcp().await?;
            let Some(tls) = self.tls().await else { return Ok(Box::new(stream) as Box<dyn ByteStream>) };
            let name = ServerName::try_from(self.address.name()).map_err(|error| self.failed(error))?;
            let stream = TlsConnector::from(tls).connect(name, stream).await;
            Ok(Box::new(stream.map_err(|error| self.failed(error))?))
        };
        timeout(CONNECT_TIMEOUT, connect).await.unwrap_or_else(|_| Err(self.failed("timed out")))
    }

    /// Opens a connection without TLS.
    pub async fn connect_tcp(&self) -> Result<TcpStream, RemoteError> {
        let resolved = lookup_host((self.address.name(), self.address.port)).await;
        let addresses: Vec<SocketAddr> = resolved.map_err(|error| self.failed(error))?.collect();
        if !addresses.iter().all(|address| self.egress.allows(address.ip())) {
            return Err(not_allowed(&self.address));
        }
        let mut failure = self.failed("the name has no address");
        for (index, address) in addresses.iter().enumerate() {
            let limit = if index + 1 == addresses.len() { CONNECT_TIMEOUT } else { ADDRESS_TIMEOUT };
            match timeout(limit, TcpStream::connect(address)).await {
                Ok(Ok(stream)) => {
                    stream.set_nodelay(true).map_err(|error| self.failed(error))?;
                    return Ok(stream);
                }
                Ok(Err(error)) => failure = self.failed(error),
                Err(_) => failure = self.failed("timed out"),
            }
        }
        Err(failure)
    }

    /// Returns the error for a connection that could not be opened.
    pub fn failed(&self, reason: impl std::fmt::Display) -> RemoteError {
        RemoteError::unreachable(format!("cannot connect to {}: {reason}", self.address))
    }
}

/// The message omits the resolved address, which would reveal internal DNS records.
fn not_allowed(address: &Address) -> RemoteError {
    let message = format!("{} is not a public address, or belongs to this cluster", address.host);
    RemoteError::new(RemoteErrorKind::AddressNotAllowed, message)
}

fn parse_roots(pem: &str) -> Result<RootCertStore, RemoteError> {
    let invalid = || RemoteError::invalid("the CA file must hold certificates in PEM format");
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate.map_err(|_| invalid())?).map_err(|_| invalid())?;
    }
    if roots.is_empty() { Err(invalid()) } else { Ok(roots) }
}

async fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    let loaded = tokio::task::spawn_blocking(|| rustls_native_certs::load_native_certs().certs).await;
    roots.add_parsable_certificates(loaded.unwrap_or_default());
    roots
}
