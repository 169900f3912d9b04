//! A host's TLS identity, generated at every start from the cluster secret.
//!
//! The key of the cluster's certificate authority (CA) is derived from the secret and never stored,
//! so each host issues its own certificate. Connections use mutual TLS: both ends must know the
//! secret, and each learns the other's host id from its certificate. A certificate covers all
//! drives that [belong to](stria_placement::DriveId::belongs_to) its host. Anyone who has the
//! secret can get a certificate for any host, so it only opens the exchange of heartbeats. All else
//! needs the key of a drive ([`trust`](crate::trust)).
//!
//! An intermediate CA of the host signs its certificate, and the CA of each of its secrets signs
//! that intermediate. Two hosts therefore connect whenever they have one secret in common.
//!
//! A cluster that was recovered from copies has the secret and the drive keys of its original,
//! which may still be running. Its *restore id* is therefore part of the ALPN name of control and
//! data connections, so that the TLS handshake between the two fails before either learns anything.
//!
//! A new host that has only a join token has no certificate. It can connect only to the join
//! channel.
//!
//! On all channels, hosts may also require a certificate from an
//! [`operator_ca`](crate::operator_ca).

use std::sync::Arc;

use aws_lc_rs::hmac;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ED25519,
};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, verify_server_name},
    crypto::aws_lc_rs as provider,
    pki_types::{CertificateDer, Der, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName},
    server::{NoServerSessionStorage, ParsedCertificate},
    version::TLS13,
};
use stria_base::Secret;
use stria_placement::HostId;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::{
    operator_ca::{ClientVerifier, EndorsedKey, ServerVerifier, SharedCertificate},
    secret::{self, SECRETS_MAX, derive_key},
    trust::{CertificateId, TrustedHosts},
};

/// The ALPN name for control and data connections. It changes with the framing, and with any
/// encoding of heartbeats in which the previous release could not find the protocol versions.
const PROTOCOL: &[u8] = b"stria-node/6";
/// The ALPN name for single requests of a client that need not know the restore id.
const GUEST_PROTOCOL: &[u8] = b"stria-guest/6";
/// The ALPN name for the join channel.
const JOIN_PROTOCOL: &[u8] = b"stria-join/6";
/// Size of an Ed25519 key (private or public), and of every key derived from the cluster secret.
pub const KEY_BYTES: usize = 32;
/// Size of the HMAC that follows the preamble of a data connection.
pub const PREAMBLE_MAC_BYTES: usize = SECRETS_MAX * PREAMBLE_TAG_BYTES;
/// Size of the part of that HMAC that belongs to one secret.
const PREAMBLE_TAG_BYTES: usize = 16;
/// The PKCS #8 prefix of a 32-byte Ed25519 private key (RFC 8410).
const ED25519_PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// A host's id and its TLS configurations for the peer port. Cheap to clone.
#[derive(Clone)]
pub struct Identity {
    /// The host id in the certificate.
    pub host: HostId,
    /// The configuration for outbound connections.
    pub client: Arc<ClientConfig>,
    /// The configuration for single requests from outside a port. It works with any restore id.
    pub guest: Arc<ClientConfig>,
    /// The configuration for inbound connections, which requires a client certificate.
    pub server: Arc<ServerConfig>,
    /// The configuration for the join channel, which requires no client certificate under the
    /// cluster secret.
    pub join_server: Arc<ServerConfig>,
    /// The id of the host's certificate.
    pub certificate: CertificateId,
    /// The hosts with which data cores may talk. It starts with this one, and the port updates it.
    pub trusted: TrustedHosts,
    /// For each secret, the key that authenticates the preambles of data connections.
    preamble_keys: Arc<[hmac::Key]>,
}

/// Returns the TLS server name that only this host's certificate has.
#[must_use]
pub fn server_name(host: HostId) -> ServerName<'static> {
    let name = format!("node-{host}.stria.internal");
    name.try_into().expect("letters, digits, dots and dashes make a name")
}

/// Returns the TLS server name that the certificates of all hosts have, for dialing an unknown
/// host.
#[must_use]
pub fn any_peer_server_name() -> ServerName<'static> {
    ServerName::try_from("node.stria.internal").expect("a name")
}

/// Returns the id of a peer's verified certificate, if it belongs to `host`.
pub(crate) fn certificate_of_host(
    certificates: Option<&[CertificateDer<'_>]>,
    host: HostId,
) -> Option<CertificateId> {
    let first = ParsedCertificate::try_from(certificates?.first()?).ok()?;
    verify_server_name(&first, &server_name(host)).ok()?;
    CertificateId::of(certificates)
}

/// Returns the host id in a peer's verified certificate chain, if it has one.
#[must_use]
pub fn certified_host(certificates: &[CertificateDer<'_>]) -> Option<HostId> {
    let certificate = ParsedCertificate::try_from(certificates.first()?).ok()?;
    let mut hosts = (1..=u16::MAX).map(HostId);
    hosts.find(|host| verify_server_name(&certificate, &server_name(*host)).is_ok())
}

impl Identity {
    /// Generates a key pair and issues a certificate for `host`.
    ///
    /// # Panics
    /// If the kernel provides no random bytes.
    #[must_use]
    pub fn new(host: HostId, secret: &Secret) -> Self {
        Self::with_options(host, secret, 0, None)
    }

    /// Like [`Self::new`], in a cluster that was recovered from copies unless `restore_id` is 0,
    /// and with the certificate from the `operator`'s CA if there is one.
    ///
    /// # Panics
    /// If the kernel provides no random bytes.
    #[must_use]
    pub fn with_options(
        host: HostId,
        secret: &Secret,
        restore_id: u64,
        operator: Option<&SharedCertificate>,
    ) -> Self {
        let protocol = match restore_id {
            0 => PROTOCOL.to_vec(),
            id => [PROTOCOL, format!("/{id:016x}").as_bytes()].concat(),
        };
        let authorities = Vec::from_iter(secret::each(secret).map(|secret| authority(&secret)));
        let (key, chain) = issue_certificate(host, &authorities);
        let certificate = CertificateId::of(Some(&chain)).expect("the chain is not empty");
        let key = EndorsedKey::new(
            chain,
            PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der())),
            operator,
        );

        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            roots.add(authority.der().clone()).expect("the certificate was just made");
        }
        let roots = Arc::new(roots);
        let mut provider = provider::default_provider();
        // AES-128 has 10 rounds instead of 14, and is as strong as the Ed25519 certificates.
        provider.cipher_suites = vec![provider::cipher_suite::TLS13_AES_128_GCM_SHA256];
        let provider = Arc::new(provider);
        const SUPPORTED: &str = "the provider has TLS 1.3 and Ed25519";
        let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
        let verifier = ServerVerifier::new(roots.clone(), operator);
        let client = client.expect(SUPPORTED).dangerous().with_custom_certificate_verifier(verifier);
        let mut client = client.with_client_cert_resolver(key.clone());
        // A resumed session would skip certificates that have expired or changed.
        if operator.is_some() {
            client.resumption = Resumption::disabled();
        }
        let mut guest = client.clone();
        guest.alpn_protocols = vec![GUEST_PROTOCOL.to_vec()];
        client.alpn_protocols = vec![protocol.clone()];
        // Each configuration has its own session cache. A shared one would let a client resume a
        // session without a certificate on a channel that requires one.
        let server_config = |verifier: ClientVerifier, protocols| {
            let server =
                ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
            let server = server.expect(SUPPORTED).with_client_cert_verifier(Arc::new(verifier));
            let mut server = server.with_cert_resolver(key.clone());
            server.alpn_protocols = protocols;
            if operator.is_some() {
                server.session_storage = Arc::new(NoServerSessionStorage {});
                server.send_tls13_tickets = 0;
            }
            server
        };
        let server = server_config(
            ClientVerifier::of_members(roots, operator),
            vec![protocol, GUEST_PROTOCOL.to_vec()],
        );
        let join_server =
            server_config(ClientVerifier::Joining(operator.cloned()), vec![JOIN_PROTOCOL.to_vec()]);
        let preamble_key = |secret| {
            hmac::Key::new(hmac::HMAC_SHA256, &derive_key(&secret, b"connection to a data core")[..])
        };
        let preamble_keys = secret::each(secret).map(preamble_key).collect();
        let (client, server, join_server) = (Arc::new(client), Arc::new(server), Arc::new(join_server));
        Self {
            host,
            client,
            guest: Arc::new(guest),
            server,
            join_server,
            certificate,
            trusted: TrustedHosts::new(certificate),
            preamble_keys,
        }
    }

    /// Returns the HMAC that must follow the preamble of a data connection. It keeps
    /// unauthenticated clients from causing TLS handshakes on a data core. It does not identify the
    /// peer; TLS does that.
    #[must_use]
    pub fn sign_preamble(&self, preamble: &[u8]) -> [u8; PREAMBLE_MAC_BYTES] {
        let mut mac = [0; PREAMBLE_MAC_BYTES];
        for (tag, key) in mac.chunks_mut(PREAMBLE_TAG_BYTES).zip(self.preamble_keys.iter().cycle()) {
            tag.copy_from_slice(&hmac::sign(key, preamble).as_ref()[..PREAMBLE_TAG_BYTES]);
        }
        mac
    }

    /// Whether `mac` is the valid HMAC of `preamble`.
    #[must_use]
    pub fn verify_preamble(&self, preamble: &[u8], mac: &[u8; PREAMBLE_MAC_BYTES]) -> bool {
        let is_present = |own: &[u8]| mac.chunks(PREAMBLE_TAG_BYTES).any(|tag| tag.ct_eq(own).into());
        self.sign_preamble(preamble).chunks(PREAMBLE_TAG_BYTES).any(is_present)
    }
}

/// Generates a key for `host`. Returns it with its certificate, which is followed by a certificate
/// of the host's intermediate CA from each of `authorities`.
fn issue_certificate(
    host: HostId,
    authorities: &[CertifiedIssuer<'static, KeyPair>],
) -> (KeyPair, Vec<CertificateDer<'static>>) {
    const SIGNS: &str = "a valid key signs";
    let generate = || KeyPair::generate_for(&PKCS_ED25519).expect("the kernel has random bytes");
    let (key, issuer_key) = (generate(), generate());
    let issuer = authority_params("stria host", 0);
    let names = [server_name(host), any_peer_server_name()].map(|name| name.to_str().into_owned());
    let mut params = CertificateParams::new(names).expect("names of ASCII letters");
    params.distinguished_name.push(DnType::CommonName, format!("stria host {host}"));
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let leaf = params.signed_by(&key, &Issuer::from_params(&issuer, &issuer_key)).expect(SIGNS);
    let intermediates =
        authorities.iter().map(|authority| issuer.signed_by(&issuer_key, authority).expect(SIGNS));
    (key, [leaf].into_iter().chain(intermediates).map(|certificate| certificate.der().clone()).collect())
}

/// Describes a CA that may have `depth` levels of CAs below it.
fn authority_params(name: &str, depth: u8) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(depth));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

/// Returns the client configuration for the join channel. It trusts only the CA with this public
/// key. It presents the certificate from the `operator`'s CA, and applies its rules.
#[must_use]
pub fn join_client_config(
    authority_key: &[u8; KEY_BYTES],
    operator: Option<&SharedCertificate>,
) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    // Rebuild the CA certificate from a dummy one by replacing its public key. The CA certificates
    // of all clusters differ only in that key, which ends the SubjectPublicKeyInfo.
    roots.add(authority(&Secret(String::new())).der().clone()).expect("the certificate was just made");
    let key = &mut roots.roots[0].subject_public_key_info;
    *key = Der::from([&key[..key.len() - KEY_BYTES], authority_key].concat());
    let client = ClientConfig::builder_with_provider(Arc::new(provider::default_provider()));
    let client = client.with_protocol_versions(&[&TLS13]).expect("the provider has TLS 1.3");
    let client =
        client.dangerous().with_custom_certificate_verifier(ServerVerifier::new(Arc::new(roots), operator));
    let mut client = match operator {
        Some(operator) => client.with_client_cert_resolver(operator.for_joining()),
        None => client.with_no_client_auth(),
    };
    client.alpn_protocols = vec![JOIN_PROTOCOL.to_vec()];
    Arc::new(client)
}

/// Returns the public key of the cluster's CA.
#[must_use]
pub fn authority_key(secret: &Secret) -> [u8; KEY_BYTES] {
    authority(secret).key().public_key_raw().try_into().expect("a key of Ed25519")
}

/// Builds the cluster's CA, which has the same key and name on every host.
fn authority(secret: &Secret) -> CertifiedIssuer<'static, KeyPair> {
    let seed = derive_key(secret, b"certificate authority");
    let key = Zeroizing::new([&ED25519_PKCS8_PREFIX[..], &seed[..]].concat());
    let key = PrivatePkcs8KeyDer::from(&key[..]);
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ED25519).expect("any 32 bytes are a key");
    CertifiedIssuer::self_signed(authority_params("stria cluster", 1), key).expect("a valid key signs")
}

#[cfg(test)]
pub(crate) mod tests {
    use rustls::{ClientConnection, Connection, ServerConnection};

    use super::*;

    fn identity(host: u16, secret: &str) -> Identity {
        Identity::new(HostId(host), &Secret(secret.into()))
    }

    /// Performs a handshake in memory. Returns whether the client sees host 2 and the server sees
    /// host 1.
    fn handshake(
        client: Arc<ClientConfig>,
        server: &Identity,
        name: ServerName<'static>,
    ) -> Result<(bool, bool), rustls::Error> {
        handshake_with(client, &server.server, name)
    }

    pub(crate) fn handshake_with(
        client: Arc<ClientConfig>,
        server: &Arc<ServerConfig>,
        name: ServerName<'static>,
    ) -> Result<(bool, bool), rustls::Error> {
        let mut client = Connection::from(ClientConnection::new(client, name)?);
        let mut server = Connection::from(ServerConnection::new(server.clone())?);
        for _ in 0..4 {
            deliver(&mut client, &mut server)?;
            deliver(&mut server, &mut client)?;
        }
        Ok((
            certificate_of_host(client.peer_certificates(), HostId(2)).is_some(),
            certificate_of_host(server.peer_certificates(), HostId(1)).is_some(),
        ))
    }

    /// Delivers the bytes that one end has written to the other end.
    fn deliver(from: &mut Connection, to: &mut Connection) -> Result<(), rustls::Error> {
        let mut bytes = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut bytes).expect("writes to memory");
        }
        let mut bytes = &bytes[..];
        while !bytes.is_empty() {
            to.read_tls(&mut bytes).expect("reads from memory");
            to.process_new_packets()?;
        }
        Ok(())
    }

    #[test]
    fn only_hosts_with_the_same_secret_authenticate_each_other() {
        const SECRET: &str = "0123456789abcdef0123456789abcdef";
        let (one, two) = (identity(1, SECRET), identity(2, SECRET));
        assert_eq!(handshake(one.client.clone(), &two, server_name(HostId(2))), Ok((true, true)));
        assert_eq!(handshake(one.client.clone(), &two, any_peer_server_name()), Ok((true, true)));
        let third = identity(3, SECRET);
        assert!(
            handshake(one.client.clone(), &third, server_name(HostId(2))).is_err(),
            "host 3 is not host 2"
        );
        assert_eq!(handshake(third.client.clone(), &two, any_peer_server_name()), Ok((true, false)));
        let foreign = identity(1, "another secret of a good length.");
        assert!(handshake(foreign.client.clone(), &two, any_peer_server_name()).is_err());
        assert!(handshake(one.client.clone(), &foreign, any_peer_server_name()).is_err());
        let mut roots = RootCertStore::empty();
        roots.add(authority(&Secret(SECRET.into())).der().clone()).expect("a certificate");
        let unknown = ClientConfig::builder_with_provider(Arc::new(provider::default_provider()));
        let unknown =
            unknown.with_protocol_versions(&[&TLS13]).expect("TLS 1.3").with_root_certificates(roots);
        let mut unknown = unknown.with_no_client_auth();
        unknown.alpn_protocols = vec![PROTOCOL.to_vec()];
        assert!(
            handshake(Arc::new(unknown), &two, any_peer_server_name()).is_err(),
            "a client without certificate"
        );
    }

    #[test]
    fn a_cluster_that_was_recovered_from_copies_connects_only_to_itself() {
        let restored = |host, id| Identity::with_options(HostId(host), &Secret("secret".into()), id, None);
        for (ours, theirs) in [(0, 7), (7, 0), (7, 8), (7, 7)] {
            let (one, two) = (restored(1, ours), restored(2, theirs));
            assert_eq!(handshake(one.client, &two, any_peer_server_name()).is_ok(), ours == theirs);
            assert!(handshake(one.guest, &two, any_peer_server_name()).is_ok(), "a new host can join");
        }
    }

    #[test]
    fn hosts_connect_if_they_have_one_secret_in_common() {
        let secrets = ["old", "old\nnew", "new\nold", "new"];
        for (ours, theirs) in secrets.iter().flat_map(|ours| secrets.map(|theirs| (*ours, theirs))) {
            let (one, two) = (identity(1, ours), identity(2, theirs));
            let expected = ours.lines().any(|secret| theirs.contains(secret));
            let connected = handshake(one.client.clone(), &two, any_peer_server_name()).is_ok();
            let verified = two.verify_preamble(b"preamble", &one.sign_preamble(b"preamble"));
            assert_eq!((connected, verified), (expected, expected), "{ours:?} to {theirs:?}");
        }
    }

    #[test]
    fn a_joining_host_verifies_its_cluster_and_can_use_only_the_join_channel() {
        const SECRET: &str = "0123456789abcdef0123456789abcdef";
        let (two, foreign) = (identity(2, SECRET), identity(2, "another secret of a good length."));
        let joining = join_client_config(&authority_key(&Secret(SECRET.into())), None);
        assert_eq!(
            handshake_with(joining.clone(), &two.join_server, any_peer_server_name()),
            Ok((true, false))
        );
        assert!(
            handshake_with(joining.clone(), &foreign.join_server, any_peer_server_name()).is_err(),
            "not its cluster"
        );
        let mut other = ClientConfig::clone(&joining);
        other.alpn_protocols = vec![PROTOCOL.to_vec()];
        for client in [joining, Arc::new(other)] {
            assert!(
                handshake(client, &two, any_peer_server_name()).is_err(),
                "control connections require a certificate"
            );
        }
    }
}
