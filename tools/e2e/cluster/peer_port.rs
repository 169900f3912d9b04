//! The peer port accepts only hosts of the cluster, and each only under its own id.

use std::{
    io::{Read, Write},
    net::TcpStream,
    sync::Arc,
    time::Duration,
};

use rustls::{ClientConfig, ClientConnection, StreamOwned};
use stria_base::{CoreId, Secret};
use stria_env::net::Frame;
use stria_harness::{
    hosts::{Hosts, SECRET},
    *,
};
use stria_peer::MessageKind;
use stria_peer::identity::{Identity, any_peer_server_name, authority_key, join_client_config};
use stria_placement::{HostId, VERSION_MIN};
use stria_rpc::frame::{Head, preamble};

/// Sends `clear` and then, under TLS if there are settings, `hidden`. Returns whether the server
/// responds.
fn gets_response(port: u16, clear: &[u8], tls: Option<(&Arc<ClientConfig>, &[u8])>) -> bool {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("connects");
    stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout");
    stream.write_all(clear).expect("sends");
    let Some((settings, hidden)) = tls else { return stream.read_exact(&mut [0]).is_ok() };
    let tls = ClientConnection::new(settings.clone(), any_peer_server_name()).expect("settings");
    let mut link = StreamOwned::new(tls, stream);
    link.write_all(hidden).and_then(|()| link.flush()).and_then(|()| link.read_exact(&mut [0])).is_ok()
}

/// Encodes a frame for a control or data connection.
fn frame(kind: u16, flags: u16, number: u32, message: &[u8]) -> Vec<u8> {
    let frame = Frame { kind, flags, number, message: message.to_vec().into(), attached: Vec::new() };
    [&Head::of(&frame).encode(message)[..], message].concat()
}

#[test]
fn the_secret_opens_only_heartbeats_and_only_under_the_id_of_the_certificate() {
    let hosts = Hosts::new();
    let _servers = hosts.start_three();
    let (port, secret) = (hosts.links[0], Secret(SECRET.into()));
    let two = Identity::new(HostId(2), &secret);
    // Whether the control thread and a data core respond to a peer that claims this drive id. The
    // proof sent before TLS is a valid one, as if captured from the network.
    let accepts = |settings: &Arc<ClientConfig>, claimed_id: u16| {
        let heartbeat = frame(
            MessageKind::Heartbeat as u16,
            0,
            0,
            format!("{{\"host\":{{\"id\":{claimed_id}}}}}").as_bytes(),
        );
        // A handshake, and a lease renewal for no PGs from that drive to shard 0 of drive 1.
        let request = [0, claimed_id as u8, 1, 0, 1, 0];
        let renewal = [frame(1, VERSION_MIN, 0, b""), frame(2, 0, 1, &request)].concat();
        let to_core = [&preamble(CoreId(0))[..], &two.sign_preamble(&preamble(CoreId(0)))].concat();
        [(preamble(CoreId(u16::MAX)).to_vec(), heartbeat), (to_core, renewal)]
            .map(|(clear, hidden)| gets_response(port, &clear, Some((settings, &hidden))))
    };
    assert_eq!(accepts(&two.client, 2), [true, false], "without the key of drive 2, only heartbeats");
    assert_eq!(accepts(&two.client, 3), [false; 2], "drive 3 with the certificate of host 2");
    // These trust the host, so that it is the host that refuses.
    let with_certificate_of = |other: &ClientConfig| {
        let mut settings = ClientConfig::clone(&two.client);
        settings.client_auth_cert_resolver = other.client_auth_cert_resolver.clone();
        // A session that is taken up again would count as that of host 2.
        settings.resumption = rustls::client::Resumption::disabled();
        Arc::new(settings)
    };
    let foreign = Identity::new(HostId(2), &Secret("the-secret-of-some-other-cluster!".into()));
    assert_eq!(accepts(&with_certificate_of(&foreign.client), 2), [false; 2], "another authority");
    assert_eq!(
        accepts(&with_certificate_of(&join_client_config(&authority_key(&secret), None)), 2),
        [false; 2],
        "no certificate"
    );
    assert!(!gets_response(port, &get("/").bytes(), None), "a signed request of a client");
}
