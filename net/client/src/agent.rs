//! The blocking HTTP client, with the system's trust store.

use std::{
    collections::BTreeMap,
    os::unix::net::UnixStream,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use rustls::crypto::aws_lc_rs;
pub use ureq::Agent;
use ureq::{
    config::{Config, ConfigBuilder},
    http::Uri,
    tls::{Certificate, RootCerts, TlsConfig},
    typestate::AgentScope,
    unversioned::{
        resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver},
        transport::{DefaultConnector, NextTimeout},
    },
};

use crate::{REQUEST_TIMEOUT, unix::LocalSocket};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which the addresses of a host are reused.
const ADDRESS_TTL: Duration = Duration::from_secs(10);

/// Returns a client whose requests time out after `timeout`, and which keeps up to `connections`
/// idle ones.
#[must_use]
pub fn agent(timeout: Duration, connections: usize) -> Agent {
    pooled(config(timeout), connections)
}

/// Like [`agent`], for a port that a process on this machine is known to hold. Its certificate is
/// not checked, because it names the host as others know it.
#[must_use]
pub fn local_agent(timeout: Duration, connections: usize) -> Agent {
    let tls = TlsConfig::builder()
        .disable_verification(true)
        .unversioned_rustls_crypto_provider(Arc::new(aws_lc_rs::default_provider()));
    pooled(plain_config().timeout_global(Some(timeout)).tls_config(tls.build()), connections)
}

/// Returns a client that uses no proxy. It loads the trust store only if it `needs_tls`.
#[must_use]
pub fn direct_agent(needs_tls: bool) -> Agent {
    pooled(if needs_tls { config(REQUEST_TIMEOUT).proxy(None) } else { plain_config() }, 0)
}

/// Returns a client that sends one request over `stream`.
#[must_use]
pub fn unix_agent(stream: UnixStream) -> Agent {
    Agent::with_parts(plain_config().build(), LocalSocket(stream), DefaultResolver::default())
}

fn plain_config() -> ConfigBuilder<AgentScope> {
    Agent::config_builder()
        .proxy(None)
        .max_redirects(0)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .http_status_as_error(false)
}

fn pooled(config: ConfigBuilder<AgentScope>, connections: usize) -> Agent {
    let config = config.max_idle_connections(connections).max_idle_connections_per_host(connections);
    Agent::with_parts(
        config.build(),
        DefaultConnector::default(),
        CachingResolver::<DefaultResolver>::default(),
    )
}

/// The settings of [`agent`]. It follows no redirects, which could lead to plain HTTP or to a host
/// that was never validated, and returns error statuses as responses.
pub fn config(timeout: Duration) -> ConfigBuilder<AgentScope> {
    let trusted = rustls_native_certs::load_native_certs().certs;
    let trusted = trusted.iter().map(|certificate| Certificate::from_der(certificate).to_owned());
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::from(trusted))
        .unversioned_rustls_crypto_provider(Arc::new(aws_lc_rs::default_provider()));
    Agent::config_builder()
        .max_redirects(0)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .timeout_global(Some(timeout))
        .http_status_as_error(false)
        .tls_config(tls.build())
}

/// ureq resolves the host for every request, also on an open connection, and each time on a new
/// thread.
#[derive(Debug, Default)]
struct CachingResolver<R> {
    resolver: R,
    addresses: Mutex<BTreeMap<String, (Instant, ResolvedSocketAddrs)>>,
}

impl<R: Resolver> Resolver for CachingResolver<R> {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let origin = format!("{:?}://{:?}", uri.scheme(), uri.authority());
        let mut addresses = self.addresses.lock().expect("a lookup does not panic");
        addresses.retain(|_, (resolved_at, _)| resolved_at.elapsed() < ADDRESS_TTL);
        if let Some((_, known)) = addresses.get(&origin) {
            return Ok(known.clone());
        }
        let resolved = self.resolver.resolve(uri, config, timeout)?;
        addresses.insert(origin, (Instant::now(), resolved.clone()));
        Ok(resolved)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[derive(Debug, Default)]
    struct CountingResolver(Arc<AtomicUsize>);

    impl Resolver for CountingResolver {
        fn resolve(
            &self,
            uri: &Uri,
            config: &Config,
            timeout: NextTimeout,
        ) -> Result<ResolvedSocketAddrs, ureq::Error> {
            self.0.fetch_add(1, Relaxed);
            DefaultResolver::default().resolve(uri, config, timeout)
        }
    }

    #[test]
    fn each_origin_is_resolved_once() {
        let resolver = CachingResolver::<CountingResolver>::default();
        let (lookups, config) = (resolver.resolver.0.clone(), config(CONNECT_TIMEOUT).proxy(None).build());
        let agent = Agent::with_parts(config, DefaultConnector::default(), resolver);
        for url in ["http://127.0.0.1:1/a", "http://127.0.0.1:1/b", "http://127.0.0.1:2/a"] {
            agent.get(url).call().expect_err("nothing listens there");
        }
        assert_eq!(lookups.load(Relaxed), 2);
    }
}
