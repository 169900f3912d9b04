//! Quotas and rate limits apply to a cluster as a whole, whichever hosts the clients use.

use std::{
    thread::scope,
    time::{Duration, Instant},
};

use stria_harness::{
    hosts::Hosts,
    iam::{Key, do_all, iam},
    *,
};

use crate::iam::quotas::{is_accepted, send_with_retries, used};

#[test]
#[ignore = "slow: load"]
fn writers_on_all_hosts_fill_one_quota() {
    const BYTES: usize = 200_000;
    let hosts = Hosts::new();
    let three = hosts.start_three();
    // With four hosts, none has all rows.
    let fourth = hosts.start(4);
    let ports: Vec<u16> = three.iter().chain([&fourth]).map(|host| host.ports.s3).collect();
    let resource = "arn:aws:s3:::shared";
    put("/shared", "").send_to(ports[0]).expect(200);
    do_all(ports[0], &[&format!("Action=PutQuota&Resource={resource}&MaxBytes={}", 20 * BYTES)]);
    let write = |port, key: &str, bytes| {
        is_accepted(&send_with_retries(port, &put(&format!("/shared/{key}"), body(bytes, 1))))
    };
    scope(|threads| {
        for (writer, port) in ports.repeat(6).into_iter().enumerate() {
            threads.spawn(move || {
                (0..3).map(|nth| write(port, &format!("{writer}-{nth}"), BYTES)).collect::<Vec<_>>()
            });
        }
    });
    let keys =
        || elements(&send_with_retries(ports[1], &get("/shared?list-type=2")).expect(200).text(), "Key");
    // A write may have been refused while others were counted twice.
    (keys().len()..20).for_each(|nth| assert!(write(ports[nth % 4], &format!("rest-{nth}"), BYTES)));
    assert_eq!((keys().len(), used(ports[3], resource)), (20, (20 * BYTES as u64, 20)));
    assert!(ports.iter().all(|port| !write(*port, "more", 1)));
    send_with_retries(ports[0], &delete(&format!("/shared/{}", keys()[0]))).expect(204);
    assert!(write(ports[3], "freed", BYTES));

    do_all(ports[0], &[&format!("Action=PutQuota&Resource={resource}&MaxObjects=20")]);
    assert!(
        ports.iter().all(|port| write(*port, "freed", 1) && !write(*port, "more", 1)),
        "only overwrites fit"
    );
}

#[test]
fn requests_to_all_hosts_share_one_rate() {
    const RATE: u64 = 20;
    let hosts = Hosts::new();
    let three = hosts.start_three();
    let port = three[0].ports.s3;
    let policy = "Action=AttachUserPolicy&UserName=ann&PolicyArn=arn:aws:iam::aws:policy/readwrite";
    do_all(port, &["Action=CreateUser&UserName=ann", policy]);
    let ann = Key::of(port, "ann");
    let id = iam("Action=ListAccessKeys&UserName=ann").send_to(port).expect(200).element("AccessKeyId");
    do_all(
        port,
        &[&format!("Action=PutAccessKeyLimit&AccessKeyId={}&RequestsPerSecond={RATE}", id.expect("her key"))],
    );
    let (begun, mut accepted) = (Instant::now(), 0);
    while begun.elapsed() < Duration::from_secs(2) {
        accepted +=
            three.iter().filter(|host| ann.send(host.ports.s3, get("/")).status == 200).count() as u64;
        std::thread::sleep(Duration::from_millis(5));
    }
    // One second's worth is available at once.
    let allowed = (begun.elapsed().as_secs_f64() + 1.0) * RATE as f64;
    assert!(accepted > 0 && accepted as f64 <= allowed, "{accepted} of {allowed}");
}
