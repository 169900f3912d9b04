//! Who a node is to the others: certificates for the links between nodes, made anew at each start from the secret of the cluster.
//!
//! Invariant: a link exists only between two nodes that know the secret, and each knows the other's node id from its certificate. The
//! key of the certificate authority is derived from the secret and never stored, so every node can certify itself, and whoever knows the
//! secret can be any node. A new node that has only a token has no certificate: it gets to the entrance and no further.

use std::sync::Arc;

use aws_lc_rs::{hkdf, hmac};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ED25519,
};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::verify_server_name,
    crypto::aws_lc_rs as provider,
    pki_types::{CertificateDer, Der, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName},
    server::{ParsedCertificate, WebPkiClientVerifier},
    version::TLS13,
};
use stria_base::Secret;
use stria_placement::NodeId;
use zeroize::Zeroizing;

/// The protocol of links between nodes, as TLS negotiates it.
const PROTOCOL: &[u8] = b"stria-node/1";
/// The protocol of connections over which new nodes show their tokens.
const ENTRANCE_PROTOCOL: &[u8] = b"stria-entrance/1";
/// Length of a key of Ed25519, private or public, and of what is derived from the secret.
pub const KEY_BYTES: usize = 32;
/// Length of what shows that whoever opens a connection knows the secret.
pub const PROOF_BYTES: usize = 32;
/// What stands before the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410).
const ED25519_HEAD: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// The settings of TLS for the links of one node. Cheap to clone.
#[derive(Clone)]
pub struct Identity {
    /// The node that the certificate names.
    pub node: NodeId,
    /// Settings for links that this node opens.
    pub client: Arc<ClientConfig>,
    /// Settings for links that other nodes open to this one.
    pub server: Arc<ServerConfig>,
    /// Settings for connections of new nodes that have a token and no certificate yet.
    pub entrance: Arc<ServerConfig>,
    /// Makes and judges proofs that connections are worth a handshake.
    proofs: Arc<hmac::Key>,
}

/// Derives 32 bytes from the secret of a cluster; each purpose has its own.
#[must_use]
pub fn derive(secret: &Secret, purpose: &[u8]) -> Zeroizing<[u8; KEY_BYTES]> {
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"stria cluster");
    let secret = salt.extract(secret.0.as_bytes());
    let derived = secret.expand(&[purpose], hkdf::HKDF_SHA256).and_then(|derived| derived.fill(&mut *key));
    derived.expect("one block of HKDF has 32 bytes");
    key
}

/// The name by which a link to this node has to be opened.
#[must_use]
pub fn name_of(node: NodeId) -> ServerName<'static> {
    let name = format!("node-{node}.stria.internal");
    name.try_into().expect("letters, digits, dots and dashes make a name")
}

/// The name by which a link can be opened to a node whose id is not known yet.
#[must_use]
pub fn name_of_any() -> ServerName<'static> {
    ServerName::try_from("node.stria.internal").expect("a name")
}

/// Whether the certificates with which the other end of a link proved itself are those of this node.
#[must_use]
pub fn is_of(certificates: Option<&[CertificateDer<'_>]>, node: NodeId) -> bool {
    let first = certificates.and_then(<[_]>::first).and_then(|first| ParsedCertificate::try_from(first).ok());
    first.is_some_and(|certificate| verify_server_name(&certificate, &name_of(node)).is_ok())
}

/// The node that the other end of a link has proved to be; `None` when its certificates name none.
#[must_use]
pub fn node_of(certificates: &[CertificateDer<'_>]) -> Option<NodeId> {
    let certificate = ParsedCertificate::try_from(certificates.first()?).ok()?;
    let mut nodes = (1..=u16::MAX).map(NodeId);
    nodes.find(|node| verify_server_name(&certificate, &name_of(*node)).is_ok())
}

impl Identity {
    /// Makes the certificate of a node of the cluster that has this secret.
    ///
    /// # Panics
    /// When the kernel gives no random bytes: nothing secure can be done then.
    #[must_use]
    pub fn new(node: NodeId, secret: &Secret) -> Self {
        let authority = authority(secret);
        let key = KeyPair::generate_for(&PKCS_ED25519).expect("the kernel has random bytes");
        let names = [name_of(node), name_of_any()].map(|name| name.to_str().into_owned());
        let mut params = CertificateParams::new(names).expect("names of ASCII letters");
        params.distinguished_name.push(DnType::CommonName, format!("stria node {node}"));
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &authority).expect("a valid key signs");
        let chain = vec![certificate.der().clone()];
        let key = || PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));

        let mut roots = RootCertStore::empty();
        roots.add(authority.der().clone()).expect("the certificate was just made");
        let roots = Arc::new(roots);
        let provider = Arc::new(provider::default_provider());
        const WHY: &str = "the provider has TLS 1.3 and Ed25519";
        let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
        let client = client.expect(WHY).with_root_certificates(roots.clone());
        let mut client = client.with_client_auth_cert(chain.clone(), key()).expect(WHY);
        client.alpn_protocols = vec![PROTOCOL.to_vec()];
        let peers = WebPkiClientVerifier::builder_with_provider(roots, provider.clone()).build().expect(WHY);
        let settings = || {
            let settings = ServerConfig::builder_with_provider(provider.clone());
            settings.with_protocol_versions(&[&TLS13]).expect(WHY)
        };
        let server = settings().with_client_cert_verifier(peers);
        let mut server = server.with_single_cert(chain.clone(), key()).expect(WHY);
        server.alpn_protocols = vec![PROTOCOL.to_vec()];
        // These are no copy of the others: sessions that began without a certificate could be taken up where one is needed.
        let mut entrance = settings().with_no_client_auth().with_single_cert(chain, key()).expect(WHY);
        entrance.alpn_protocols = vec![ENTRANCE_PROTOCOL.to_vec()];
        let key = derive(secret, b"connection to a data core");
        let proofs = Arc::new(hmac::Key::new(hmac::HMAC_SHA256, &key[..]));
        let (client, server, entrance) = (Arc::new(client), Arc::new(server), Arc::new(entrance));
        Self { node, client, server, entrance, proofs }
    }

    /// The proof that follows `preamble`, the first bytes of a connection to a data core. It keeps strangers from costing that core a handshake each;
    /// who the other end is, the handshake tells.
    #[must_use]
    pub fn proof_of(&self, preamble: &[u8]) -> [u8; PROOF_BYTES] {
        hmac::sign(&self.proofs, preamble).as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Whether a proof is that of `preamble`.
    #[must_use]
    pub fn is_proven(&self, preamble: &[u8], proof: &[u8; PROOF_BYTES]) -> bool {
        hmac::verify(&self.proofs, preamble, proof).is_ok()
    }
}

/// Settings for the connection over which a new node shows its token: it believes only nodes that the authority with this public key has
/// certified.
#[must_use]
pub fn of_newcomer(authority_key: &[u8; KEY_BYTES]) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    // Authorities of all clusters differ only in their keys, and the key stands last in what a certificate says of it.
    roots.add(authority(&Secret(String::new())).der().clone()).expect("the certificate was just made");
    let key = &mut roots.roots[0].subject_public_key_info;
    *key = Der::from([&key[..key.len() - KEY_BYTES], authority_key].concat());
    let client = ClientConfig::builder_with_provider(Arc::new(provider::default_provider()));
    let client = client.with_protocol_versions(&[&TLS13]).expect("the provider has TLS 1.3");
    let mut client = client.with_root_certificates(roots).with_no_client_auth();
    client.alpn_protocols = vec![ENTRANCE_PROTOCOL.to_vec()];
    Arc::new(client)
}

/// Public key of the certificate authority of a cluster.
#[must_use]
pub fn authority_key(secret: &Secret) -> [u8; KEY_BYTES] {
    authority(secret).key().public_key_raw().try_into().expect("a key of Ed25519")
}

/// The certificate authority of the cluster: the same key and name on every node.
fn authority(secret: &Secret) -> CertifiedIssuer<'static, KeyPair> {
    let seed = derive(secret, b"certificate authority");
    let key = Zeroizing::new([&ED25519_HEAD[..], &seed[..]].concat());
    let key = PrivatePkcs8KeyDer::from(&key[..]);
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ED25519).expect("any 32 bytes are a key");
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "stria cluster");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    CertifiedIssuer::self_signed(params, key).expect("a valid key signs")
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, Connection, ServerConnection};

    use super::*;

    fn identity(node: u16, secret: &str) -> Identity {
        Identity::new(NodeId(node), &Secret(secret.into()))
    }

    /// Lets a client and a server shake hands in memory. Returns whether the client met node 2, and the server node 1.
    fn meet(
        client: Arc<ClientConfig>,
        server: &Identity,
        name: ServerName<'static>,
    ) -> Result<(bool, bool), rustls::Error> {
        meet_at(client, &server.server, name)
    }

    fn meet_at(
        client: Arc<ClientConfig>,
        server: &Arc<ServerConfig>,
        name: ServerName<'static>,
    ) -> Result<(bool, bool), rustls::Error> {
        let mut client = Connection::from(ClientConnection::new(client, name)?);
        let mut server = Connection::from(ServerConnection::new(server.clone())?);
        for _ in 0..4 {
            pass(&mut client, &mut server)?;
            pass(&mut server, &mut client)?;
        }
        Ok((is_of(client.peer_certificates(), NodeId(2)), is_of(server.peer_certificates(), NodeId(1))))
    }

    /// Brings what one end has written to the other.
    fn pass(from: &mut Connection, to: &mut Connection) -> Result<(), rustls::Error> {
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
    fn only_nodes_of_one_cluster_meet_and_know_each_other() {
        const SECRET: &str = "0123456789abcdef0123456789abcdef";
        let (one, two) = (identity(1, SECRET), identity(2, SECRET));
        assert_eq!(meet(one.client.clone(), &two, name_of(NodeId(2))), Ok((true, true)));
        assert_eq!(meet(one.client.clone(), &two, name_of_any()), Ok((true, true)));
        let third = identity(3, SECRET);
        assert!(meet(one.client.clone(), &third, name_of(NodeId(2))).is_err(), "node 3 is not node 2");
        assert_eq!(meet(third.client.clone(), &two, name_of_any()), Ok((true, false)));
        let stranger = identity(1, "another secret of a good length.");
        assert!(meet(stranger.client.clone(), &two, name_of_any()).is_err());
        assert!(meet(one.client.clone(), &stranger, name_of_any()).is_err());
        let mut roots = RootCertStore::empty();
        roots.add(authority(&Secret(SECRET.into())).der().clone()).expect("a certificate");
        let unknown = ClientConfig::builder_with_provider(Arc::new(provider::default_provider()));
        let unknown =
            unknown.with_protocol_versions(&[&TLS13]).expect("TLS 1.3").with_root_certificates(roots);
        let mut unknown = unknown.with_no_client_auth();
        unknown.alpn_protocols = vec![PROTOCOL.to_vec()];
        assert!(meet(Arc::new(unknown), &two, name_of_any()).is_err(), "a client without certificate");
    }

    #[test]
    fn a_new_node_without_certificate_knows_its_cluster_and_gets_to_the_entrance_only() {
        const SECRET: &str = "0123456789abcdef0123456789abcdef";
        let (two, stranger) = (identity(2, SECRET), identity(2, "another secret of a good length."));
        let newcomer = of_newcomer(&authority_key(&Secret(SECRET.into())));
        assert_eq!(meet_at(newcomer.clone(), &two.entrance, name_of_any()), Ok((true, false)));
        assert!(meet_at(newcomer.clone(), &stranger.entrance, name_of_any()).is_err(), "not its cluster");
        let mut other = ClientConfig::clone(&newcomer);
        other.alpn_protocols = vec![PROTOCOL.to_vec()];
        for client in [newcomer, Arc::new(other)] {
            assert!(meet(client, &two, name_of_any()).is_err(), "links are for nodes");
        }
    }
}
