//! Encryption of values that fit in memory.

use zeroize::Zeroizing;

use crate::{DataKey, Decryptor, Encryptor, KeyId, RootKeys, encrypted_bytes};

/// Encrypts a body that is entirely in memory.
#[must_use]
pub fn seal_whole(sealer: &mut Encryptor, mut bytes: Vec<u8>) -> Vec<u8> {
    let plain = bytes.len();
    bytes.resize(encrypted_bytes(plain as u64) as usize, 0);
    sealer.seal(&mut bytes, plain, true);
    bytes
}

/// Encrypts `secret` under the current root key, with a key that is derived for `purpose`. The
/// result is the id of the root key, the wrapped data key and the ciphertext. Returns `None` if
/// there is no root key.
#[must_use]
pub fn seal_secret(roots: &RootKeys, purpose: &[&[u8]], secret: &[u8]) -> Option<Vec<u8>> {
    let root = roots.current()?;
    let (kek, key) = (roots.kek(root, purpose)?, DataKey::random());
    let sealed = seal_whole(&mut Encryptor::new(&key), secret.to_vec());
    Some([&root.0[..], &kek.wrap(&key), &sealed].concat())
}

/// Decrypts the result of [`seal_secret`]. Returns `None` if its root key is missing, it was sealed
/// for another purpose, or it has been changed.
#[must_use]
pub fn open_secret(roots: &RootKeys, purpose: &[&[u8]], sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let (root, rest) = sealed.split_first_chunk()?;
    let (wrapped, body) = rest.split_first_chunk()?;
    let key = roots.kek(KeyId(*root), purpose)?.unwrap_key(wrapped).ok()?;
    let plain_bytes =
        (0..=body.len()).rev().find(|plain| encrypted_bytes(*plain as u64) == body.len() as u64)?;
    let mut out = Zeroizing::new(vec![0; plain_bytes]);
    Decryptor::new(&key, body.len() as u64).open(0, body, &mut out).ok()?;
    Some(out)
}
