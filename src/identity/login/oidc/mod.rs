//! Verifies OpenID Connect (OIDC) tokens with keys that are fetched from their providers.
//!
//! Only asymmetric signatures are accepted, so a provider's public key cannot be used to sign. Keys
//! are cached for an hour, in a cache of bounded size. A token with a cached key never waits for a
//! fetch, and a failed fetch keeps the keys. Runs on the control thread; fetches run on blocking
//! threads.
//!
//! Sources: OpenID Connect Discovery 1.0, section 4; RFC 7517 (keys); RFC 7519 (tokens).

mod fetch;

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use jsonwebtoken::{
    Algorithm, DecodingKey, Validation, decode, decode_header,
    errors::ErrorKind,
    jwk::{Jwk, JwkSet},
};
use stria_accounts::Provider;
use stria_iam_api::Claims;
use tokio::sync::Mutex;

use self::fetch::fetch_keys;
pub use self::fetch::{Reachable, redeem_code};
use super::admission::LoginAdmission;

/// How long keys of a provider are used before they are fetched again.
const KEYS_AGE_MAX: Duration = Duration::from_secs(3_600);
/// Minimum time before refetching keys after a failed fetch or an unknown key id.
const KEYS_AGE_MIN: Duration = Duration::from_secs(30);
/// Largest total size of the cached key sets, bytes of JSON. The newest set may exceed it.
const CACHE_BYTES_MAX: usize = 4 << 20;
/// The fixed cost of a cache entry, in addition to its keys, in bytes.
const ENTRY_BYTES: usize = 1 << 10;
/// Longest reason for a failed fetch in the log, in characters.
const LOGGED_CHARS_MAX: usize = 500;
/// The accepted signature algorithms. Symmetric ones are excluded, because their keys cannot be
/// fetched.
const ALGORITHMS: [Algorithm; 9] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
    Algorithm::ES256,
    Algorithm::ES384,
    Algorithm::EdDSA,
];

/// The reason for rejecting a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenError {
    /// The token is malformed or its signature is wrong; the text says which.
    Invalid(String),
    /// The token has expired.
    Expired,
    /// The provider is unreachable or sent an invalid response; the text has the details.
    Unreachable(String),
    /// Too many logins are in progress to fetch the provider's keys.
    Busy,
}

/// The result of the last successful fetch from a provider.
struct FetchedKeys {
    keys: JwkSet,
    fetched: Instant,
}

/// The end of the last fetch from a provider.
#[derive(Clone, Copy)]
struct FetchAttempt {
    ended: Instant,
    has_failed: bool,
}

/// The cached keys of one provider.
#[derive(Default)]
struct ProviderKeys {
    known: Mutex<Option<FetchedKeys>>,
    /// Locked during a fetch, so that at most one is in flight.
    last_attempt: Mutex<Option<FetchAttempt>>,
    /// Size of the cached key set, bytes of JSON.
    key_bytes: AtomicUsize,
}

struct CacheEntry {
    /// Dangles once the provider has been changed or deleted. It keeps the provider's address in
    /// memory from being reused, so that address identifies the entry.
    provider: Weak<Provider>,
    source: Arc<ProviderKeys>,
    last_used: Instant,
    /// Whether the operator has registered the provider. The keys of tenants are evicted first.
    is_operators: bool,
}

/// The key sets of the providers that were used recently.
#[derive(Default)]
struct KeyCache(BTreeMap<usize, CacheEntry>);

impl KeyCache {
    /// Returns the entry of `provider`, after evicting deleted and least recently used providers.
    fn source(&mut self, provider: &Arc<Provider>) -> Arc<ProviderKeys> {
        let entry = self.0.entry(Arc::as_ptr(provider).addr()).or_insert_with(|| CacheEntry {
            provider: Arc::downgrade(provider),
            source: Arc::default(),
            last_used: Instant::now(),
            is_operators: provider.by_operator,
        });
        entry.last_used = Instant::now();
        let source = entry.source.clone();
        self.0.retain(|_, entry| entry.provider.strong_count() > 0);
        while self.bytes() > CACHE_BYTES_MAX {
            // An entry that is in use limits the fetches from its provider, so it stays.
            let idle = self.0.iter().filter(|(_, entry)| Arc::strong_count(&entry.source) == 1);
            let Some((&oldest, _)) = idle.min_by_key(|(_, entry)| (entry.is_operators, entry.last_used))
            else {
                break;
            };
            self.0.remove(&oldest);
        }
        source
    }

    fn bytes(&self) -> usize {
        self.0.values().map(|entry| ENTRY_BYTES + entry.source.key_bytes.load(Ordering::Relaxed)).sum()
    }
}

/// Verifies tokens. Cheap to clone; all clones share the keys they know.
#[derive(Clone)]
pub struct Verifier {
    cache: Arc<Mutex<KeyCache>>,
    admission: LoginAdmission,
}

impl Verifier {
    /// Creates a verifier whose fetches pass `admission`.
    #[must_use]
    pub fn new(admission: LoginAdmission) -> Self {
        Self { cache: Arc::default(), admission }
    }

    /// Returns the claims of a token that `provider` signed. The caller checks the audience.
    /// `client` is the address that the token comes from.
    ///
    /// # Errors
    /// See [`TokenError`].
    pub async fn verify(
        &self,
        client: IpAddr,
        provider: &Arc<Provider>,
        reachable: Reachable,
        token: &str,
    ) -> Result<Claims, TokenError> {
        let header = decode_header(token).map_err(|error| token_error(error.kind()))?;
        if !ALGORITHMS.contains(&header.alg) {
            return Err(TokenError::Invalid(format!(
                "The signature algorithm {:?} is not supported.",
                header.alg
            )));
        }
        let source = self.cache.lock().await.source(provider);
        let fetch = async {
            let url = provider.url.clone();
            let fetched = tokio::task::spawn_blocking(move || fetch_keys(&url, reachable)).await;
            fetched.unwrap_or_else(|error| Err(error.to_string()))
        };
        let admit = || self.admission.admit(client);
        let key = source.key(&provider.url, header.kid.as_deref(), admit, fetch).await?;
        let key = DecodingKey::from_jwk(&key).map_err(|error| token_error(error.kind()))?;
        let mut wanted = Validation::new(header.alg);
        wanted.validate_nbf = true;
        wanted.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        wanted.validate_aud = false;
        let issuer = provider.url.trim_end_matches('/');
        wanted.set_issuer(&[issuer, &format!("{issuer}/")]);
        decode::<Claims>(token, &key, &wanted)
            .map(|data| data.claims)
            .map_err(|error| token_error(error.kind()))
    }
}

impl ProviderKeys {
    /// Returns the provider's key with this id; without an id, its only key. Runs `fetch` if that
    /// is due, with a slot from `admit`.
    ///
    /// No request waits for a slot while it has the lock, because other clients would then wait for
    /// its client's turn. None waits for the lock while it has a slot, which other logins need.
    async fn key<S, A: Future<Output = Option<S>>>(
        &self,
        url: &str,
        id: Option<&str>,
        admit: impl Fn() -> A,
        fetch: impl Future<Output = Result<(JwkSet, usize), String>>,
    ) -> Result<Jwk, TokenError> {
        if let Some(key) = self.cached(id).await {
            return Ok(key);
        }
        let recent =
            |last: Option<FetchAttempt>| last.filter(|attempt| attempt.ended.elapsed() < KEYS_AGE_MIN);
        let attempt = loop {
            if let Some(attempt) = recent(*self.last_attempt.lock().await) {
                break attempt;
            }
            let _slot = admit().await.ok_or(TokenError::Busy)?;
            if let Ok(mut last_attempt) = self.last_attempt.try_lock()
                && recent(*last_attempt).is_none()
            {
                let fetched = fetch.await;
                let attempt = FetchAttempt { ended: Instant::now(), has_failed: fetched.is_err() };
                self.store(url, fetched).await;
                break *last_attempt.insert(attempt);
            }
        };
        let missing = || if attempt.has_failed { unreachable_now(url) } else { unknown_key() };
        self.cached(id).await.ok_or_else(missing)
    }

    async fn cached(&self, id: Option<&str>) -> Option<Jwk> {
        let known = self.known.lock().await;
        let keys = &known.as_ref().filter(|known| known.fetched.elapsed() < KEYS_AGE_MAX)?.keys;
        match id {
            Some(id) => keys.find(id).cloned(),
            None => keys.keys.first().filter(|_| keys.keys.len() == 1).cloned(),
        }
    }

    async fn store(&self, url: &str, fetched: Result<(JwkSet, usize), String>) {
        match fetched {
            Ok((keys, bytes)) => {
                self.key_bytes.store(bytes, Ordering::Relaxed);
                *self.known.lock().await = Some(FetchedKeys { keys, fetched: Instant::now() });
            }
            // The caller is unauthenticated and must not learn about the server's network, so the
            // details go only to the log. They may quote the provider's response.
            Err(error) => {
                let error: String = error.chars().take(LOGGED_CHARS_MAX).collect();
                tracing::warn!(url, error, "failed to fetch the keys of an OIDC provider");
            }
        }
    }
}

fn unreachable_now(url: &str) -> TokenError {
    TokenError::Unreachable(format!("{url} cannot be reached, or is not an OpenID Connect provider."))
}

fn unknown_key() -> TokenError {
    TokenError::Invalid("The token's signing key is not among the provider's keys.".to_owned())
}

fn token_error(kind: &ErrorKind) -> TokenError {
    match kind {
        ErrorKind::ExpiredSignature => TokenError::Expired,
        ErrorKind::InvalidSignature => TokenError::Invalid("The token's signature is wrong.".to_owned()),
        other => TokenError::Invalid(format!("The token is not valid: {other:?}")),
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn provider() -> Arc<Provider> {
        let record = r#"{"url":"https://id.example","client_ids":[],"created_ms":1,"by_operator":false}"#;
        Arc::new(serde_json::from_str(record).expect("a provider"))
    }

    fn first_key() -> Result<(JwkSet, usize), String> {
        let keys = serde_json::from_str(r#"{"keys":[{"kty":"RSA","kid":"first","n":"AQAB","e":"AQAB"}]}"#);
        keys.map(|keys| (keys, 0)).map_err(|error| error.to_string())
    }

    /// Anyone can cause a fetch, with a token that has an unknown key id.
    #[tokio::test]
    async fn cached_keys_stay_in_use_during_and_after_a_failed_fetch() {
        let source = ProviderKeys::default();
        source.store("url", first_key()).await;
        let is_usable =
            async || source.key("url", Some("first"), || ready(None::<()>), pending()).await.is_ok();
        let failing = async {
            assert!(is_usable().await);
            Err("the provider is down".to_owned())
        };
        let outcome = source.key("url", Some("other"), || ready(Some(())), failing).await;
        assert_eq!(outcome, Err(unreachable_now("url")));
        assert!(is_usable().await);
    }

    #[tokio::test]
    async fn a_client_that_waits_for_admission_delays_no_other() {
        let source = ProviderKeys::default();
        tokio::select! {
            biased;
            _ = source.key("url", Some("other"), pending::<Option<()>>, pending()) => panic!("it has no slot"),
            key = source.key("url", Some("first"), || ready(Some(())), ready(first_key())) => assert!(key.is_ok()),
            () = ready(()) => panic!("the admitted client waits"),
        }
    }

    #[test]
    fn cache_drops_the_keys_of_deleted_providers() {
        let (mut cache, kept) = (KeyCache::default(), provider());
        for _ in 0..20 {
            cache.source(&provider());
        }
        cache.source(&kept);
        assert_eq!(cache.0.len(), 1);
    }

    #[test]
    fn cache_evicts_the_least_recently_used_keys() {
        let mut cache = KeyCache::default();
        let providers: Vec<_> = (0..100).map(|_| provider()).collect();
        let busy = Arc::downgrade(&cache.source(&providers[0]));
        let operators = Arc::new(Provider { by_operator: true, ..Provider::clone(&providers[0]) });
        let idle = Arc::downgrade(&cache.source(&operators));
        for provider in &providers[1..] {
            cache.source(provider).key_bytes.store(200 << 10, Ordering::Relaxed);
            cache.source(&providers[0]);
            assert!(cache.bytes() <= CACHE_BYTES_MAX);
        }
        assert!(busy.upgrade().is_some() && idle.upgrade().is_some());
    }
}
