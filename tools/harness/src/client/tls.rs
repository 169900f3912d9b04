//! Connections that trust the authority of the tests' certificates.

use std::sync::Arc;

use rustls::{
    ClientConfig, ClientConnection, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};

use crate::*;

pub const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../e2e/fixtures/tls");

pub fn connect(port: u16) -> Connection {
    let mut roots = RootCertStore::empty();
    let authority =
        CertificateDer::from_pem_file(format!("{FIXTURES}/authority.pem")).expect("a certificate");
    roots.add(authority).expect("an authority");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = builder.expect("versions").with_root_certificates(roots).with_no_client_auth();
    let name = ServerName::try_from("localhost").expect("a name");
    Connection::open_tls(port, ClientConnection::new(Arc::new(config), name).expect("a configuration"))
}
