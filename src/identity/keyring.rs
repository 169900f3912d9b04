//! Encryption keys: data keys of bodies, and the keys that protect stored secrets and session
//! tokens.
//!
//! A body's data key is unwrapped for the request that needs it, and dropped with that request. The
//! rules for SSE request headers are in the gateway's `handlers::object::encryption`. Runs on the
//! accepting core.

use std::path::PathBuf;

use bytes::Bytes;
use stria_accounts::TemporaryKey;
use stria_base::{BucketId, Secret};
use stria_config::Config;
use stria_datadir::{DataDir, DataDirError, RootKeyFile};
use stria_engine::EngineError;
use stria_http::base64;
use stria_iam::kms_key_name;
use stria_meta::{
    Snapshot,
    services::{LedgerKey, OldKeyState},
};
use stria_placement::drives_without_root_key;
use stria_sse::{
    DataKey, Decryptor, Encryptor, Kek, KeyEnvelope, KeyId, Method, RootKeys, WrongKey, encrypted_bytes,
};
use stria_tlog::Signer;
use zeroize::Zeroizing;

/// The key derivation context for session tokens.
const SESSION: &[&[u8]] = &[b"session"];
/// The key derivation context for the keys of ledgers.
const LEDGER: &[u8] = b"ledger";
/// Longest lifetime of temporary credentials that any STS call issues, in milliseconds.
const SESSION_MS_MAX: u64 = 7 * 24 * 3_600_000;
/// How far the clock of the host that issued a token may be ahead, in milliseconds.
const CLOCK_SKEW_MS_MAX: u64 = 15 * 60_000;
/// Name of the key that SSE-KMS uses when a request names none, as S3 calls it.
pub const KMS_KEY_DEFAULT: &str = "aws/s3";

/// The encryption keys that this server keeps.
#[derive(Debug, Default)]
pub struct Keyring {
    /// The root keys, from which all others are derived.
    pub roots: RootKeys,
    /// Names of the encryption keys that requests with SSE-KMS may name, beside the default key.
    pub kms_keys: Vec<String>,
    /// In a cluster: the keys for session tokens, derived from the cluster secrets.
    cluster_sessions: Option<RootKeys>,
    /// The path of the file of root keys.
    path: PathBuf,
    /// The ids of the root keys that this file declares lost.
    declared_lost: Vec<String>,
}

/// Whether the root key `id` is retired.
fn is_retired(id: &str, snapshot: &Snapshot) -> bool {
    let state = const_hex::decode_to_array(id).ok().and_then(|id| snapshot.services.old_keys.state(id));
    state == Some(OldKeyState::Retired)
}

impl Keyring {
    /// Loads the root keys from the file that the option `encryption-keys` names, or else from the
    /// data directory. `known` are the ids of all root keys that earlier starts had.
    ///
    /// # Errors
    /// When the root keys cannot be read.
    pub fn load(config: &Config, directory: &DataDir, known: &[String]) -> Result<Self, DataDirError> {
        let first = || match &config.cluster {
            Some(cluster) => stria_peer::secret::derive_root_encryption_key(cluster.secret()),
            None => RootKeys::random_line(),
        };
        let first = known.is_empty().then(first);
        let last = config.kms_secret_key.as_ref().map(|key| &*key.0);
        let RootKeyFile { path, keys, declared_lost } =
            directory.root_keys(config.encryption_keys.as_deref(), first, last)?;
        let roots = keys.with_pending_keys();
        let cluster_sessions = config.cluster.as_ref().map(|cluster| {
            RootKeys::parse(&stria_peer::secret::session_keys(cluster.secret()))
                .expect("a derived key is valid")
        });
        Ok(Self { roots, kms_keys: config.kms_keys.clone(), cluster_sessions, path, declared_lost })
    }

    /// Checks that none of the `known` root keys, which earlier starts had, has been replaced.
    ///
    /// A damaged line is still a valid key. It must not encrypt anything, because restoring the
    /// file would destroy it. While a key is missing, the server therefore runs only on keys that
    /// it has had before, unless the missing one is retired or declared lost.
    ///
    /// # Errors
    /// [`DataDirError::KeyReplaced`] if a key is missing, and a new key or none would encrypt.
    pub fn check_not_replaced(&self, known: &[String], snapshot: &Snapshot) -> Result<(), DataDirError> {
        let mut usable = self.ids();
        usable.retain(|id| !is_retired(id, snapshot));
        if !usable.is_empty() && usable.iter().all(|id| known.contains(id)) {
            return Ok(());
        }
        let mut missing = known.iter().filter(|id| !usable.contains(id) && !is_retired(id, snapshot));
        match missing.find(|id| !self.declared_lost.contains(id)) {
            Some(id) => Err(DataDirError::KeyReplaced { path: self.path.clone(), id: id.clone() }),
            None => Ok(()),
        }
    }

    /// Starts to use the last root key that all drives of the cluster have. A retired one, which an
    /// operator may have put back to read a backup, is not used, even if it was until a restore
    /// brought the record of its retirement. Until the first call, the first key is used.
    pub fn activate(&self, snapshot: &Snapshot) {
        let drives = &snapshot.cluster.drives;
        self.roots.retire(|id| snapshot.services.old_keys.state(id.0) == Some(OldKeyState::Retired));
        self.roots.activate(|id| drives_without_root_key(drives, &id.to_string()).next().is_none());
    }

    /// Returns the id of the root key that derives from `cluster_secret`, if that key is present
    /// and not retired.
    pub fn derived_key_in_use(&self, cluster_secret: &Secret, snapshot: &Snapshot) -> Option<String> {
        let line = stria_peer::secret::derive_root_encryption_key(cluster_secret);
        let id = RootKeys::parse(&line).expect("a derived key is valid").current()?.to_string();
        (self.ids().contains(&id) && !is_retired(&id, snapshot)).then_some(id)
    }

    /// The ids of the present root keys.
    pub fn ids(&self) -> Vec<String> {
        self.roots.ids().map(|id| id.to_string()).collect()
    }

    /// Returns [`Self::ids`] with the retired keys first, wherever their lines are. A starting peer
    /// takes the last id that all drives have for that of the active key.
    pub fn ids_for_peers(&self, snapshot: &Snapshot) -> Vec<String> {
        let mut ids = self.ids();
        ids.sort_by_key(|id| !is_retired(id, snapshot));
        ids
    }

    /// Adds the ids of the present root keys to `known`, the ids of all root keys that may have
    /// encrypted something. Returns those ids in `known` whose keys are missing and not retired.
    pub fn note(&self, known: &mut Vec<String>, snapshot: &Snapshot) -> Vec<String> {
        known.retain(|id| !is_retired(id, snapshot));
        let there = self.ids();
        let lost = known.iter().filter(|id| !there.contains(id)).cloned().collect();
        known.extend(there);
        known.sort_unstable();
        known.dedup();
        lost
    }

    /// Returns those ids of `missing` root keys that the operator has not declared lost.
    pub fn without_declared_losses(&self, missing: &[String]) -> Vec<String> {
        missing.iter().filter(|id| !self.declared_lost.contains(id)).cloned().collect()
    }

    /// Whether requests with SSE-KMS may name the key `key`.
    pub fn has_kms_key(&self, key: &str) -> bool {
        let name = kms_key_name(key);
        name == KMS_KEY_DEFAULT || self.kms_keys.iter().any(|known| kms_key_name(known) == name)
    }

    /// Encrypts the secret of an access key for storage; `None` if there is no root key.
    pub fn seal_secret(&self, access_key: &str, secret: &str) -> Option<String> {
        Self::seal_text(&self.roots, &[b"access-key", access_key.as_bytes()], secret)
    }

    /// Decrypts the stored secret of an access key; `None` if its root key is missing or the
    /// ciphertext does not belong to this access key.
    pub fn open_secret(&self, access_key: &str, sealed: &str) -> Option<Zeroizing<String>> {
        Self::open_text(&self.roots, &[b"access-key", access_key.as_bytes()], sealed.as_bytes())
    }

    /// Creates the key of the ledger `origin`; `None` if there is no root key to encrypt it.
    pub fn new_ledger_key(&self, origin: String) -> Option<LedgerKey> {
        let mut seed = Zeroizing::new([0; 32]);
        aws_lc_rs::rand::fill(&mut *seed).ok()?;
        let text = Zeroizing::new(const_hex::encode(&seed[..]));
        let sealed = Self::seal_text(&self.roots, &[LEDGER, origin.as_bytes()], &text)?;
        Some(LedgerKey { vkey: Signer::new(&origin, &seed).verifier().to_string(), origin, sealed })
    }

    /// Decrypts the key of a ledger; `None` if its root key is missing.
    pub fn open_ledger_key(&self, key: &LedgerKey) -> Option<Signer> {
        let text = Self::open_text(&self.roots, &[LEDGER, key.origin.as_bytes()], key.sealed.as_bytes())?;
        Some(Signer::new(&key.origin, &Zeroizing::new(const_hex::decode_to_array(&*text).ok()?)))
    }

    /// The root key of a stored secret.
    pub fn root_of(sealed: &str) -> Option<KeyId> {
        base64::decode(sealed.as_bytes())?.first_chunk().copied().map(KeyId)
    }

    /// Encrypts the key of a ledger with the current root key; `None` if its own is missing.
    pub fn reseal_ledger_key(&self, key: &LedgerKey) -> Option<String> {
        let purpose = [LEDGER, key.origin.as_bytes()];
        Self::seal_text(
            &self.roots,
            &purpose,
            &Self::open_text(&self.roots, &purpose, key.sealed.as_bytes())?,
        )
    }

    /// Encrypts temporary credentials into a session token; `None` if there is no root key.
    pub fn seal_session(&self, key: &TemporaryKey) -> Option<String> {
        Self::seal_text(self.session_keys(), SESSION, &serde_json::to_string(key).ok()?)
    }

    /// Decrypts a session token; `None` if this store did not issue it, its key has been rotated,
    /// or its lifetime exceeds the maximum.
    pub fn open_session(&self, token: &[u8]) -> Option<TemporaryKey> {
        let keys = self.session_keys();
        if self.cluster_sessions.is_none() && !base64::decode(token)?.starts_with(&keys.current()?.0) {
            return None;
        }
        let key: TemporaryKey = serde_json::from_str(&Self::open_text(keys, SESSION, token)?).ok()?;
        let issued_ms = key.issued_ms.min(stria_peer::clock::now_ms() + CLOCK_SKEW_MS_MAX);
        (key.expires_ms <= issued_ms + SESSION_MS_MAX).then_some(key)
    }

    /// Returns the keys for session tokens. Of the root keys, only the current one is accepted:
    /// older ones are kept to read old data, and must not remain valid for logins.
    fn session_keys(&self) -> &RootKeys {
        self.cluster_sessions.as_ref().unwrap_or(&self.roots)
    }

    /// Returns the result of [`stria_sse::seal_secret`] in base64.
    pub(crate) fn seal_text(keys: &RootKeys, purpose: &[&[u8]], text: &str) -> Option<String> {
        Some(base64::encode(&stria_sse::seal_secret(keys, purpose, text.as_bytes())?))
    }

    pub(crate) fn open_text(keys: &RootKeys, purpose: &[&[u8]], sealed: &[u8]) -> Option<Zeroizing<String>> {
        let text = stria_sse::open_secret(keys, purpose, &base64::decode(sealed)?)?;
        String::from_utf8(text.to_vec()).ok().map(Zeroizing::new)
    }

    /// Id of the root key that new bodies use; `None` when there is no root key.
    pub fn current(&self) -> Option<KeyId> {
        self.roots.current()
    }
}

/// Derives the key that wraps data keys under `method`; `None` if its root is not among `roots`.
pub fn derive_kek(roots: &RootKeys, method: &Method, bucket: BucketId) -> Option<Kek> {
    match method {
        Method::Bucket { root } => roots.kek(*root, &[b"bucket", &bucket.0.to_le_bytes()]),
        Method::Named { root, name, context, .. } if context.is_empty() => {
            roots.kek(*root, &[b"named", kms_key_name(name).as_bytes()])
        }
        Method::Named { root, name, context, .. } => {
            let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, context.as_bytes());
            roots.kek(*root, &[b"context", digest.as_ref(), kms_key_name(name).as_bytes()])
        }
        Method::Client => None,
    }
}

/// The encryption key of a new body.
pub struct BodyEncryption {
    /// The encryption method and the wrapped key, for the row.
    pub seal: KeyEnvelope,
    key: DataKey,
}

impl BodyEncryption {
    /// Makes a new random key, and encrypts (wraps) it with the key `kek`.
    pub fn new(method: Method, kek: &Kek) -> Self {
        let key = DataKey::random();
        Self { seal: KeyEnvelope { method, wrapped: kek.wrap(&key) }, key }
    }

    /// Returns the encryptor for the body.
    pub fn sealer(&self) -> Encryptor {
        Encryptor::new(&self.key)
    }

    /// The digest that the ETag shows. When the body is encrypted under its bucket's key, it is the
    /// body's MD5, as clients expect. Under a KMS key or a client's key it is a value that does not
    /// reveal the MD5.
    pub fn etag(&self, md5: [u8; 16]) -> [u8; 16] {
        match self.seal.method {
            Method::Bucket { .. } => md5,
            Method::Named { .. } | Method::Client => self.key.blind(md5),
        }
    }
}

/// The keys that decrypt the body of an object and the bodies of its parts.
#[derive(Clone)]
pub struct BodyKeys {
    kek: Kek,
    key: DataKey,
}

impl BodyKeys {
    /// Unwraps the data key stored in a row.
    ///
    /// # Errors
    /// If the key was not wrapped with `kek`.
    pub fn of(seal: &KeyEnvelope, kek: Kek) -> Result<Self, WrongKey> {
        Ok(Self { key: kek.unwrap_key(&seal.wrapped)?, kek })
    }

    /// The key that wraps the key of this body.
    pub fn kek(&self) -> &Kek {
        &self.kek
    }

    /// Returns the decryptor for the body; `bytes` is the length of the ciphertext.
    pub fn opener(&self, bytes: u64) -> Decryptor {
        Decryptor::new(&self.key, bytes)
    }

    /// Decrypts a small body that has `plain` bytes after decryption.
    ///
    /// # Errors
    /// `UnreadableRow` when the body cannot be decrypted, or is of another size.
    pub fn open_whole(&self, sealed: &Bytes, plain: u64) -> Result<Bytes, EngineError> {
        if sealed.len() as u64 != encrypted_bytes(plain) {
            return Err(EngineError::UnreadableRow);
        }
        let mut out = vec![0; plain as usize];
        let opened = self.opener(sealed.len() as u64).open(0, sealed, &mut out);
        opened.map_err(|_| EngineError::UnreadableRow)?;
        Ok(out.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_one_name_however_it_is_given() {
        let keyring = Keyring { kms_keys: vec!["alias/mine".into()], ..Keyring::default() };
        for name in
            ["mine", "alias/mine", "arn:aws:kms:us-east-1:1:key/mine", "arn:aws:kms:x:1:alias/mine", "aws/s3"]
        {
            assert!(keyring.has_kms_key(name), "{name}");
        }
        assert!(!keyring.has_kms_key("yours") && !keyring.has_kms_key(""));
    }

    #[test]
    fn a_secret_opens_for_its_own_key_only() {
        let roots = RootKeys::parse(&"42".repeat(32)).expect("a key");
        let keyring = Keyring { roots, ..Keyring::default() };
        let sealed = keyring.seal_secret("AK1", "secret of ann").expect("there is a root key");
        assert_eq!(keyring.open_secret("AK1", &sealed).as_deref().map(String::as_str), Some("secret of ann"));
        assert_eq!(keyring.open_secret("AK2", &sealed), None);
        assert_eq!(keyring.open_secret("AK1", &sealed[..sealed.len() - 4]), None);
        assert!(!sealed.contains("secret"));
    }

    #[test]
    fn a_token_of_another_store_opens_nothing() {
        let keyring = |byte: &str| Keyring {
            roots: RootKeys::parse(&byte.repeat(32)).expect("a key"),
            ..Keyring::default()
        };
        let key = session(1, 2);
        let token = keyring("42").seal_session(&key).expect("there is a root key");
        assert!(keyring("42").open_session(token.as_bytes()).is_some_and(|open| open == key));
        assert!(keyring("43").open_session(token.as_bytes()).is_none());
        let stored = keyring("42").seal_secret("ASIA1", "secret").expect("there is a root key");
        assert!(keyring("42").open_session(stored.as_bytes()).is_none(), "sealed for something else");
        let mut changed = token.into_bytes();
        changed[100] ^= 1;
        assert!(keyring("42").open_session(&changed).is_none());
    }

    fn session(issued_ms: u64, expires_ms: u64) -> TemporaryKey {
        TemporaryKey {
            web_identity: None,
            external_user: None,
            tags: Vec::new(),
            access_key: "ASIA1".into(),
            secret_key: "secret".into(),
            account: "111122223333".into(),
            parent: "AK1".into(),
            of: stria_accounts::SessionKind::Holder { secret_mark: 1 },
            issued_ms,
            expires_ms,
            limits: Vec::new(),
        }
    }

    fn keyring_of(lines: &[&str]) -> Keyring {
        let text: String = lines.iter().map(|byte| byte.repeat(32) + "\n").collect();
        Keyring { roots: RootKeys::parse(&text).expect("keys"), ..Keyring::default() }
    }

    fn snapshot_with_retired(lines: &[&str]) -> Snapshot {
        let mut snapshot = Snapshot::default();
        let versions = &mut std::sync::Arc::make_mut(&mut snapshot.services).old_keys.versions;
        for id in keyring_of(lines).roots.ids() {
            versions.insert(u32::from_be_bytes(id.0), OldKeyState::Retired);
        }
        snapshot
    }

    #[test]
    fn a_new_key_is_refused_while_a_key_in_use_is_missing() {
        let known = keyring_of(&["41", "42", "43"]).ids();
        let snapshot = snapshot_with_retired(&["41"]);
        let is_accepted = |keyring: &Keyring| keyring.check_not_replaced(&known, &snapshot).is_ok();
        let refused: [&[&str]; 5] = [&[], &["41"], &["66"], &["42", "66"], &["66", "43"]];
        for lines in refused {
            assert!(!is_accepted(&keyring_of(lines)), "{lines:?}");
        }
        let accepted: [&[&str]; 4] = [&["41", "42", "43", "44"], &["42", "43", "44"], &["42"], &["43"]];
        for lines in accepted {
            assert!(is_accepted(&keyring_of(lines)), "{lines:?}");
        }
        let declaring =
            |lost: &[&str]| Keyring { declared_lost: keyring_of(lost).ids(), ..keyring_of(&["66"]) };
        assert!(!is_accepted(&declaring(&["42"])));
        assert!(is_accepted(&declaring(&["42", "43"])));
    }

    #[test]
    fn peers_do_not_take_a_retired_last_line_for_the_active_key() {
        let ids = keyring_of(&["42", "43", "41"]).ids_for_peers(&snapshot_with_retired(&["41"]));
        assert_eq!(ids, keyring_of(&["41", "42", "43"]).ids());
    }

    #[test]
    fn only_the_current_key_opens_tokens() {
        let rotated = keyring_of(&["42", "43"]);
        for old in [keyring_of(&["42"]), keyring_of(&["43"])] {
            let token = old.seal_session(&session(1, 2)).expect("there is a root key");
            assert_eq!(rotated.open_session(token.as_bytes()).is_some(), old.current() == rotated.current());
        }
    }

    #[test]
    fn tokens_that_outlive_the_longest_session_are_refused() {
        let (keyring, now_ms) = (keyring_of(&["42"]), stria_peer::clock::now_ms());
        let opens = |issued_ms, expires_ms| {
            let token = keyring.seal_session(&session(issued_ms, expires_ms)).expect("there is a root key");
            keyring.open_session(token.as_bytes()).is_some()
        };
        assert!(opens(now_ms, now_ms + SESSION_MS_MAX));
        assert!(!opens(now_ms, now_ms + SESSION_MS_MAX + 1));
        assert!(!opens(u64::MAX - 1, u64::MAX), "it claims to be issued in the future");
    }

    #[test]
    fn a_body_opens_with_the_keys_of_its_bucket_only() {
        let roots = RootKeys::parse(&"42".repeat(32)).expect("a key");
        let keyring = Keyring { roots, ..Keyring::default() };
        let method = Method::Bucket { root: keyring.current().expect("there is one") };
        let kek =
            |bucket| derive_kek(&keyring.roots, &method, BucketId(bucket)).expect("the root key is here");
        let sealing = BodyEncryption::new(method.clone(), &kek(1));
        let sealed = Bytes::from(stria_sse::seal_whole(&mut sealing.sealer(), b"text".to_vec()));
        let keys = BodyKeys::of(&sealing.seal, kek(1)).expect("its own");
        assert_eq!(keys.open_whole(&sealed, 4).expect("whole"), &b"text"[..]);
        assert!(keys.open_whole(&sealed, 3).is_err());
        assert!(BodyKeys::of(&sealing.seal, kek(2)).is_err());
    }

    #[test]
    fn a_data_key_is_bound_to_its_encryption_context() {
        let keyring = keyring_of(&["42"]);
        let kek = |context: &str| {
            let (root, context) = (keyring.current().expect("there is one"), context.into());
            let method =
                Method::Named { root, name: "k".into(), by_bucket: false, is_external: false, context };
            derive_kek(&keyring.roots, &method, BucketId(1)).expect("the root key is here")
        };
        let wrapped = kek(r#"{"a":"1"}"#).wrap(&DataKey::random());
        assert!(kek(r#"{"a":"1"}"#).unwrap_key(&wrapped).is_ok());
        assert!(kek(r#"{"a":"2"}"#).unwrap_key(&wrapped).is_err() && kek("").unwrap_key(&wrapped).is_err());
    }

    /// Release 0.1.0 produced these ciphertexts with the root key `4242...42`.
    #[test]
    fn stored_secrets_and_issued_tokens_stay_readable() {
        const SECRET: &str = "Ql7U5Iih26VMKsxKeWtqoSLNJwugjr+fV/Wsxp+mgVSt7XitUaoLPaFyHa160kuRdFQYsEB+88VHGsQC+rh46mgBWo2MkuAjkOAAcHNeABWcPKK9KjN/dudhUfl2vD1kX+XJyA==";
        const TOKEN: &str = "Ql7U5EzpDKvDr7Z7FFyMuZLlZnvV0kqLL67KFsFqCdfSw+tYriu9lCxGXcrqhPdLOjLQqe9xUjnAQWkIbsn1zFjIqPwUAl7pQ6nYUMzvL254mbYLc8strxC6gFgPjOO/EDkocYvI2J/0c5GyCNfMqZIls6iBtRhI/95KCOhuvZUXwSqWBlPxm6vKNE+gA8DF5czKbU30pxUf7CwZ4i91mkrotveDRXkRk/wqt9o7jF3GSMRezdsnYOW5rZwdG1b0+M3ZNNwxVe2m6e6lT4JVDTYnHnGYpH8PHz0Z6GzwJGSxDBOT2U1kszEesJ/s4mEhgA831zQ6uo6OwaK5r+dPgzFZxXokkRx9fFM28PTy+GAa+hBOdhjI2RZ1LW7r+ryjm6qJs3mhZvbg2/ZylhIeQjUmA58u5HmoCnA=";
        let keyring = keyring_of(&["42"]);
        assert_eq!(keyring.ids(), ["425ed4e4"]);
        let secret = keyring.open_secret("AKIALPV5I3LAO7HXAPTR", SECRET).expect("decrypts");
        assert_eq!(*secret, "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");
        // `open_session` would also compare the token's times with this machine's clock.
        let json = Keyring::open_text(&keyring.roots, SESSION, TOKEN.as_bytes()).expect("decrypts");
        let session: TemporaryKey = serde_json::from_str(&json).expect("decodes");
        assert_eq!((&*session.access_key, &*session.parent), ("ASIA6HOFLTEMF4C6YYD3", "ROOTKEY"));
        assert_eq!(serde_json::to_string(&session).expect("encodes"), *json);
    }
}
