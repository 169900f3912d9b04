//! Keys: the keys of bodies, the keys that wrap them, and the root keys of a store.
//!
//! Invariant: no key appears in debug output, and memory that held one is overwritten. A key is
//! derived for one purpose, which is part of its derivation (HKDF-SHA-256, RFC 5869), and wraps
//! others by AES-256 key wrap (RFC 3394), which proves what it unwraps. Any core may use this
//! module.

use std::sync::{
    Arc,
    atomic::{AtomicU8, Ordering},
};

use aws_lc_rs::{
    digest, hkdf, hmac,
    key_wrap::{AES_256, AesKek, KeyWrap},
    rand,
};
use zeroize::Zeroizing;

/// Length in bytes of every key in this module.
pub const KEY_BYTES: usize = 32;
/// Length in bytes of a wrapped key.
pub const WRAPPED_BYTES: usize = KEY_BYTES + 8;

/// The key is not the one that wrapped the body's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongKey;

/// The key that encrypts one body.
#[derive(Clone)]
pub struct DataKey(Zeroizing<[u8; KEY_BYTES]>);

impl std::fmt::Debug for DataKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DataKey(***)")
    }
}

impl DataKey {
    /// A new random key.
    ///
    /// # Panics
    /// When the kernel gives no random bytes: nothing secure can be done then.
    #[must_use]
    pub fn random() -> Self {
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        rand::fill(&mut key[..]).expect("there are random bytes");
        Self(key)
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0[..]
    }

    /// Turns a digest of the body into a value that depends on this key, too. It is used where the
    /// digest itself would tell what the body holds.
    #[must_use]
    pub fn blind(&self, digest: [u8; 16]) -> [u8; 16] {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.as_bytes()), &digest);
        *tag.as_ref().first_chunk().expect("HMAC-SHA-256 has 32 bytes")
    }
}

struct Length;

impl hkdf::KeyType for Length {
    fn len(&self) -> usize {
        KEY_BYTES
    }
}

fn extract(secret: &[u8]) -> hkdf::Prk {
    hkdf::Salt::new(hkdf::HKDF_SHA256, b"stria").extract(secret)
}

/// A key that wraps keys.
#[derive(Clone)]
pub struct Kek(Zeroizing<[u8; KEY_BYTES]>);

impl std::fmt::Debug for Kek {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Kek(***)")
    }
}

impl Kek {
    /// Makes the wrapping key from a key that a client keeps.
    #[must_use]
    pub fn of_client(key: &[u8; KEY_BYTES]) -> Self {
        Self::expand(&extract(key), &[b"client"])
    }

    /// Derives the wrapping key for a purpose. `purpose` begins with a word that no other kind of
    /// purpose has.
    fn expand(from: &hkdf::Prk, purpose: &[&[u8]]) -> Self {
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        let derived = from.expand(purpose, Length).and_then(|derived| derived.fill(&mut key[..]));
        derived.expect("HKDF gives up to 255 times as much");
        Self(key)
    }

    fn cipher(&self) -> AesKek {
        AesKek::new(&AES_256, &self.0[..]).expect("the key has the cipher's length")
    }

    /// Wraps the key of a body.
    #[must_use]
    pub fn wrap(&self, key: &DataKey) -> [u8; WRAPPED_BYTES] {
        let mut out = [0; WRAPPED_BYTES];
        let wrapped = self.cipher().wrap(key.as_bytes(), &mut out).expect("the buffer is large enough");
        assert_eq!(wrapped.len(), WRAPPED_BYTES);
        out
    }

    /// Unwraps the key of a body.
    ///
    /// # Errors
    /// [`WrongKey`] when another key wrapped the body's key, or when the wrapped key was changed.
    pub fn unwrap_key(&self, wrapped: &[u8; WRAPPED_BYTES]) -> Result<DataKey, WrongKey> {
        // The cipher asks for space for a block more than the unwrapped key has.
        let mut out = Zeroizing::new([0; WRAPPED_BYTES]);
        let key = self.cipher().unwrap(wrapped, &mut out[..]).map_err(|_| WrongKey)?;
        let key = key.first_chunk().ok_or(WrongKey)?;
        Ok(DataKey(Zeroizing::new(*key)))
    }
}

/// The id of a root key: the first bytes of its SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub [u8; 4]);

impl std::fmt::Display for KeyId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:08x}", u32::from_be_bytes(self.0))
    }
}

/// The stages of a root key, in the order in which it passes them.
#[derive(Clone, Copy)]
enum RootKeyStage {
    /// The key only decrypts, until it is activated.
    Pending,
    /// The key may encrypt.
    Activated,
    /// The key only decrypts, forever.
    Retired,
}

/// The root keys of a store: new bodies use the last one that is neither pending nor retired, or
/// else the first. Stored bodies may use any of them.
#[derive(Clone, Default)]
pub struct RootKeys {
    keys: Vec<(KeyId, hkdf::Prk)>,
    /// The [`RootKeyStage`] of each key. It only rises, so a core that has older metadata than the
    /// others cannot undo a change.
    stages: Arc<[AtomicU8]>,
}

impl std::fmt::Debug for RootKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.ids()).finish()
    }
}

impl RootKeys {
    /// Reads root keys from a text of 64 hex digits a line; empty lines and those that begin with
    /// `#` are omitted.
    ///
    /// # Errors
    /// The number of the first line, from 1, that is no key.
    pub fn parse(text: &str) -> Result<Self, usize> {
        let mut keys = Vec::new();
        for (at, line) in text.lines().map(str::trim).enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let key = parse_hex(line).ok_or(at + 1)?;
            let digest = digest::digest(&digest::SHA256, &key[..]);
            let id = KeyId(*digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes"));
            keys.push((id, extract(&key[..])));
        }
        let stages = keys.iter().map(|_| AtomicU8::new(RootKeyStage::Activated as u8)).collect();
        Ok(Self { keys, stages })
    }

    /// A new random root key, as a line of a text for [`RootKeys::parse`].
    ///
    /// # Panics
    /// When the kernel gives no random bytes.
    #[must_use]
    pub fn random_line() -> Zeroizing<String> {
        Zeroizing::new(const_hex::encode(DataKey::random().as_bytes()))
    }

    /// The ids of all root keys, the oldest first.
    pub fn ids(&self) -> impl Iterator<Item = KeyId> + '_ {
        self.keys.iter().map(|(id, _)| *id)
    }

    /// Id of the root key for new bodies; `None` when the store has no root key.
    #[must_use]
    pub fn current(&self) -> Option<KeyId> {
        self.ids().nth(self.current_index())
    }

    fn current_index(&self) -> usize {
        let is_activated = |stage: &AtomicU8| stage.load(Ordering::Relaxed) == RootKeyStage::Activated as u8;
        self.stages.iter().rposition(is_activated).unwrap_or(0)
    }

    /// Returns the ids of the keys after the current one.
    pub fn pending(&self) -> impl Iterator<Item = KeyId> + '_ {
        self.ids().skip(self.current_index() + 1)
    }

    /// Makes all keys pending, so that the first is the current one.
    #[must_use]
    pub fn with_pending_keys(self) -> Self {
        let stages = self.keys.iter().map(|_| AtomicU8::new(RootKeyStage::Pending as u8)).collect();
        Self { stages, ..self }
    }

    /// Activates the pending keys for which `is_ready` holds.
    pub fn activate(&self, is_ready: impl Fn(KeyId) -> bool) {
        self.advance_to(RootKeyStage::Activated, is_ready);
    }

    /// Retires the keys for which `is_retired` holds, even the current one.
    pub fn retire(&self, is_retired: impl Fn(KeyId) -> bool) {
        self.advance_to(RootKeyStage::Retired, is_retired);
    }

    fn advance_to(&self, next: RootKeyStage, is_due: impl Fn(KeyId) -> bool) {
        for ((id, _), stage) in self.keys.iter().zip(&*self.stages).rev() {
            if stage.load(Ordering::Relaxed) < (next as u8) && is_due(*id) {
                stage.fetch_max(next as u8, Ordering::Relaxed);
            }
        }
    }

    /// The key that wraps the keys of bodies for one purpose; `None` when the store does not have
    /// that root key.
    #[must_use]
    pub fn kek(&self, id: KeyId, purpose: &[&[u8]]) -> Option<Kek> {
        let (_, root) = self.keys.iter().find(|(known, _)| *known == id)?;
        Some(Kek::expand(root, purpose))
    }
}

fn parse_hex(text: &str) -> Option<Zeroizing<[u8; KEY_BYTES]>> {
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    // The length check also rejects a `0x` prefix, which the decoder would accept.
    if text.len() != 2 * KEY_BYTES {
        return None;
    }
    const_hex::decode_to_slice(text, &mut *key).ok()?;
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapped_key_opens_with_its_own_kek_only() {
        let (kek, key) = (Kek::of_client(&[7; 32]), DataKey::random());
        let wrapped = kek.wrap(&key);
        assert_eq!(kek.unwrap_key(&wrapped).expect("the same").as_bytes(), key.as_bytes());
        assert_eq!(Kek::of_client(&[8; 32]).unwrap_key(&wrapped).err(), Some(WrongKey));
        let mut corrupted = wrapped;
        corrupted[0] ^= 1;
        assert_eq!(kek.unwrap_key(&corrupted).err(), Some(WrongKey));
        assert!(!format!("{kek:?} {key:?}").contains(|c: char| c.is_ascii_digit()));
    }

    #[test]
    fn root_keys_have_distinct_ids_and_the_last_is_current() {
        let (old, new) = ("00".repeat(32), "Ff".repeat(32));
        let both = RootKeys::parse(&format!("# of 2026\n{old}\n\n  {new}\n")).expect("two keys");
        let alone = RootKeys::parse(&old).expect("one key");
        assert_eq!(both.ids().count(), 2);
        assert_ne!(both.current(), alone.current());
        let id = alone.current().expect("there is one");
        let (one, other) = (both.kek(id, &[b"a", b"b"]), alone.kek(id, &[b"ab"]));
        let key = DataKey::random();
        let wrapped = one.expect("known").wrap(&key);
        assert!(other.expect("known").unwrap_key(&wrapped).is_ok(), "purposes are read as one text");
        assert!(alone.kek(id, &[b"ac"]).expect("known").unwrap_key(&wrapped).is_err());
        assert!(alone.kek(both.current().expect("there is one"), &[]).is_none());
    }

    #[test]
    fn a_retired_key_stops_being_current_and_is_never_activated_again() {
        let text = ["11", "22", "33"].map(|byte| byte.repeat(32)).join("\n");
        let roots = RootKeys::parse(&text).expect("three keys").with_pending_keys();
        let ids = Vec::from_iter(roots.ids());
        assert_eq!(roots.current(), Some(ids[0]));
        roots.activate(|_| true);
        assert_eq!(roots.current(), Some(ids[2]));
        roots.retire(|id| id == ids[2]);
        roots.activate(|_| true);
        assert_eq!(roots.current(), Some(ids[1]));
        assert_eq!(Vec::from_iter(roots.pending()), [ids[2]]);
        assert!(roots.kek(ids[2], &[]).is_some(), "it still decrypts");
    }

    #[test]
    fn a_bad_line_is_named() {
        assert_eq!(RootKeys::parse(&format!("{}\nx\n", "00".repeat(32))).err(), Some(2));
        assert_eq!(RootKeys::parse(&"é".repeat(32)).err(), Some(1));
        let line = RootKeys::random_line();
        assert_eq!(RootKeys::parse(&line).expect("ours").ids().count(), 1);
    }

    /// Stored bodies depend on these derivations: they must not change.
    #[test]
    fn key_derivations_never_change() {
        let root = RootKeys::parse(&"42".repeat(32)).expect("a key");
        let id = root.current().expect("there is one");
        let hex = |kek: &Kek| const_hex::encode(&kek.0[..]);
        let found = [
            id.to_string(),
            hex(&root.kek(id, &[b"bucket", &[0, 1]]).expect("known")),
            hex(&Kek::of_client(&[0x42; 32])),
        ];
        assert_eq!(found, EXPECTED);
    }

    /// The expected id and keys, computed with another implementation of RFC 5869.
    const EXPECTED: [&str; 3] = [
        "425ed4e4",
        "6efc7b97e6faa9f8d8927ab9090a30c649f272367a21dc239fdf0ccbc1c69d3a",
        "c2ad04ae50311496d05ef5404680b34077ba52bfeae2ce0285296ade7c00e875",
    ];
}
