//! The clients of remotes and other sites, and what this host knows of their health.
//!
//! A host has one client per endpoint, so that its limit on requests in flight holds across cores.
//! The registry is locked only on a service thread; each core caches the clients that it uses.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::SiteName;
use stria_config::{Config, ServicesConfig};
use stria_identity::{
    keyring::Keyring,
    site_key::{SITE_KEY_NAME, SiteKey},
    transport::link_access_key,
};
use stria_meta::services::{Remote, SITES_MAX};
use stria_remote::{
    Client, ConnectionBudget, Egress, HttpRequest, RemoteConfig, RemoteError, RemoteErrorKind, ServiceThreads,
};
use tokio::sync::{Mutex, watch};
use zeroize::Zeroizing;

use super::{CoreState, peer_health::PeerHealth};

/// The traffic of one client of another site. Separate clients keep bulk transfers from delaying
/// the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Polls, shared state and forwarded commands.
    Control,
    /// Replicas.
    Replication,
    /// The requests of the clients of one account, by the hash of its canonical id. Anonymous
    /// requests and forms, which the other site authenticates, have the hash of an empty id.
    Proxy(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum EndpointKey {
    Remote(u64),
    Site(SiteName, Lane),
}

/// A client with the outcome of its last request.
pub struct Endpoint {
    /// The client. Its futures run on a service thread.
    pub client: Client,
    /// The settings with which it was created.
    pub config: RemoteConfig,
    /// The error of the last request, or `Ok`; `None` before the first.
    pub outcome: watch::Sender<Option<Result<(), String>>>,
    /// When the endpoint last identified itself, in milliseconds since 1970, shifted left by one.
    /// The lowest bit is set if it is a Stria server.
    pub hello: AtomicU64,
    /// The state of its Vault token.
    pub token: TokenStatus,
}

/// The progress of a token's renewals. Times are in milliseconds since 1970.
#[derive(Default)]
pub struct TokenStatus {
    /// When the next renewal is due.
    pub renewal_ms: AtomicU64,
    /// When the token expires; 0 if that is unknown, or if it never does.
    pub expiry_ms: AtomicU64,
    /// Whether the last renewal has failed.
    pub has_failed: AtomicBool,
}

/// The parts of a remote that are stored encrypted.
#[derive(Default, Serialize, Deserialize)]
pub struct RemoteSecrets {
    /// The password, secret key or signing secret.
    pub secret: Option<String>,
    /// Further HTTP headers, which often carry tokens.
    pub headers: Vec<(String, String)>,
    /// The source of credentials that expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<stria_client::Login>,
}

impl RemoteSecrets {
    /// The name under which the keyring encrypts the secrets of the remote `name`.
    #[must_use]
    pub fn secret_name(name: &str) -> String {
        format!("remote:{name}")
    }

    /// Encrypts the secrets of the remote `name`; `None` if there is no root key.
    #[must_use]
    pub fn seal(&self, keyring: &Keyring, name: &str) -> Option<String> {
        keyring.seal_secret(&Self::secret_name(name), &Zeroizing::new(serde_json::to_string(self).ok()?))
    }

    fn open(keyring: &Keyring, remote: &Remote) -> Option<Self> {
        serde_json::from_str(&keyring.open_secret(&Self::secret_name(&remote.name), &remote.sealed)?).ok()
    }
}

/// The state of the services that all cores share.
pub struct SharedServices {
    /// The options.
    pub config: ServicesConfig,
    /// The threads that do all outbound I/O.
    pub threads: ServiceThreads,
    /// The health of the other sites, in the order of their names.
    pub peers: [PeerHealth; SITES_MAX],
    /// The length of a day for inventories and tombstones, in milliseconds.
    pub day_ms: u64,
    /// Each core's memory for bodies in transit, in bytes.
    pub core_memory_bytes: u64,
    /// Each core's memory for the pages of replication scans, in bytes.
    pub scan_memory_bytes: u64,
    /// Each core's memory for the jobs that replication workers hold, in bytes.
    pub worker_memory_bytes: u64,
    /// The number of times that a scrub has found a segment missing or corrupt.
    pub missing_segments: AtomicU64,
    /// The addresses of this machine that tenants must not reach.
    own_addresses: Vec<IpAddr>,
    /// The spare connections for sites and the operator's remotes.
    operator_connections: ConnectionBudget,
    /// Those for the remotes of tenants, who could otherwise hold them all.
    tenant_connections: ConnectionBudget,
    endpoints: Arc<Mutex<BTreeMap<EndpointKey, Arc<Endpoint>>>>,
}

impl SharedServices {
    /// Creates the state. Call this on the main thread, before any thread is pinned.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let listeners = [config.listen.ip(), config.admin_listen.ip()];
        let is_on_all = listeners.iter().any(IpAddr::is_unspecified);
        let eighth_bytes = config.service_memory_bytes() / u64::from(config.cores) / 8;
        let connections = stria_config::machine::spare_remote_connections(config) as usize;
        Self {
            config: config.services.clone(),
            threads: ServiceThreads::for_cores(config.cores),
            peers: Default::default(),
            day_ms: u64::from(config.lifecycle_day_s) * 1000,
            core_memory_bytes: 6 * eighth_bytes,
            scan_memory_bytes: eighth_bytes,
            worker_memory_bytes: eighth_bytes,
            missing_segments: AtomicU64::new(0),
            own_addresses: listeners
                .into_iter()
                .chain(is_on_all.then(interface_addresses).into_iter().flatten())
                .collect(),
            operator_connections: ConnectionBudget::new(connections - connections / 4),
            tenant_connections: ConnectionBudget::new(connections / 4),
            endpoints: Arc::default(),
        }
    }
}

/// The addresses of this machine's network interfaces, as the kernel lists them.
fn interface_addresses() -> Vec<IpAddr> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let (routes, v6) = (read("/proc/net/fib_trie"), read("/proc/net/if_inet6"));
    let local =
        routes.lines().zip(routes.lines().skip(1)).filter(|(_, kind)| kind.contains("/32 host LOCAL"));
    let v4 = local.filter_map(|(address, _)| address.split_whitespace().next_back()?.parse().ok());
    let v6 = v6.lines().filter_map(|line| u128::from_str_radix(line.get(..32)?, 16).ok());
    v4.chain(v6.map(|bits| Ipv6Addr::from_bits(bits).into())).collect()
}

/// One core's cache of clients.
#[derive(Default)]
pub struct Endpoints {
    clients: RefCell<BTreeMap<EndpointKey, Arc<Endpoint>>>,
    /// The link secrets that have been derived, by sender and receiver.
    link_secrets: RefCell<BTreeMap<(SiteName, SiteName), Zeroizing<String>>>,
}

impl Endpoints {
    /// Forgets the clients, because their settings may have changed.
    pub(super) fn clear(&self) {
        self.clients.borrow_mut().clear();
        self.link_secrets.borrow_mut().clear();
    }
}

/// A complete HTTP response.
pub struct BufferedResponse {
    /// The status.
    pub status: u16,
    /// The headers, with lower-case names.
    pub headers: Vec<(String, Vec<u8>)>,
    /// The body.
    pub body: Bytes,
}

impl BufferedResponse {
    /// The value of a header, if it is present and is text.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).and_then(|(_, value)| str::from_utf8(value).ok())
    }

    /// The ETag of an uploaded part. Its caller keeps up to 10,000, so a long one is refused.
    #[must_use]
    pub fn part_etag(&self) -> Option<&str> {
        const ETAG_BYTES_MAX: usize = 128;
        self.header("etag").filter(|etag| etag.len() <= ETAG_BYTES_MAX)
    }

    /// The text of the first XML element with this name.
    #[must_use]
    pub fn element(&self, name: &str) -> Option<String> {
        stria_client::xml_text(&self.body, name)
    }

    /// The code of an S3 or management API error, if it looks like one. Nothing else of a body may
    /// be shown, or tenants could read internal services.
    #[must_use]
    pub fn error_code(&self) -> Option<String> {
        let [code, _] = stria_client::error_fields(&self.body);
        let is_code = code.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'.');
        (is_code && (1..=64).contains(&code.len())).then_some(code)
    }

    /// Describes an error response for operators.
    #[must_use]
    pub fn describe(&self) -> String {
        format!("the server responded with {} {}", self.status, self.error_code().unwrap_or_default())
            .trim()
            .into()
    }
}

/// The error for a failure on this side of the connection.
pub fn local_error(message: &str) -> RemoteError {
    RemoteError { kind: RemoteErrorKind::Unreachable, message: message.to_owned() }
}

/// One core's access to remotes and other sites.
#[derive(Clone, Copy)]
pub struct Remotes<'a>(pub &'a CoreState);

impl Remotes<'_> {
    /// Runs `work` on a service thread.
    ///
    /// # Errors
    /// Those of `work`.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl Future<Output = Result<T, RemoteError>> + Send + 'static,
    ) -> Result<T, RemoteError> {
        let task = self.0.shared.services.threads.spawn(work);
        task.await.unwrap_or_else(|| Err(local_error("the service thread has stopped")))
    }

    /// The settings of a remote's client.
    ///
    /// # Errors
    /// If its secrets cannot be decrypted.
    pub fn config_of(self, remote: &Remote) -> Result<RemoteConfig, RemoteError> {
        let (shared, snapshot) = (&self.0.shared, self.0.snapshot.borrow());
        let secrets = RemoteSecrets::open(&shared.keyring, remote);
        let RemoteSecrets { secret, headers, login } =
            secrets.ok_or_else(|| local_error("cannot decrypt the remote's secret"))?;
        let drives =
            snapshot.cluster.drives.values().filter_map(|drive| drive.address.parse::<SocketAddr>().ok());
        let restricted = Egress::Restricted {
            allowed: shared.services.config.egress_allow.iter().map(|network| network.0).collect(),
            own: drives
                .map(|address| address.ip())
                .chain(shared.services.own_addresses.iter().copied())
                .collect(),
        };
        Ok(RemoteConfig {
            url: remote.url.clone(),
            user: remote.user.clone(),
            secret: secret.map(Zeroizing::new),
            region: remote.region.clone(),
            headers,
            login,
            login_files: shared.services.config.login_files.clone(),
            tls: remote.tls,
            ca_pem: remote.ca_pem.clone(),
            egress: if remote.is_by_operator { Egress::Unrestricted } else { restricted },
        })
    }

    /// The client of the remote with this id.
    ///
    /// # Errors
    /// If the remote no longer exists, or its settings are invalid.
    pub async fn remote(self, id: u64) -> Result<Arc<Endpoint>, RemoteError> {
        self.endpoint(EndpointKey::Remote(id), || {
            let remote = self.0.snapshot.borrow().services.remote_by_id(id).cloned();
            self.config_of(&*remote.ok_or_else(|| local_error("the remote was removed"))?)
        })
        .await
    }

    /// Checks that this store may act on its tiers and sites. A store that was recovered from
    /// copies may be a rehearsal, and they cannot tell it from its original.
    ///
    /// # Errors
    /// Until the operator has resumed such a store.
    pub fn check_resumed(self) -> Result<(), RemoteError> {
        if !self.0.snapshot.borrow().cluster.is_from_copies {
            return Ok(());
        }
        Err(local_error(
            "this store was recovered from copies, and leaves its tiers and sites alone; \
             unless it is a rehearsal, run `stria cluster recover --resume`",
        ))
    }

    /// A client of another site, which signs with this site's link key.
    ///
    /// # Errors
    /// If that site is no longer a member, and as [`Self::check_resumed`].
    pub async fn site(self, name: SiteName, lane: Lane) -> Result<Arc<Endpoint>, RemoteError> {
        self.check_resumed()?;
        let config = || {
            let sites = self.0.snapshot.borrow().services.sites.clone()?;
            let (peer, access_key) = (sites.mesh.members.get(&name)?, link_access_key(sites.local));
            let secret = self.link_secret(sites.local, name)?;
            Some(site_config(&peer.url, peer.ca_pem.clone(), access_key, secret))
        };
        self.endpoint(EndpointKey::Site(name, lane), || {
            config().ok_or_else(|| local_error("the site was removed"))
        })
        .await
    }

    /// Returns the secret that signs the requests of `sender` to `receiver`. One of them is this
    /// site, and the other a member or a removed site; otherwise the result is `None`.
    #[must_use]
    pub fn link_secret(self, sender: SiteName, receiver: SiteName) -> Option<Zeroizing<String>> {
        let mut secrets = self.0.endpoints.link_secrets.borrow_mut();
        if let Some(secret) = secrets.get(&(sender, receiver)) {
            return Some(secret.clone());
        }
        let sites = self.0.snapshot.borrow().services.sites.clone()?;
        let peer = if sender == sites.local { receiver } else { sender };
        let member = sites.peers().find(|(name, _)| *name == peer).map(|(_, site)| &site.public_key);
        let public_key = member.or(sites.mesh.removed.get(&peer))?;
        let key = SiteKey::parse(&self.0.shared.keyring.open_secret(SITE_KEY_NAME, &sites.sealed_key)?)?;
        let secret = key.link_secret(public_key, sender, receiver)?;
        secrets.insert((sender, receiver), secret.clone());
        Some(secret)
    }

    async fn endpoint(
        self,
        key: EndpointKey,
        config: impl FnOnce() -> Result<RemoteConfig, RemoteError>,
    ) -> Result<Arc<Endpoint>, RemoteError> {
        if let Some(endpoint) = self.0.endpoints.clients.borrow().get(&key) {
            return Ok(endpoint.clone());
        }
        let (config, registry) = (config()?, self.0.shared.services.endpoints.clone());
        let services = self.0.snapshot.borrow().services.clone();
        let remotes = services.clone();
        let is_of_tenant =
            config.egress != Egress::Unrestricted || matches!(key, EndpointKey::Site(_, Lane::Proxy(_)));
        let shared = &self.0.shared.services;
        let budget = if is_of_tenant {
            shared.tenant_connections.clone()
        } else {
            shared.operator_connections.clone()
        };
        let endpoint = self.run(async move {
            let mut registry = registry.lock().await;
            if let Some(endpoint) = registry.get(&key).filter(|endpoint| endpoint.config == config) {
                return Ok(endpoint.clone());
            }
            registry.retain(
                |key, _| !matches!(key, EndpointKey::Remote(id) if remotes.remote_by_id(*id).is_none()),
            );
            let client = Client::new(config.clone())?.with_budget(budget);
            let outcome = watch::Sender::new(None);
            let (hello, token) = (AtomicU64::new(0), TokenStatus::default());
            let endpoint = Arc::new(Endpoint { client, config, outcome, hello, token });
            registry.insert(key, endpoint.clone());
            Ok(endpoint)
        });
        let endpoint = endpoint.await?;
        if Arc::ptr_eq(&services, &self.0.snapshot.borrow().services) {
            self.0.endpoints.clients.borrow_mut().insert(key, endpoint.clone());
        }
        Ok(endpoint)
    }

    /// The outcome of the last request to each remote that this core has used, by id.
    #[must_use]
    pub fn outcomes(self) -> Vec<(u64, Result<(), String>)> {
        let outcome = |(key, endpoint): (&EndpointKey, &Arc<Endpoint>)| match key {
            EndpointKey::Remote(id) => Some((*id, endpoint.outcome.borrow().clone()?)),
            EndpointKey::Site(..) => None,
        };
        self.0.endpoints.clients.borrow().iter().filter_map(outcome).collect()
    }

    /// When the tokens of the remotes that this core has used expire, in milliseconds since 1970,
    /// by id.
    #[must_use]
    pub fn token_expiries(self) -> Vec<(u64, u64)> {
        let expiry = |(key, endpoint): (&EndpointKey, &Arc<Endpoint>)| {
            let EndpointKey::Remote(id) = key else { return None };
            let expiry_ms = endpoint.token.expiry_ms.load(Ordering::Relaxed);
            (expiry_ms > 0).then_some((*id, expiry_ms))
        };
        self.0.endpoints.clients.borrow().iter().filter_map(expiry).collect()
    }

    /// Sends a request and reads a response of up to `limit_bytes`.
    ///
    /// # Errors
    /// If no complete response arrives. An error status is no error.
    pub async fn fetch(
        self,
        endpoint: &Arc<Endpoint>,
        request: HttpRequest,
        limit_bytes: usize,
    ) -> Result<BufferedResponse, RemoteError> {
        let endpoint = endpoint.clone();
        self.run(async move {
            let response = fetch(&endpoint.client, request, limit_bytes).await;
            endpoint.record(match &response {
                Ok(response) if response.status == 403 || response.status >= 500 => Err(response.describe()),
                Ok(_) => Ok(()),
                Err(error) if error.kind == RemoteErrorKind::Busy => return response,
                Err(error) => Err(error.to_string()),
            });
            response
        })
        .await
    }
}

/// Sends a request and reads a response of up to `limit_bytes`. Runs on a service thread.
///
/// # Errors
/// If no complete response arrives.
pub async fn fetch(
    client: &Client,
    request: HttpRequest,
    limit_bytes: usize,
) -> Result<BufferedResponse, RemoteError> {
    let response = client.request(request).await?;
    let (status, headers) = (response.status, response.headers);
    Ok(BufferedResponse { status, headers, body: response.body.collect(limit_bytes).await? })
}

/// The settings of a client of the site at `url`.
#[must_use]
pub fn site_config(
    url: &str,
    ca_pem: Option<String>,
    user: String,
    secret: Zeroizing<String>,
) -> RemoteConfig {
    RemoteConfig {
        url: format!("s3+{url}"),
        user: Some(user),
        secret: Some(secret),
        ca_pem,
        ..RemoteConfig::default()
    }
}

impl Endpoint {
    /// Records the outcome of a request. Runs on a service thread.
    pub fn record(&self, outcome: Result<(), String>) {
        if self.outcome.borrow().as_ref() != Some(&outcome) {
            self.outcome.send_replace(Some(outcome));
        }
    }

    /// Whether the endpoint is a Stria server, if that was determined after `since_ms`.
    #[must_use]
    pub fn is_stria(&self, since_ms: u64) -> Option<bool> {
        let hello = self.hello.load(Ordering::Relaxed);
        (hello >> 1 > since_ms).then_some(hello & 1 == 1)
    }
}
