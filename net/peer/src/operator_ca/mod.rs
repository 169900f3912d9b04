//! Certificates from the operator's own CA, which hosts may require of each other.
//!
//! Such a certificate is needed in addition to the cluster secret and the key of a drive, and
//! replaces neither. The TLS key and the certificate of a process stay those of
//! [`identity`](crate::identity). The key of the operator's certificate signs that certificate,
//! much as with the delegated credentials of RFC 9345. This *endorsement* and the operator's chain
//! follow the process's own chain in the TLS handshake, and both ends verify them before it
//! completes. A renewal changes only the endorsement, so the proofs of drives and all connections
//! stay valid.
//!
//! A host that joins with a token has no certificate of its own yet. It presents the operator's
//! certificate directly, as its TLS client certificate.
//!
//! Connections outlive certificates. [`trust`](crate::trust) therefore keeps verifying the chain
//! from each peer's latest handshake, and a host shakes hands again after a renewal.

mod handshake;
#[cfg(test)]
mod tests;

use std::{
    fmt,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use rustls::{
    RootCertStore,
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime},
    sign::CertifiedKey,
};
use stria_base::date::format_iso_ms;
use webpki::{EndEntityCert, KeyUsage};

pub(crate) use self::handshake::{ClientVerifier, EndorsedKey, ServerVerifier};
use crate::{error::PeerError, trust::CertificateId};

/// The start of the entry of a chain that holds the endorsement. No certificate starts like this.
const ENDORSEMENT_MARKER: &[u8] = b"stria endorsement 1\0";
/// The least time between two warnings of [`warn_of_refusal`], in seconds.
const WARNING_INTERVAL_S: u64 = 10;

static PROVIDER: LazyLock<CryptoProvider> = LazyLock::new(aws_lc_rs::default_provider);

/// The reason why a certificate is not accepted. Each message continues "the certificate".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateProblem {
    /// The peer has presented none.
    #[error("is missing")]
    Missing,
    /// It, or an intermediate CA, has expired at this time.
    #[error("has expired at {}", print_time(*.0))]
    Expired(UnixTime),
    /// It, or an intermediate CA, is valid only from this time.
    #[error("is not valid before {}", print_time(*.0))]
    NotYetValid(UnixTime),
    /// Its chain leads to no trusted CA.
    #[error("is not issued by a CA in --node-tls-ca")]
    UnknownAuthority,
    /// It lacks this required name.
    #[error("is not valid for the name {0}")]
    WrongName(String),
    /// It may not be used by both clients and servers.
    #[error("does not allow both serverAuth and clientAuth")]
    WrongUsage,
    /// Its key is not the one that the host has.
    #[error("does not match the private key")]
    WrongKey,
    /// It is that of a CA.
    #[error("is that of a CA")]
    IsAuthority,
    /// It, its key or a CA's certificate is malformed or unsupported.
    #[error("cannot be used: {0}")]
    Unsupported(String),
}

impl CertificateProblem {
    /// Returns the remedy.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Missing => "start that host with --node-tls-cert and --node-tls-key",
            Self::Expired(_) => "renew it, and check the clocks",
            Self::NotYetValid(_) => "check the clocks",
            Self::UnknownAuthority => {
                "add its CA to --node-tls-ca on all hosts, and any intermediate CAs to --node-tls-cert"
            }
            Self::WrongName(_) => "issue it with the name in --node-tls-name as a subjectAltName",
            Self::WrongUsage => "issue it with extendedKeyUsage=serverAuth,clientAuth",
            Self::WrongKey => "set --node-tls-key to the key of the first certificate in --node-tls-cert",
            Self::IsAuthority => "issue one with basicConstraints=CA:FALSE, and put it first in its file",
            Self::Unsupported(_) => "use X.509 version 3 with RSA of 2048 bits or more, ECDSA or Ed25519",
        }
    }

    fn unsupported(error: impl fmt::Display) -> Self {
        Self::Unsupported(error.to_string())
    }
}

impl From<webpki::Error> for CertificateProblem {
    fn from(error: webpki::Error) -> Self {
        use webpki::Error;
        match error {
            Error::CertExpired { not_after, .. } => Self::Expired(not_after),
            Error::CertNotValidYet { not_before, .. } => Self::NotYetValid(not_before),
            // The last two arise if another CA has the same name.
            Error::UnknownIssuer
            | Error::InvalidSignatureForPublicKey
            | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => Self::UnknownAuthority,
            Error::RequiredEkuNotFoundContext(_) => Self::WrongUsage,
            Error::CaUsedAsEndEntity => Self::IsAuthority,
            error => Self::unsupported(error),
        }
    }
}

fn print_time(time: UnixTime) -> String {
    String::from_utf8_lossy(&format_iso_ms(time.as_secs().saturating_mul(1_000))).into_owned()
}

/// The conditions that the certificates of all hosts must meet.
#[derive(Debug)]
pub struct CertificateRules {
    authorities: RootCertStore,
    name: Option<ServerName<'static>>,
}

impl CertificateRules {
    /// Accepts the certificates that one of `authorities` has issued, for `name` if that is given.
    ///
    /// # Errors
    /// If the certificate of an authority is malformed.
    pub fn new(
        authorities: Vec<CertificateDer<'static>>,
        name: Option<ServerName<'static>>,
    ) -> Result<Self, CertificateProblem> {
        let mut roots = RootCertStore::empty();
        for authority in authorities {
            roots.add(authority).map_err(CertificateProblem::unsupported)?;
        }
        Ok(Self { authorities: roots, name })
    }

    /// Verifies a certificate that is followed by its intermediate CAs.
    fn verify(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), CertificateProblem> {
        let (first, intermediates) = chain.split_first().ok_or(CertificateProblem::Missing)?;
        let (certificate, roots) = (EndEntityCert::try_from(first)?, &self.authorities.roots);
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        for usage in [KeyUsage::server_auth(), KeyUsage::client_auth()] {
            certificate.verify_for_usage(algorithms, roots, intermediates, now, usage, None, None)?;
        }
        match &self.name {
            Some(name) if certificate.verify_is_valid_for_subject_name(name).is_err() => {
                Err(CertificateProblem::WrongName(name.to_str().into_owned()))
            }
            _ => Ok(()),
        }
    }
}

/// A host's certificate from the operator's CA, and the rules for those of its peers.
#[derive(Debug)]
pub struct HostCertificate {
    key: Arc<CertifiedKey>,
    /// `None` while the host only presents its certificate, and accepts peers without one.
    rules: Option<CertificateRules>,
    /// The time from which all certificates of the chain are valid.
    pub not_before: UnixTime,
    /// The time at which the first of them expires.
    pub not_after: UnixTime,
}

impl HostCertificate {
    /// Combines a certificate, which is followed by its intermediate CAs, with its private key.
    ///
    /// # Errors
    /// If the two do not match, or the certificate is not valid at `now` or breaks `rules` itself.
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        rules: Option<CertificateRules>,
        now: UnixTime,
    ) -> Result<Self, CertificateProblem> {
        let (not_before, not_after) = validity(&chain)?;
        let key = CertifiedKey::from_der(chain, key, &PROVIDER).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => CertificateProblem::WrongKey,
            error => CertificateProblem::unsupported(error),
        })?;
        if now > not_after {
            return Err(CertificateProblem::Expired(not_after));
        }
        if now < not_before {
            return Err(CertificateProblem::NotYetValid(not_before));
        }
        rules.iter().try_for_each(|rules| rules.verify(&key.cert, now))?;
        Ok(Self { key: Arc::new(key), rules, not_before, not_after })
    }

    /// Returns the entries that follow a process's own chain, which starts with `endorsed`.
    fn endorse(&self, endorsed: &CertificateDer<'_>) -> Option<Vec<CertificateDer<'static>>> {
        let schemes = PROVIDER.signature_verification_algorithms.supported_schemes();
        let signature = self.key.key.choose_scheme(&schemes)?.sign(&signed_text(endorsed)).ok()?;
        let endorsement = CertificateDer::from([ENDORSEMENT_MARKER, &signature].concat());
        Some([endorsement].into_iter().chain(self.key.cert.iter().cloned()).collect())
    }

    /// Verifies the endorsement of a peer's certificate `first`, and the operator's chain. Both are
    /// among the entries `rest` that follow it.
    pub(crate) fn verify_peer(
        &self,
        first: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), CertificateProblem> {
        let Some(rules) = &self.rules else { return Ok(()) };
        let (endorsement, chain) = split_chain(rest).1.split_first().ok_or(CertificateProblem::Missing)?;
        rules.verify(chain, now)?;
        let (certificate, text) = (EndEntityCert::try_from(&chain[0])?, signed_text(first));
        let signature = &endorsement[ENDORSEMENT_MARKER.len()..];
        let mut algorithms = PROVIDER.signature_verification_algorithms.all.iter();
        let is_signed = algorithms.any(|it| certificate.verify_signature(*it, &text, signature).is_ok());
        is_signed.then_some(()).ok_or(CertificateProblem::WrongKey)
    }
}

/// Returns the first and the last moment at which all certificates of `chain` are valid.
fn validity(chain: &[CertificateDer<'_>]) -> Result<(UnixTime, UnixTime), CertificateProblem> {
    let (mut from_s, mut until_s) = (0, i64::MAX);
    for der in chain {
        let (_, parsed) =
            x509_parser::parse_x509_certificate(der).map_err(CertificateProblem::unsupported)?;
        from_s = from_s.max(parsed.validity().not_before.timestamp());
        until_s = until_s.min(parsed.validity().not_after.timestamp());
    }
    let time = |seconds: i64| {
        UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds.try_into().unwrap_or(0)))
    };
    Ok((time(from_s), time(until_s)))
}

/// Returns the text that an endorsement signs. The padding and the marker keep it apart from all
/// that TLS signs (RFC 8446, section 4.4.3), because the S3 port may have the same key.
fn signed_text(endorsed: &CertificateDer<'_>) -> Vec<u8> {
    let id = CertificateId::of(Some(std::slice::from_ref(endorsed))).expect("the chain is not empty");
    [&[b' '; 64][..], ENDORSEMENT_MARKER, &id.0].concat()
}

/// Splits the entries after a process's certificate before the endorsement, if there is one.
fn split_chain<'a, 'der>(
    rest: &'a [CertificateDer<'der>],
) -> (&'a [CertificateDer<'der>], &'a [CertificateDer<'der>]) {
    rest.split_at(rest.iter().position(|entry| entry.starts_with(ENDORSEMENT_MARKER)).unwrap_or(rest.len()))
}

/// The current [`HostCertificate`] of a process. Clones share it, and read it without locks.
#[derive(Clone, Debug)]
pub struct SharedCertificate {
    current: Arc<ArcSwap<HostCertificate>>,
    has_failed_reload: Arc<AtomicBool>,
}

impl SharedCertificate {
    /// Shares `certificate`.
    #[must_use]
    pub fn new(certificate: HostCertificate) -> Self {
        Self { current: Arc::new(ArcSwap::from_pointee(certificate)), has_failed_reload: Arc::default() }
    }

    /// Returns the certificate that handshakes use now.
    #[must_use]
    pub fn current(&self) -> Arc<HostCertificate> {
        self.current.load_full()
    }

    /// Makes all further handshakes use `certificate` and its rules.
    ///
    /// # Panics
    /// If only one of the old and the new certificate has rules. That takes a restart.
    pub fn replace(&self, certificate: HostCertificate) {
        assert_eq!(certificate.rules.is_some(), self.is_required(), "a reload keeps the options");
        self.current.store(Arc::new(certificate));
        self.has_failed_reload.store(false, Ordering::Relaxed);
    }

    /// Records that the files have changed, but are invalid. [`Self::replace`] clears this.
    pub fn mark_failed_reload(&self) {
        self.has_failed_reload.store(true, Ordering::Relaxed);
    }

    /// Whether the last change of the files was refused.
    #[must_use]
    pub fn has_failed_reload(&self) -> bool {
        self.has_failed_reload.load(Ordering::Relaxed)
    }

    /// Returns the seconds until the certificate expires, if it is in the last tenth of its
    /// lifetime. Returns 0 once it has expired.
    #[must_use]
    pub fn seconds_left_if_few(&self, now: UnixTime) -> Option<u64> {
        let certificate = self.current.load();
        let (from_s, until_s) = (certificate.not_before.as_secs(), certificate.not_after.as_secs());
        let left_s = until_s.saturating_sub(now.as_secs());
        (left_s <= until_s.saturating_sub(from_s) / 10).then_some(left_s)
    }

    /// Whether peers need a certificate too.
    pub(crate) fn is_required(&self) -> bool {
        self.current.load().rules.is_some()
    }
}

/// Logs `error` if it concerns a certificate, unless another has just been logged. Refused hosts
/// keep trying, and anyone can present a certificate on the join channel.
pub(crate) fn warn_of_refusal(address: impl fmt::Display, error: &PeerError) {
    static LAST_S: AtomicU64 = AtomicU64::new(0);
    let now_s = UnixTime::now().as_secs();
    if error.concerns_certificate() && now_s.abs_diff(LAST_S.load(Ordering::Relaxed)) >= WARNING_INTERVAL_S {
        LAST_S.store(now_s, Ordering::Relaxed);
        tracing::warn!(%address, %error, "rejected a peer");
    }
}
