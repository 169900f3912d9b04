//! Fetches the signing keys of an OIDC provider.
//!
//! Tenants choose the provider's URL and anonymous clients trigger the fetch, so it must not become
//! a way into the server's network (SSRF). Redirects are not followed, and the address filter sits
//! in the resolver, so that it checks the addresses that are then connected to. Blocks the thread.

use std::{net::IpAddr, sync::Arc, time::Duration};

use jsonwebtoken::jwk::JwkSet;
use serde::Deserialize;
use stria_config::tls::client_config;
use stria_iam::Network;
use stria_remote::{Egress, embedded_ipv4};
use ureq::{
    Agent,
    config::Config,
    http::Uri,
    unversioned::{
        resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver},
        transport::{DefaultConnector, NextTimeout},
    },
};

/// Timeout of one request to a provider.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Largest response of a provider, in bytes: enough for [`KEYS_MAX`] keys with a certificate each.
const RESPONSE_BYTES_MAX: u64 = 256 << 10;
/// Maximum number of keys of one provider, as in AWS.
const KEYS_MAX: usize = 100;

/// The addresses from which a provider's keys may be fetched.
#[derive(Clone, Debug)]
pub enum Reachable {
    /// Any address, for providers that the operator registered.
    Anywhere,
    /// Public addresses and these networks (`--oidc-networks`).
    PublicAnd(Arc<[Network]>),
}

impl Reachable {
    fn allows(&self, address: IpAddr) -> bool {
        let Self::PublicAnd(allowed) = self else { return true };
        let public = Egress::Restricted { allowed: Vec::new(), own: Vec::new() };
        public.allows(address) || allowed.iter().any(|network| network.contains(embedded_ipv4(address)))
    }
}

impl Resolver for Reachable {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let addresses = DefaultResolver::default().resolve(uri, config, timeout)?;
        match addresses.iter().map(|address| address.ip()).find(|address| !self.allows(*address)) {
            None => Ok(addresses),
            Some(address) => {
                let text = format!("{address} is not a public address; allow it with --oidc-networks");
                Err(std::io::Error::other(text).into())
            }
        }
    }
}

/// The fields of a provider's discovery document that are used here.
#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

/// Returns the keys of the provider at `url` and their size in bytes of JSON.
///
/// # Errors
/// A message for the server log. It describes the server's network, so clients must not see it.
pub fn fetch_keys(url: &str, reachable: Reachable) -> Result<(JwkSet, usize), String> {
    let mut config = client_config(TIMEOUT).https_only(!url.starts_with("http://"));
    if matches!(reachable, Reachable::PublicAnd(_)) {
        // A proxy would resolve the host name itself and bypass the filter.
        config = config.proxy(None);
    }
    let agent = Agent::with_parts(config.build(), DefaultConnector::default(), reachable);
    let get = |url: &str| {
        let mut response = agent.get(url).call().map_err(|error| format!("{url}: {error}"))?;
        if response.status().as_u16() != 200 {
            return Err(format!("{url} returned {}", response.status()));
        }
        let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec();
        body.map_err(|error| format!("{url}: {error}"))
    };
    let issuer = url.trim_end_matches('/');
    let discovery: Discovery =
        serde_json::from_slice(&get(&format!("{issuer}/.well-known/openid-configuration"))?)
            .map_err(|error| format!("invalid discovery document: {error}"))?;
    if discovery.issuer.trim_end_matches('/') != issuer {
        return Err(format!("the discovery document names the issuer {}", discovery.issuer));
    }
    let body = get(&discovery.jwks_uri)?;
    let keys: JwkSet = serde_json::from_slice(&body).map_err(|error| format!("invalid key set: {error}"))?;
    if keys.keys.len() > KEYS_MAX {
        return Err(format!("the key set has more than {KEYS_MAX} keys"));
    }
    Ok((keys, body.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_reach_only_public_and_allowed_addresses() {
        let reachable = Reachable::PublicAnd([Network::parse("10.1.0.0/16").expect("a network")].into());
        let allows = |text: &str| reachable.allows(text.parse().expect("an address"));
        for address in ["1.1.1.1", "172.32.0.1", "10.1.2.3", "2606:4700::1", "64:ff9b::101:101"] {
            assert!(allows(address), "{address}");
        }
        let refused = "0.0.0.0 127.8.0.1 10.2.0.1 172.31.0.1 192.168.0.1 169.254.169.254 100.64.0.1 \
            255.255.255.255 :: ::1 ::ffff:127.0.0.1 64:ff9b::a00:1 fd00::1 fe80::1 2002:7f00:1::";
        for address in refused.split(' ') {
            assert!(!allows(address), "{address}");
        }
    }
}
