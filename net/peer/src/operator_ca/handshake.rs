//! Presents and verifies the operator's certificates in TLS handshakes. Runs on any thread, and
//! takes no locks.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
    client::{
        ResolvesClientCert, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime},
    server::{
        ClientHello, ResolvesServerCert, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::{CertifiedKey, SingleCertAndKey},
};

use super::{CertificateProblem, HostCertificate, PROVIDER, SharedCertificate, split_chain};

impl From<CertificateProblem> for Error {
    /// The peer gets the alert `certificate_unknown`, which no other check sends.
    fn from(problem: CertificateProblem) -> Self {
        CertificateError::Other(OtherError(Arc::new(problem))).into()
    }
}

impl SharedCertificate {
    /// Returns the operator's certificate as the client certificate of a joining host.
    pub(crate) fn for_joining(&self) -> Arc<dyn ResolvesClientCert> {
        Arc::new(SingleCertAndKey::from(self.current().key.clone()))
    }
}

/// The key and the chain of this process, with the current endorsement if there is one.
#[derive(Debug)]
pub(crate) struct EndorsedKey {
    own: Arc<CertifiedKey>,
    operator: Option<SharedCertificate>,
    /// The last result, and the certificate that has endorsed it.
    cached: ArcSwapOption<(Arc<HostCertificate>, Arc<CertifiedKey>)>,
}

impl EndorsedKey {
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        operator: Option<&SharedCertificate>,
    ) -> Arc<Self> {
        let own = CertifiedKey::from_der(chain, key, &PROVIDER).expect("the two were just made");
        Arc::new(Self { own: Arc::new(own), operator: operator.cloned(), cached: ArcSwapOption::empty() })
    }

    fn current(&self) -> Option<Arc<CertifiedKey>> {
        let Some(operator) = self.operator.as_ref().map(SharedCertificate::current) else {
            return Some(self.own.clone());
        };
        if let Some((endorser, key)) = self.cached.load().as_deref()
            && Arc::ptr_eq(endorser, &operator)
        {
            return Some(key.clone());
        }
        let chain = [self.own.cert.clone(), operator.endorse(&self.own.cert[0])?].concat();
        let key = Arc::new(CertifiedKey::new(chain, self.own.key.clone()));
        self.cached.store(Some(Arc::new((operator, key.clone()))));
        Some(key)
    }
}

impl ResolvesClientCert for EndorsedKey {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.current()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ResolvesServerCert for EndorsedKey {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current()
    }
}

/// Requires of a server a certificate under the cluster secret, and an endorsement if the operator
/// has a CA.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    cluster: Arc<WebPkiServerVerifier>,
    operator: Option<SharedCertificate>,
}

impl ServerVerifier {
    /// `roots` has the CAs of the cluster secrets.
    pub fn new(roots: Arc<RootCertStore>, operator: Option<&SharedCertificate>) -> Arc<Self> {
        let cluster = WebPkiServerVerifier::builder_with_provider(roots, Arc::new(PROVIDER.clone())).build();
        Arc::new(Self { cluster: cluster.expect("there is a root"), operator: operator.cloned() })
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        first: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified =
            self.cluster.verify_server_cert(first, split_chain(rest).0, name, ocsp_response, now)?;
        self.operator.iter().try_for_each(|it| it.current().verify_peer(first, rest, now))?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}

/// Verifies the certificate of a client.
#[derive(Debug)]
pub(crate) enum ClientVerifier {
    /// Requires the same as [`ServerVerifier`].
    Member { cluster: Arc<dyn ClientCertVerifier>, operator: Option<SharedCertificate> },
    /// Requires a certificate from the operator's CA, if there is one, on the join channel.
    Joining(Option<SharedCertificate>),
}

impl ClientVerifier {
    /// `roots` has the CAs of the cluster secrets.
    pub fn of_members(roots: Arc<RootCertStore>, operator: Option<&SharedCertificate>) -> Self {
        let cluster = WebPkiClientVerifier::builder_with_provider(roots, Arc::new(PROVIDER.clone())).build();
        Self::Member { cluster: cluster.expect("there is a root"), operator: operator.cloned() }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        match self {
            Self::Member { .. } => true,
            Self::Joining(operator) => operator.as_ref().is_some_and(SharedCertificate::is_required),
        }
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        first: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self {
            Self::Member { cluster, operator } => {
                cluster.verify_client_cert(first, split_chain(rest).0, now)?;
                operator.iter().try_for_each(|it| it.current().verify_peer(first, rest, now))?;
            }
            Self::Joining(operator) => {
                let operator = operator.as_ref().map(SharedCertificate::current);
                let rules = operator.as_ref().and_then(|it| it.rules.as_ref());
                let chain = [std::slice::from_ref(first), rest].concat();
                rules.ok_or(CertificateProblem::UnknownAuthority)?.verify(&chain, now)?;
            }
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
