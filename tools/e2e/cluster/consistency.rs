//! Consistency levels, chosen by a host's options, by bucket tags and by a request header.

use stria_harness::{hosts::Hosts, server::Server, *};

use crate::cluster::repair::metric;

const LEVEL: &str = "x-stria-consistency";

fn tag_bucket(host: &Server, tags: &[(&str, &str)]) -> Response {
    let tags =
        tags.iter().map(|(key, value)| format!("<Tag><Key>stria:{key}</Key><Value>{value}</Value></Tag>"));
    let document = format!("<Tagging><TagSet>{}</TagSet></Tagging>", tags.collect::<String>());
    put("/levels?tagging", document).send_to(host.ports.s3)
}

#[test]
fn levels_come_from_the_host_the_bucket_and_the_request() {
    let hosts = Hosts::new();
    let [one, two, three] = hosts.start_three_with(|id| {
        let mut flags = hosts.flags(id).to_vec();
        flags.extend((id == 2).then(|| "--write-consistency=all".to_owned()));
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        Server::start_with(&hosts.folder.path().join(id.to_string()), &flags)
    });
    put("/levels", "").send_to(one.ports.s3).expect(200);
    let durable =
        |request: Request, host: &Server| request.send_to(host.ports.s3).must("x-stria-durable").to_owned();
    let write = || put("/levels/key", "text");
    assert_eq!([durable(write(), &one), durable(write(), &two)], ["quorum", "all"]);
    assert_eq!(durable(delete("/levels/key").with(LEVEL, "ALL"), &one), "all");
    for refused in
        [write().with(LEVEL, "local"), write().with(LEVEL, "two"), get("/levels/key").with(LEVEL, "one")]
    {
        refused.send_to(one.ports.s3).expect_error(400, "InvalidArgument");
    }

    tag_bucket(&one, &[("write-consistency", "some")]).expect_error(400, "InvalidTag");
    assert!(
        tag_bucket(&one, &[("write-consistency", "all"), ("allow-weaker-consistency", "true")]).status < 300
    );
    assert_eq!([durable(write(), &one), durable(write().with(LEVEL, "local"), &two)], ["all", "local"]);
    assert_eq!(durable(write().with(LEVEL, "local").with("if-match", &md5_hex(b"text")), &one), "quorum");
    let large = body(300_000, 1);
    assert_eq!(durable(put("/levels/large", large.clone()).with(LEVEL, "async"), &three), "local");
    get("/levels/large").send_to(one.ports.s3).expect(200).expect_body(&large);

    let placement = stria_harness::hosts::ask(&one, "GET", "/cluster/placement?bucket=levels&key=large").1;
    let all = [one, two, three];
    let primary = placement["primary"].as_u64().expect("a drive id") as usize - 1;
    let replica = &all[(primary + 1) % 3];
    let read_one = |key: &str| get(&format!("/levels/{key}")).with(LEVEL, "one").send_to(replica.ports.s3);
    read_one("missing").expect_error(404, "NoSuchKey");
    wait_for("a read from the replica", || {
        read_one("large").expect(200).expect_body(&large);
        (metric(replica, "stria_replica_reads_total") > 0.0).then_some(())
    });

    let [one, _two, three] = all;
    assert!(
        stria_harness::server::admin(one.ports, "/metrics").text().contains("stria_replica_lag_records{")
    );
    three.stop();
    let refused = write().send_to(one.ports.s3).expect(503).text();
    assert!(refused.contains("Nothing was written"), "{refused}");
    assert_eq!(durable(write().with(LEVEL, "quorum"), &one), "quorum");
}
