//! Protects secrets and data keys on their way to another store.
//!
//! Stores do not share root keys. The sender re-encrypts under a key that is derived from the
//! secret with which the request is signed, and the receiver re-encrypts under its own keys.

use aws_lc_rs::digest;
use stria_base::SiteName;
use stria_sse::{Kek, RootKeys};
use zeroize::Zeroizing;

use crate::keyring::Keyring;

/// The start of the access key with which a site signs its requests to other sites.
const LINK_KEY_PREFIX: &str = "stria-site.";

/// The access key of a site's link key.
#[must_use]
pub fn link_access_key(site: SiteName) -> String {
    format!("{LINK_KEY_PREFIX}{site}")
}

/// The site to which an access key belongs, if it is a link key.
#[must_use]
pub fn site_of_access_key(access_key: &str) -> Option<SiteName> {
    SiteName::parse(access_key.strip_prefix(LINK_KEY_PREFIX)?).ok()
}

/// The key that both ends of a signed request can derive.
pub struct TransportKey(RootKeys);

impl TransportKey {
    /// Derives the key from the secret key of the request's signer.
    #[must_use]
    pub fn of_secret(secret: &str) -> Self {
        let input = Zeroizing::new(format!("stria-transport:{secret}"));
        let line = Zeroizing::new(const_hex::encode(digest::digest(&digest::SHA256, input.as_bytes())));
        Self(RootKeys::parse(&line).expect("a SHA-256 is a valid key"))
    }

    /// The key that wraps data keys in transit.
    #[must_use]
    pub fn kek(&self) -> Kek {
        self.0.current().and_then(|id| self.0.kek(id, &[b"replica"])).expect("there is one key")
    }

    /// Encrypts a secret that belongs to `name`.
    #[must_use]
    pub fn seal(&self, name: &str, secret: &str) -> String {
        Keyring::seal_text(&self.0, &[b"secret", name.as_bytes()], secret).expect("there is one key")
    }

    /// Decrypts the output of [`Self::seal`]; `None` if the key or the name differs.
    #[must_use]
    pub fn open(&self, name: &str, sealed: &str) -> Option<Zeroizing<String>> {
        Keyring::open_text(&self.0, &[b"secret", name.as_bytes()], sealed.as_bytes())
    }
}
