//! Hosts that require certificates from the operator's CA of each other.

use std::{fs, path::Path, time::Duration, time::SystemTime};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use stria_harness::{
    hosts::{Hosts, cluster, drive_status},
    server::{Server, metric, refused_with, setup},
    *,
};
use stria_http::base64;

use crate::iam::quotas::send_with_retries;

type Authority = CertifiedIssuer<'static, KeyPair>;

const DAY_S: i64 = 86_400;

fn authority(name: &str) -> Authority {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("signed")
}

fn write_pem(path: &Path, label: &str, items: &[&[u8]]) {
    let block =
        |der: &&[u8]| format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", base64::encode(der));
    let temporary = path.with_extension("new");
    fs::write(&temporary, items.iter().map(block).collect::<String>()).expect("written");
    fs::rename(temporary, path).expect("renamed");
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_secs()
}

/// Gives host `id` a certificate that expires in `seconds`, and returns that time.
fn issue(hosts: &Hosts, id: usize, issuer: &Authority, seconds: i64) -> u64 {
    let mut params = CertificateParams::new(["hosts.example.com".to_owned()]).expect("a name");
    let (key, until_s) = (KeyPair::generate().expect("a key"), now_s().saturating_add_signed(seconds));
    params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(until_s);
    let certificate = params.signed_by(&key, issuer).expect("signed");
    write_pem(&hosts.folder.path().join(format!("{id}.key")), "PRIVATE KEY", &[&key.serialize_der()]);
    write_pem(&hosts.folder.path().join(format!("{id}.cert")), "CERTIFICATE", &[certificate.der()]);
    until_s
}

fn trust(hosts: &Hosts, id: usize, authorities: &[&Authority]) {
    let certificates = Vec::from_iter(authorities.iter().map(|it| &it.der()[..]));
    write_pem(&hosts.folder.path().join(format!("{id}.ca")), "CERTIFICATE", &certificates);
}

/// Returns the flags for the certificate, the key and the CAs of host `id`.
fn tls_flags(hosts: &Hosts, id: usize) -> [String; 3] {
    ["cert", "key", "ca"]
        .map(|file| format!("--node-tls-{file}={}/{id}.{file}", hosts.folder.path().display()))
}

/// Starts host `id` with the first `count` of its [`tls_flags`].
fn start(hosts: &Hosts, id: usize, count: usize) -> Server {
    let flags = [&hosts.flags(id)[..], &tls_flags(hosts, id)[..count]].concat();
    Server::launch(&setup(&hosts.folder.path().join(id.to_string())).with_flags(&flags))
}

fn start_three(hosts: &Hosts, issuer: &Authority) -> [Server; 3] {
    for id in 1..=3 {
        issue(hosts, id, issuer, DAY_S);
        trust(hosts, id, &[issuer]);
    }
    hosts.start_three_with(|id| start(hosts, id, 3))
}

/// Writes a large object through each host, and reads it through the next.
fn check_serving(servers: &[&Server]) {
    let created = send_with_retries(servers[0].ports.s3, &put("/docs", ""));
    assert!([200, 409].contains(&created.status), "{}", created.text());
    for (writer, reader) in servers.iter().zip(servers.iter().cycle().skip(1)) {
        let content = body(200_000, writer.ports.s3.into());
        send_with_retries(writer.ports.s3, &put("/docs/key", content.clone())).expect(200);
        send_with_retries(reader.ports.s3, &get("/docs/key")).expect(200).expect_body(&content);
    }
}

#[track_caller]
fn wait_for_log(server: &stria_harness::Server, text: &str, count: usize) {
    wait_for(text, || (server.log().matches(text).count() >= count).then_some(()));
}

#[test]
fn neither_the_secret_nor_a_token_admits_a_host_from_another_ca() {
    let (hosts, ours, foreign) = (Hosts::new(), authority("ours"), authority("foreign"));
    let [one, two, three] = start_three(&hosts, &ours);
    check_serving(&[&one, &two, &three]);
    issue(&hosts, 4, &foreign, DAY_S);
    trust(&hosts, 4, &[&ours, &foreign]);

    let flags = [&hosts.flags(4)[..], &tls_flags(&hosts, 4)].concat();
    let with_secret = setup(&hosts.folder.path().join("with-secret")).with_flags(&flags);
    let with_secret = stria_harness::Server::spawn(&with_secret).expect("it starts");
    wait_for_log(&with_secret, "the peer has refused this host's certificate", 1);
    wait_for_log(&one.running, "the peer's certificate is not issued by a CA in --node-tls-ca", 1);
    assert!(drive_status(4, &one).is_null());
    drop(with_secret);

    let token = format!("--cluster-token={}", cluster(&one, &["token"]).lines().next().expect("a token"));
    let (data, usual) = (hosts.folder.path().join("4"), hosts.flags(4));
    let flags = |count| {
        [&usual[..2], &usual[4..], std::slice::from_ref(&token), &tls_flags(&hosts, 4)[..count]].concat()
    };
    for count in [0, 3] {
        let refusal = refused_with(&data, &flags(count));
        assert!(refusal.contains("the peer has refused this host's certificate"), "{refusal}");
    }
    assert!(!data.join("cluster.secret").exists());
    assert!([&one, &two, &three].iter().all(|it| !it.running.log().contains("sending the cluster")));

    issue(&hosts, 4, &ours, DAY_S);
    let four = Server::launch(&setup(&data).with_flags(&flags(3)));
    check_serving(&[&one, &four]);
}

#[test]
fn a_host_does_not_start_with_a_certificate_that_its_peers_would_refuse() {
    let (hosts, ours) = (Hosts::new(), authority("ours"));
    let [certificate, key, authorities] = tls_flags(&hosts, 1);
    let check = |flags: &[&str], expected: &str| {
        let flags = Vec::from_iter(hosts.flags(1).into_iter().chain(flags.iter().map(|it| (*it).to_owned())));
        let refusal = refused_with(&hosts.folder.path().join("1"), &flags);
        assert!(refusal.contains(expected) && refusal.contains("hint: "), "{refusal}");
    };
    trust(&hosts, 1, &[&ours]);
    issue(&hosts, 1, &ours, -DAY_S);
    check(&[&certificate, &key], "1.cert has expired at 20");
    issue(&hosts, 1, &authority("foreign"), DAY_S);
    check(&[&certificate, &key, &authorities], "is not issued by a CA");
    issue(&hosts, 1, &ours, DAY_S);
    issue(&hosts, 2, &ours, DAY_S);
    check(&[&certificate, &tls_flags(&hosts, 2)[1]], "does not match the private key");
    check(
        &[&certificate, &key, &authorities, "--node-tls-name=other.test"],
        "not valid for the name other.test",
    );
    check(&[&authorities], "lacks its certificate");
}

#[test]
#[ignore = "slow: restarts a cluster twice"]
fn a_running_cluster_adopts_a_ca_by_two_rolling_restarts() {
    let (hosts, ours) = (Hosts::new(), authority("ours"));
    let mut servers = Vec::from(hosts.start_three());
    for (count, id) in [2, 3].into_iter().flat_map(|count| (1..=3).map(move |id| (count, id))) {
        issue(&hosts, id, &ours, DAY_S);
        trust(&hosts, id, &[&ours]);
        servers.remove(0).stop();
        servers.push(start(&hosts, id, count));
        check_serving(&Vec::from_iter(&servers));
    }

    // The other hosts refuse the command, which must not take them for lost.
    servers.remove(0).stop();
    let recover = |flags: &[String]| {
        let mut command = stria_harness::server::stria_command();
        command.args(["cluster", "recover", "--data"]).arg(hosts.folder.path().join("1")).args(flags);
        String::from_utf8(command.output().expect("it runs").stderr).expect("text")
    };
    let refusal = recover(&hosts.flags(1));
    assert!(refusal.contains("the peer has refused this host's certificate"), "{refusal}");
    let refusal = recover(&[&hosts.flags(1)[..], &tls_flags(&hosts, 1), &["--lost=2".to_owned()]].concat());
    assert!(refusal.contains("is running"), "{refusal}");
}

#[test]
#[ignore = "slow: waits for reloads and for an expiry"]
fn rotating_the_ca_disconnects_no_host_but_an_expiry_does() {
    const RELOADED: &str = "reloaded the TLS certificate and the CAs";
    const DISCONNECTED: &str = "disconnecting a peer";
    let (hosts, old, new) = (Hosts::new(), authority("old"), authority("new"));
    let servers = start_three(&hosts, &old);
    let change_all = |change: &dyn Fn(usize)| {
        let before = servers.each_ref().map(|it| it.running.log().matches(RELOADED).count());
        (1..=3).for_each(change);
        servers.iter().zip(before).for_each(|(it, count)| wait_for_log(&it.running, RELOADED, count + 1));
        check_serving(&servers.each_ref());
    };
    change_all(&|id| trust(&hosts, id, &[&old, &new]));
    change_all(&|id| _ = issue(&hosts, id, &new, DAY_S));
    change_all(&|id| trust(&hosts, id, &[&new]));

    let until_s = issue(&hosts, 3, &new, 30);
    let expiry = || metric(servers[2].setup(), "stria_host_certificate_expiry_timestamp_seconds", "");
    wait_for("the new certificate", || (expiry() == until_s).then_some(()));
    wait_for_log(&servers[0].running, "the peer's certificate has expired", 1);
    wait_for("its failure", || (drive_status(3, &servers[0])["is_up"] == false).then_some(()));
    wait_for_log(&servers[2].running, "the certificate in --node-tls-cert has expired", 1);
    let status = servers[2].setup().run(&["status"]).expect_err("a problem").to_string();
    assert!(status.contains("warning: this host's certificate has expired"), "{status}");
    for server in &servers {
        let log = server.running.log();
        assert!(log.lines().filter(|it| it.contains(DISCONNECTED)).all(|it| it.contains("expired")), "{log}");
    }
    issue(&hosts, 3, &new, DAY_S);
    wait_for("its return", || (drive_status(3, &servers[0])["is_up"] == true).then_some(()));
    check_serving(&servers.each_ref());
}
