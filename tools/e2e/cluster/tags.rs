//! Concurrent changes of the tags of one resource.

use std::thread;

use stria_harness::{
    drives::DriveServer,
    iam::{account, iam},
    *,
};

const CLIENTS: usize = 8;

/// Sends one request for each client at the same time, and counts the tags in the listing.
fn count_tags(server: &DriveServer, tag: impl Fn(usize) -> Request, list: &Request) -> usize {
    let (port, requests) = (server.ports.s3, Vec::from_iter((0..CLIENTS).map(tag)));
    thread::scope(|scope| {
        for request in &requests {
            scope.spawn(move || assert!(request.send_to(port).status < 300));
        }
    });
    server.send(list).expect(200).text().matches("<Key>").count()
}

#[test]
fn concurrent_requests_keep_each_others_tags() {
    let server = DriveServer::start(3, &["--pg-count=8"]);
    server.send(&iam("Action=CreateUser&UserName=ann")).expect(200);
    let tag =
        |nth| iam(&format!("Action=TagUser&UserName=ann&Tags.member.1.Key=k{nth}&Tags.member.1.Value=v"));
    assert_eq!(count_tags(&server, tag, &iam("Action=ListUserTags&UserName=ann")), CLIENTS);

    server.send(&put("/tagged", "")).expect(200);
    let (target, owner) = ("/v20180820/tags/arn:aws:s3:::tagged", account(server.ports.s3));
    let tag = |nth| {
        let tags = format!("<Tags><Tag><Key>k{nth}</Key><Value>v</Value></Tag></Tags>");
        post(target, format!("<TagResourceRequest>{tags}</TagResourceRequest>"))
            .with("x-amz-account-id", &owner)
    };
    assert_eq!(count_tags(&server, tag, &get("/tagged?tagging")), CLIENTS);
}
