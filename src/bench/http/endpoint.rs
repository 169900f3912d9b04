//! The address of a server, and how to connect to it.

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::{Arc, LazyLock},
};

use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpSocket, TcpStream},
};
use tokio_rustls::TlsConnector;

/// Verifies servers against the machine's trust store, or against `SSL_CERT_FILE` if that is set.
static TLS: LazyLock<TlsConnector> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    TlsConnector::from(Arc::new(config))
});

/// A TCP or TLS connection.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A URL cannot be used as an endpoint.
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    /// The URL is malformed, or has more than a scheme, a host and a port.
    #[error("invalid endpoint '{0}'\nhint: use http://HOST[:PORT] or https://HOST[:PORT], without a path")]
    Malformed(String),
    /// The host name has no address.
    #[error("cannot resolve {host}: {error}\nhint: check the host name in --endpoint")]
    Unresolved {
        /// The host name.
        host: String,
        /// The resolver's error.
        #[source]
        error: io::Error,
    },
}

/// A server. Its name is resolved once, so that no request waits for DNS.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The host and optional port, as in the `Host` header.
    authority: String,
    addresses: Vec<SocketAddr>,
    /// The name that the certificate must have; `None` for plain HTTP.
    tls_name: Option<ServerName<'static>>,
}

impl Endpoint {
    /// Parses and resolves `http://HOST[:PORT]` or `https://HOST[:PORT]`.
    ///
    /// # Errors
    /// See [`EndpointError`].
    pub fn resolve(url: &str) -> Result<Self, EndpointError> {
        let malformed = || EndpointError::Malformed(url.to_owned());
        let (is_tls, authority) = match url.trim_end_matches('/').split_once("://") {
            Some(("http", authority)) => (false, authority),
            Some(("https", authority)) => (true, authority),
            _ => return Err(malformed()),
        };
        let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) => (host, port.parse().map_err(|_| malformed())?),
            None => (authority, if is_tls { 443 } else { 80 }),
        };
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let name = ServerName::try_from(host.to_owned()).map_err(|_| malformed())?;
        let addresses = (host, port).to_socket_addrs();
        let addresses =
            addresses.map_err(|error| EndpointError::Unresolved { host: host.to_owned(), error })?;
        Ok(Self {
            authority: authority.to_owned(),
            addresses: addresses.collect(),
            tls_name: is_tls.then_some(name),
        })
    }

    pub(super) fn authority(&self) -> &str {
        &self.authority
    }

    /// Connects to the first address that accepts, from the address `source` if there is one.
    pub(super) async fn connect(&self, source: Option<IpAddr>) -> io::Result<Box<dyn Stream>> {
        let mut outcome = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in &self.addresses {
            outcome = connect_tcp(*address, source).await;
            if outcome.is_ok() {
                break;
            }
        }
        Ok(match &self.tls_name {
            Some(name) => Box::new(TLS.connect(name.clone(), outcome?).await?),
            None => Box::new(outcome?),
        })
    }
}

async fn connect_tcp(address: SocketAddr, source: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if let Some(source) = source {
        socket.bind((source, 0).into())?;
    }
    let stream = socket.connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

impl From<SocketAddr> for Endpoint {
    /// Returns the plain HTTP endpoint at `address`.
    fn from(address: SocketAddr) -> Self {
        Self { authority: address.to_string(), addresses: vec![address], tls_name: None }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}://{}", if self.tls_name.is_some() { "https" } else { "http" }, self.authority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed() {
        let address = |url| Endpoint::resolve(url).ok().map(|endpoint| endpoint.addresses[0].to_string());
        assert_eq!(address("http://127.0.0.1:9000/").as_deref(), Some("127.0.0.1:9000"));
        assert_eq!(address("http://127.0.0.1").as_deref(), Some("127.0.0.1:80"));
        assert_eq!(address("https://[::1]").as_deref(), Some("[::1]:443"));
        assert_eq!(address("https://[::1]:1").as_deref(), Some("[::1]:1"));
        for url in ["ftp://127.0.0.1", "http://", "http://127.0.0.1:x", "http://127.0.0.1/b", "http://a@b"] {
            assert!(matches!(Endpoint::resolve(url), Err(EndpointError::Malformed(_))), "{url}");
        }
    }
}
