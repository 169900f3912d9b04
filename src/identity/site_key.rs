//! The key pair of a site, and the link keys that follow from it.
//!
//! Each site has an X25519 key pair (RFC 7748), and the mesh lists only the public keys. Two sites
//! derive the secret with which they sign their requests from their shared secret, which no third
//! site can compute. Removing a site from the mesh therefore ends its access, and no other key has
//! to change.

use aws_lc_rs::{
    agreement::{PrivateKey, UnparsedPublicKey, X25519, agree},
    hmac,
};
use stria_base::SiteName;
use stria_sse::RootKeys;
use zeroize::Zeroizing;

/// The name under which a site's private key is encrypted, at rest and in transit.
pub const SITE_KEY_NAME: &str = "stria-site";

/// The private key of a site.
pub struct SiteKey(PrivateKey);

impl SiteKey {
    /// Returns a new private key in hexadecimal.
    #[must_use]
    pub fn random_text() -> Zeroizing<String> {
        RootKeys::random_line()
    }

    /// Parses the output of [`Self::random_text`].
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let bytes = Zeroizing::new(const_hex::decode(text).ok()?);
        PrivateKey::from_private_key(&X25519, &bytes).ok().map(Self)
    }

    /// Returns the public key in hexadecimal.
    #[must_use]
    pub fn public_key(&self) -> Option<String> {
        self.0.compute_public_key().ok().map(const_hex::encode)
    }

    /// Returns the secret that signs the requests of `sender` to `receiver`. This key belongs to
    /// one of them, and `public_key` to the other. Returns `None` if that is malformed.
    #[must_use]
    pub fn link_secret(
        &self,
        public_key: &str,
        sender: SiteName,
        receiver: SiteName,
    ) -> Option<Zeroizing<String>> {
        let peer = UnparsedPublicKey::new(&X25519, const_hex::decode(public_key).ok()?);
        let derive = |shared: &[u8]| {
            let direction = format!("stria-link:{sender}>{receiver}");
            let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, shared), direction.as_bytes());
            Ok(Zeroizing::new(const_hex::encode(tag)))
        };
        agree(&self.0, peer, (), derive).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_ends_of_a_link_derive_its_secret() {
        let [east, west, south] = [(); 3].map(|()| SiteKey::parse(&SiteKey::random_text()).expect("a key"));
        let [sender, receiver] = ["east", "west"].map(|name| SiteName::parse(name).expect("a valid name"));
        let derive = |own: &SiteKey, other: &SiteKey, sender, receiver| {
            own.link_secret(&other.public_key().expect("a key"), sender, receiver).expect("valid keys")
        };
        let secret = derive(&east, &west, sender, receiver);
        assert_eq!(secret, derive(&west, &east, sender, receiver));
        assert_ne!(secret, derive(&west, &east, receiver, sender));
        assert_ne!(secret, derive(&south, &east, sender, receiver));
        assert_ne!(secret, derive(&south, &west, sender, receiver));
        assert!(east.link_secret(&"00".repeat(32), sender, receiver).is_none(), "a point of small order");
    }
}
