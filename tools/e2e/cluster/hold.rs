//! `stria cluster hold`, which pauses the cluster while its drives are copied.

use stria_harness::{
    drives::DriveServer,
    hosts::{Hosts, cluster, drive_status},
    iam::iam,
    *,
};

const EXPIRY: &str = "<LifecycleConfiguration><Rule><Filter/><Status>Enabled</Status>\
    <Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration></Rule></LifecycleConfiguration>";

#[test]
fn a_hold_pauses_lifecycle_rules_and_writes_until_it_is_released_or_expires() {
    let server = DriveServer::start(3, &["--pg-count=8"]);
    let send = |request: Request| request.send_to(server.ports.s3);
    let refusal = |words: &[&str]| server.run(words).expect_err("refused");
    for request in [put("/docs", ""), put("/docs/old", "text"), put("/kept", ""), put("/kept/a", "text")] {
        server.send(&request).expect(200);
    }
    assert!(refusal(&["cluster", "hold", "--for=2d"]).contains("between one second and one day"));

    let held = server.run(&["cluster", "hold", "--for=10m"]).expect("held");
    let first_id = held.split(['`', ' ']).rfind(|word| word.parse::<u32>().is_ok()).expect("an id");
    server.send(&store::document("/docs?lifecycle", EXPIRY)).expect(200);
    assert!(refusal(&["cluster", "hold", "--for=10m"]).contains("on hold already"));
    assert!(refusal(&["status"]).contains("the cluster is on hold for"));
    server.send(&put("/kept/b", "text")).expect(200);
    let new_drive = server.path(3).display().to_string();
    assert!(refusal(&["drive", "add", &new_drive]).contains("is on hold"));
    assert!(refusal(&["cluster", "token"]).contains("is on hold"));
    assert!(refusal(&["tier", "run", "docs"]).contains("is on hold"));
    send(get("/docs/old")).expect(200);
    server.run(&["cluster", "release", first_id]).expect("released");
    wait_for("the expiry", || (send(get("/docs/old")).status == 404).then_some(()));

    server.run(&["cluster", "hold", "--for=10m", "--writes"]).expect("held");
    for request in [put("/kept/c", "text"), delete("/kept/a"), put("/more", "")] {
        send(request).expect_error(503, "ServiceUnavailable");
    }
    send(iam("Action=CreateUser&UserName=late")).expect(503);
    send(iam("Action=ListUsers")).expect(200);
    send(get("/kept/a")).expect(200).expect_body(b"text");
    assert!(refusal(&["cluster", "release", first_id]).contains("has expired"));
    server.run(&["cluster", "release"]).expect("released");

    // On a slow machine this hold may expire before the command responds.
    let _ = server.run(&["cluster", "hold", "--for=1s", "--writes"]);
    server.wait_for_status("the end of the hold", |status| status.hold.is_none());
    server.send(&put("/kept/c", "text")).expect(200);
    assert!(refusal(&["cluster", "release"]).contains("has expired"));
}

/// A host that has the cluster secret needs no token.
#[test]
#[ignore = "slow: waits for a periodic log message"]
fn a_new_host_waits_for_the_end_of_a_hold() {
    let hosts = Hosts::new();
    let [first, _second, _third] = hosts.start_three();
    assert!(cluster(&first, &["hold", "--for=10m"]).contains("is on hold"));
    let setup = server::setup(&hosts.folder.path().join("4")).with_flags(&hosts.flags(4));
    let mut fourth = must(Server::spawn(&setup));
    wait_for("the wait for the release", || fourth.log().contains("waiting to join").then_some(()));
    assert!(drive_status(4, &first).is_null());
    cluster(&first, &["release"]);
    must(fourth.wait_for_banner());
}
