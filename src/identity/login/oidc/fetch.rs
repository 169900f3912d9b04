//! Fetches the signing keys of an OIDC provider, and redeems authorization codes.
//!
//! Tenants choose the provider's URL and anonymous clients trigger the fetch, so it must not become
//! a way into the server's network (SSRF). Redirects are not followed, and the address filter sits
//! in the resolver, so that it checks the addresses that are then connected to. Blocks the thread.

use std::{net::IpAddr, sync::Arc, time::Duration};

use jsonwebtoken::jwk::JwkSet;
use serde::Deserialize;
use serde_json::Value;
use stria_api::server::AuthorizationGrant;
use stria_client::{agent, escape};
use stria_config::logins::OidcConfig;
use stria_http::{base64, percent::Keep};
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
    token_endpoint: Option<String>,
}

/// Returns the keys of the provider at `url` and their size in bytes of JSON.
///
/// # Errors
/// A message for the server log. It describes the server's network, so clients must not see it.
pub fn fetch_keys(url: &str, reachable: Reachable) -> Result<(JwkSet, usize), String> {
    let agent = agent_for(url, reachable);
    let body = get(&agent, &discover(&agent, url)?.jwks_uri)?;
    let keys: JwkSet = serde_json::from_slice(&body).map_err(|error| format!("invalid key set: {error}"))?;
    if keys.keys.len() > KEYS_MAX {
        return Err(format!("the key set has more than {KEYS_MAX} keys"));
    }
    Ok((keys, body.len()))
}

/// Exchanges an authorization code for an ID token, as the confidential client of `oidc`. Source:
/// OpenID Connect Core 1.0, section 3.1.3.
///
/// # Errors
/// A message for the server log, which clients must not see.
pub fn redeem_code(oidc: &OidcConfig, grant: &AuthorizationGrant) -> Result<String, String> {
    let agent = agent_for(&oidc.issuer, Reachable::Anywhere);
    let url = discover(&agent, &oidc.issuer)?.token_endpoint.ok_or("the provider has no token endpoint")?;
    let secret = oidc.client_secret.as_ref().ok_or("the client has no secret")?;
    let client = [&oidc.client, &secret.0].map(|text| escape(text, Keep::Unreserved)).join(":");
    let request =
        agent.post(&url).header("authorization", format!("Basic {}", base64::encode(client.as_bytes())));
    let response = request.send_form([
        ("grant_type", "authorization_code"),
        ("code", &grant.code),
        ("redirect_uri", &grant.redirect_uri),
        ("code_verifier", &grant.code_verifier),
    ]);
    let body =
        response.and_then(|mut it| it.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec());
    let body: Value =
        serde_json::from_slice(&body.map_err(|error| format!("{url}: {error}"))?).unwrap_or_default();
    let token = body["id_token"].as_str().map(str::to_owned);
    token
        .ok_or_else(|| format!("{url} returned no ID token: {} {}", body["error"], body["error_description"]))
}

fn agent_for(url: &str, reachable: Reachable) -> Agent {
    let mut config = agent::config(TIMEOUT).https_only(!url.starts_with("http://"));
    if matches!(reachable, Reachable::PublicAnd(_)) {
        // A proxy would resolve the host name itself and bypass the filter.
        config = config.proxy(None);
    }
    Agent::with_parts(config.build(), DefaultConnector::default(), reachable)
}

fn get(agent: &Agent, url: &str) -> Result<Vec<u8>, String> {
    let mut response = agent.get(url).call().map_err(|error| format!("{url}: {error}"))?;
    if response.status().as_u16() != 200 {
        return Err(format!("{url} returned {}", response.status()));
    }
    let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec();
    body.map_err(|error| format!("{url}: {error}"))
}

fn discover(agent: &Agent, url: &str) -> Result<Discovery, String> {
    let issuer = url.trim_end_matches('/');
    let document = get(agent, &format!("{issuer}/.well-known/openid-configuration"))?;
    let discovery: Discovery =
        serde_json::from_slice(&document).map_err(|error| format!("invalid discovery document: {error}"))?;
    if discovery.issuer.trim_end_matches('/') != issuer {
        return Err(format!("the discovery document names the issuer {}", discovery.issuer));
    }
    Ok(discovery)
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
