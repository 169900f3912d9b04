//! Requests without valid credentials share one rate per client address.

use std::{net::Ipv4Addr, thread::scope, time::Instant};

use stria_harness::{
    iam::iam,
    server::{ACCESS_KEY, Server, metric, setup},
    *,
};

const PROXY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);
const THROTTLED: &str = "stria_anonymous_requests_throttled_total";
/// The requests of a burst, which are far more than the rate of two per second.
const BURST: usize = 24;

fn start(data: &std::path::Path) -> Server {
    let flags =
        ["--anonymous-rate=2", "--cores=4", "--trusted-proxies=127.0.0.3", "--website-domain=web.test"];
    let server = Server::launch(&setup(data).with_flags(&flags));
    put("/open", "").send_to(server.ports.s3).expect(200);
    server
}

/// Sends a burst from `from`, with `head` of each number as the start of a request. Returns how
/// many requests were throttled, after checking that no more than the rate were not.
#[track_caller]
fn throttled(server: &Server, from: Ipv4Addr, head: impl Fn(usize) -> String + Sync) -> usize {
    let (port, head) = (server.ports.s3, &head);
    let mut connections = Vec::from_iter((0..BURST).map(|_| Connection::open_from(from.into(), port)));
    let begun = Instant::now();
    for (nth, connection) in connections.iter_mut().enumerate() {
        connection.write(format!("{}\r\n\r\n", head(nth)).as_bytes());
    }
    let responses = connections.iter_mut().map(|connection| connection.response("GET"));
    let refusals = Vec::from_iter(responses.filter(|response| response.status == 503));
    assert!(refusals.iter().all(|it| it.text().contains("SlowDown") && it.must("retry-after") == "1"));
    // One second's worth is available at once.
    let allowed = 2.0 * (begun.elapsed().as_secs_f64() + 1.0);
    assert!(refusals.is_empty() || (BURST - refusals.len()) as f64 <= allowed, "{}", refusals.len());
    refusals.len()
}

#[test]
fn every_request_without_valid_credentials_is_limited_on_all_cores_together() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let forged = format!(
        "authorization: AWS4-HMAC-SHA256 Credential={ACCESS_KEY}/20270101/us-east-1/s3/aws4_request, SignedHeaders=host, Signature=00"
    );
    let login = "Action=AssumeRoleWithWebIdentity&Version=2011-06-15&WebIdentityToken=none";
    let heads = [
        "GET /open/key HTTP/1.1\r\nhost: x".to_owned(),
        format!("GET /open/key HTTP/1.1\r\nhost: x\r\n{forged}"),
        // A website ignores credentials, so they must not exempt a visit.
        format!("GET / HTTP/1.1\r\nhost: open.web.test\r\n{forged}"),
        format!("POST /?{login} HTTP/1.1\r\nhost: x\r\ncontent-length: 0"),
        "GET /-/v1/queues HTTP/1.1\r\nhost: x".to_owned(),
    ];
    let counts: Vec<usize> = scope(|threads| {
        let server = &server;
        let bursts = heads.iter().zip(10..).map(|(head, last)| {
            threads.spawn(move || throttled(server, Ipv4Addr::new(127, 0, 0, last), |_| head.clone()))
        });
        Vec::from_iter(bursts).into_iter().map(|burst| burst.join().expect("it passes")).collect()
    });
    assert!(counts.iter().all(|count| (1..BURST).contains(count)), "{counts:?}");
    assert_eq!(metric(server.setup(), THROTTLED, ""), counts.iter().sum::<usize>() as u64);
}

#[test]
fn signed_requests_and_health_checks_are_never_limited() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    for _ in 0..BURST {
        get("/open/missing").send_to(server.ports.s3).expect(404);
        iam("Action=GetCallerIdentity").send_to(server.ports.s3).expect(200);
    }
    let health = |_| "GET /minio/health/live HTTP/1.1\r\nhost: x".to_owned();
    assert_eq!(throttled(&server, Ipv4Addr::LOCALHOST, health), 0);
    assert_eq!(metric(server.setup(), THROTTLED, ""), 0);
}

#[test]
fn a_client_is_the_address_or_ipv6_network_that_a_trusted_proxy_reports() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let head = |client: String| format!("GET /open/key HTTP/1.1\r\nhost: x\r\nx-forwarded-for: {client}");
    assert_eq!(throttled(&server, PROXY, |nth| head(format!("192.0.2.{nth}"))), 0);
    assert_eq!(throttled(&server, PROXY, |nth| head(format!("2001:db8:{nth}::1"))), 0);
    assert!(throttled(&server, PROXY, |nth| head(format!("2001:db9::{nth}"))) > 0);
    assert!(throttled(&server, Ipv4Addr::LOCALHOST, |nth| head(format!("198.51.100.{nth}"))) > 0);
}
