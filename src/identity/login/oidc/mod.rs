//! Verifies OpenID Connect (OIDC) tokens with keys that are fetched from their providers.
//!
//! Only asymmetric signatures are accepted, so a provider's public key cannot be used to sign. Keys
//! are cached for an hour, in a cache of bounded size. A slow provider or a flood of tokens does
//! not delay other providers. Runs on the control thread; fetches run on blocking threads. Sources:
//! OpenID Connect Discovery 1.0, section 4; RFC 7517 (keys); RFC 7519 (tokens).

mod fetch;

use std::{
    collections::BTreeMap,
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
use tokio::sync::{Mutex, Semaphore};

use self::fetch::fetch_keys;
pub use self::fetch::{Reachable, redeem_code};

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
/// Maximum number of tokens of one provider that wait for its keys.
const WAITING_MAX: usize = 64;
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
    /// Too many tokens of this provider are being verified.
    Busy,
}

/// The result of the last fetch from a provider; `keys` is `None` if it failed.
struct FetchedKeys {
    keys: Option<JwkSet>,
    fetched: Instant,
}

/// The cached keys of one provider. At most one fetch is in flight; only this provider's tokens
/// wait for it.
struct ProviderKeys {
    known: Mutex<Option<FetchedKeys>>,
    free: Semaphore,
    /// Size of the cached key set, bytes of JSON.
    key_bytes: AtomicUsize,
}

struct CacheEntry {
    /// Dangles once the provider has been changed or deleted. It keeps the provider's address in
    /// memory from being reused, so that address identifies the entry.
    provider: Weak<Provider>,
    source: Arc<ProviderKeys>,
    last_used: Instant,
}

/// The key sets of the providers that were used recently.
#[derive(Default)]
struct KeyCache(BTreeMap<usize, CacheEntry>);

impl KeyCache {
    /// Returns the entry of `provider`, after evicting deleted and least recently used providers.
    fn source(&mut self, provider: &Arc<Provider>) -> Arc<ProviderKeys> {
        let entry = self.0.entry(Arc::as_ptr(provider).addr()).or_insert_with(|| {
            let (known, free) = (Mutex::default(), Semaphore::new(WAITING_MAX));
            let source = Arc::new(ProviderKeys { known, free, key_bytes: AtomicUsize::new(0) });
            CacheEntry { provider: Arc::downgrade(provider), source, last_used: Instant::now() }
        });
        entry.last_used = Instant::now();
        let source = entry.source.clone();
        self.0.retain(|_, entry| entry.provider.strong_count() > 0);
        while self.bytes() > CACHE_BYTES_MAX {
            // An entry that is in use limits the fetches from its provider, so it stays.
            let idle = self.0.iter().filter(|(_, entry)| Arc::strong_count(&entry.source) == 1);
            let Some((&oldest, _)) = idle.min_by_key(|(_, entry)| entry.last_used) else { break };
            self.0.remove(&oldest);
        }
        source
    }

    fn bytes(&self) -> usize {
        self.0.values().map(|entry| ENTRY_BYTES + entry.source.key_bytes.load(Ordering::Relaxed)).sum()
    }
}

/// Verifies tokens. Cheap to clone; all clones share the keys they know.
#[derive(Clone, Default)]
pub struct Verifier(Arc<Mutex<KeyCache>>);

impl Verifier {
    /// Returns the claims of a token that `provider` signed. The caller checks the audience.
    ///
    /// # Errors
    /// See [`TokenError`].
    pub async fn verify(
        &self,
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
        let source = self.0.lock().await.source(provider);
        let _one = source.free.try_acquire().map_err(|_| TokenError::Busy)?;
        let key = source.key(&provider.url, reachable, header.kid.as_deref()).await?;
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
    /// The provider's key with this id; without an id, its only key.
    async fn key(&self, url: &str, reachable: Reachable, id: Option<&str>) -> Result<Jwk, TokenError> {
        let pick = |keys: &JwkSet| match id {
            Some(id) => keys.find(id).cloned(),
            None => keys.keys.first().filter(|_| keys.keys.len() == 1).cloned(),
        };
        let mut known = self.known.lock().await;
        if let Some(FetchedKeys { keys, fetched }) = &*known {
            let found = keys.as_ref().and_then(pick);
            let age_max = if found.is_some() { KEYS_AGE_MAX } else { KEYS_AGE_MIN };
            if fetched.elapsed() < age_max {
                return found
                    .ok_or_else(|| keys.as_ref().map_or_else(|| unreachable_now(url), |_| unknown_key()));
            }
        }
        let owned = url.to_owned();
        let fetched = tokio::task::spawn_blocking(move || fetch_keys(&owned, reachable)).await;
        let fetched = fetched.unwrap_or_else(|error| Err(error.to_string()));
        self.key_bytes.store(fetched.as_ref().map_or(0, |(_, bytes)| *bytes), Ordering::Relaxed);
        let keys = fetched.map(|(keys, _)| keys);
        // The caller is unauthenticated and must not learn about the server's network, so the
        // details go only to the log.
        if let Err(error) = &keys {
            // The message may quote the provider's response.
            let error: String = error.chars().take(LOGGED_CHARS_MAX).collect();
            tracing::warn!(url, error, "failed to fetch the keys of an OIDC provider");
        }
        let found = keys.as_ref().map(pick);
        let found = found.map_err(|_| unreachable_now(url)).and_then(|key| key.ok_or_else(unknown_key));
        *known = Some(FetchedKeys { keys: keys.ok(), fetched: Instant::now() });
        found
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
    use super::*;

    fn provider() -> Arc<Provider> {
        let record = r#"{"url":"https://id.example","client_ids":[],"created_ms":1,"by_operator":false}"#;
        Arc::new(serde_json::from_str(record).expect("a provider"))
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
        for provider in &providers[1..] {
            cache.source(provider).key_bytes.store(200 << 10, Ordering::Relaxed);
            cache.source(&providers[0]);
            assert!(cache.bytes() <= CACHE_BYTES_MAX);
        }
        assert!(busy.upgrade().is_some());
    }
}
