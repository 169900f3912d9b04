//! Join tokens: their scope and their expiry.

use std::{
    io::{Read, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use rustls::{ClientConfig, ClientConnection, StreamOwned};
use stria_api::client;
use stria_base::{CoreId, Secret, checksum::crc32c};
use stria_harness::{
    hosts::{Hosts, SECRET, cluster, drive_status},
    server::{Server, refused_with},
    *,
};
use stria_http::base64;
use stria_peer::{
    JOIN_CHANNEL, MessageKind,
    drive_key::DriveKey,
    identity::{any_peer_server_name, join_client_config},
    token::JoinToken,
};
use stria_rpc::frame::{Head, preamble};

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_secs()
}

/// Connects to `core` of a host with a join token and sends a message. Returns all bytes received.
fn response(
    port: u16,
    core: CoreId,
    settings: &Arc<ClientConfig>,
    (kind, body): (MessageKind, &[u8]),
) -> Vec<u8> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("connects");
    stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout");
    stream.write_all(&preamble(core)).expect("sends");
    let tls = ClientConnection::new(settings.clone(), any_peer_server_name()).expect("settings");
    let mut link = StreamOwned::new(tls, stream);
    let head = Head { message_bytes: body.len(), attached_bytes: 0, kind: kind as u16, flags: 0, number: 0 };
    let message = [&head.encode(body), body].concat();
    let mut output = Vec::new();
    if link.write_all(&message).and_then(|()| link.flush()).is_ok() {
        // The other end may close the connection without a word.
        let _ = link.read_to_end(&mut output);
    }
    output
}

/// The text of a token whose end was moved by an hour, with the right checksum.
fn prolonged(token: &str) -> String {
    let text = token.strip_prefix("stria1-").expect("a token").replace('-', "+").replace('_', "/");
    let padding = "=".repeat((4 - text.len() % 4) % 4);
    let mut bytes = base64::decode((text + &padding).as_bytes()).expect("base64");
    let until = u64::from_le_bytes(bytes[4..12].try_into().expect("8 bytes"));
    bytes[4..12].copy_from_slice(&(until + 3_600).to_le_bytes());
    let crc = crc32c(&bytes[4..]);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
    let text = base64::encode(&bytes).replace('+', "-").replace('/', "_");
    format!("stria1-{}", text.trim_end_matches('='))
}

#[test]
fn a_new_host_joins_with_a_token_alone_and_needs_none_afterwards() {
    let hosts = Hosts::new();
    let [one, two, three] = hosts.start_three();
    put("/joined", "").send_to(one.ports.s3).expect(200);
    put("/joined/before", "written before").send_to(two.ports.s3).expect(200);
    let address = ([127, 0, 0, 1], one.ports.admin).into();
    let unsigned = client::ApiClient::unsigned(address).request("POST", "/cluster/token").expect("an answer");
    assert!(unsigned.0 == 403 && unsigned.1.contains("root credentials"), "{unsigned:?}");
    let made: serde_json::Value = serde_json::from_str(&cluster(&one, &["token", "--json"])).expect("JSON");
    let token = made["token"].as_str().expect("a token");
    assert!(made["valid_until_s"].as_u64().is_some_and(|until_s| until_s.abs_diff(now_s() + 3_600) < 60));
    let output = cluster(&two, &["token"]);
    assert!(output.contains("CLUSTER_TOKEN=stria1-") && output.contains("--node-id 4 "), "{output}");

    let data = hosts.folder.path().join("4");
    let always = ["--node-id=4".to_owned(), format!("--node-listen=127.0.0.1:{}", hosts.links[3])];
    let first = [always.to_vec(), vec![format!("--cluster-token={token}")]].concat();
    let refusal = refused_with(&data, &[first.clone(), vec!["--pg-count=16".to_owned()]].concat());
    assert!(refusal.contains("--pg-count is 16, but the cluster has 64"), "{refusal}");
    let start = |flags: &[String]| {
        let mut setup = stria_harness::server::setup(&data).with_flags(flags);
        setup.env.remove("STRIA_PG_COUNT");
        Server::launch(&setup)
    };
    let four = start(&first);
    assert_eq!(get("/joined/before").send_to(four.ports.s3).expect(200).text(), "written before");
    put("/joined/after", "written at the new host").send_to(four.ports.s3).expect(200);
    wait_for("its part", || (drive_status(4, &one)["pgs"].as_u64() > Some(0)).then_some(()));
    let kept = data.join("cluster.secret");
    assert_eq!(std::fs::read_to_string(&kept).expect("kept"), format!("{SECRET}\n"));
    assert_eq!(std::fs::metadata(&kept).expect("kept").permissions().mode() & 0o777, 0o600);
    four.stop();

    // Without the host that gave the token, and with nothing but its own number and port.
    one.signal("KILL");
    drop(one);
    let four = start(&always);
    assert_eq!(get("/joined/after").send_to(four.ports.s3).expect(200).text(), "written at the new host");
    wait_for("its return", || (drive_status(4, &three)["is_up"] == true).then_some(()));
    four.stop();
    // A service unit may keep passing the token after the host has joined.
    let four = start(&first);
    assert_eq!(get("/joined/before").send_to(four.ports.s3).expect(200).text(), "written before");
}

#[test]
fn token_opens_only_the_join_channel_and_expires_after_an_hour() {
    let hosts = Hosts::new();
    let _servers = hosts.start_three();
    let (port, secret) = (hosts.links[0], Secret(SECRET.into()));
    let record = std::fs::read(hosts.folder.path().join("1/node.json")).expect("a member record");
    let mut record: serde_json::Value = serde_json::from_slice(&record).expect("JSON");
    let issuer: DriveKey = serde_json::from_value(record["key"].take()).expect("a key");
    let token = |secret: &Secret, until_s| {
        JoinToken::new(secret, &issuer, until_s, vec![format!("127.0.0.1:{port}")], &[])
    };
    let good = token(&secret, now_s() + 600);

    let refused = |text: &str| {
        let link = format!("--node-listen=127.0.0.1:{}", hosts.links[3]);
        let flags = ["--node-id=4".to_owned(), link, format!("--cluster-token={text}")];
        let output = refused_with(&hosts.folder.path().join("4"), &flags);
        assert!(!output.contains(text) && !output.contains(SECRET), "{output}");
        output
    };
    let over = refused(&token(&secret, now_s() - 1).to_text());
    assert!(over.contains("it has expired") && over.contains("stria cluster token"), "{over}");
    assert!(refused(&prolonged(&good.to_text())).contains("it was modified"));
    assert!(refused(&token(&secret, now_s() + 7_200).to_text()).contains("it lasts too long"));
    let forged = JoinToken::new(&secret, &DriveKey::random(), now_s() + 600, good.addresses.clone(), &[]);
    assert!(refused(&forged.to_text()).contains("is no member"), "the secret alone issues no token");
    let foreign = token(&Secret("the secret of some other cluster".replace(' ', "-")), now_s() + 600);
    let output = refused(&foreign.to_text());
    assert!(
        output.contains("no host of the cluster responded") && output.contains("another cluster"),
        "{output}"
    );
    assert!(
        !hosts.folder.path().join("4/node.json").exists(),
        "a refused start leaves no member record behind"
    );

    let join_config = join_client_config(&good.authority, None);
    let answered = |kind, body: &[u8]| response(port, JOIN_CHANNEL, &join_config, (kind, body));
    // The key of this proof has signed nothing, as if the proof came from another session.
    let (key, drive) = (DriveKey::random(), stria_placement::DriveId(4));
    let proof = serde_json::json!({"node": 4, "key": key.public(), "signature": "", "invitation": good.invite(drive, &key)});
    let request = proof.to_string().into_bytes();
    assert!(
        String::from_utf8_lossy(&answered(MessageKind::Join, &request))
            .ends_with(r#"{"Rejected":"Invalid"}"#)
    );
    let longer = [&request[..], &[0; 1 << 20]].concat();
    for (kind, body) in [
        (MessageKind::Heartbeat, &b"{\"host\":{\"id\":4}}"[..]),
        (MessageKind::Raft, &request),
        (MessageKind::Join, &longer),
    ] {
        assert_eq!(answered(kind, body), b"", "{kind:?}, {} bytes", body.len());
    }
    // Peer connections need a host certificate, whichever protocol the client speaks.
    let mut link = ClientConfig::clone(&join_config);
    link.alpn_protocols = vec![b"stria-node/5".to_vec()];
    for settings in [join_config, Arc::new(link)] {
        for core in [0, u16::MAX] {
            for (kind, body) in
                [(MessageKind::Heartbeat, &b"{\"host\":{\"id\":4}}"[..]), (MessageKind::Join, &request)]
            {
                assert_eq!(
                    response(port, CoreId(core), &settings, (kind, body)),
                    b"",
                    "core {core}, {kind:?}"
                );
            }
        }
    }
}
