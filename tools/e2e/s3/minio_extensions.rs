//! MinIO's extensions of the S3 API: each either works or is refused with a reason.

use serde_json::Value;
use stria_harness::{
    hosts::Hosts,
    iam::{Key, allowing, do_all},
    server::{Server, Topology, shared, topology},
    *,
};

#[test]
fn unsupported_extensions_are_refused_and_change_nothing() {
    let bucket = bucket("minio-extensions");
    let object = format!("{bucket}/k");
    put(&object, "text").expect(200);
    for request in [
        delete(&object).with("x-minio-force-delete", "true"),
        delete(&bucket).with("x-minio-force-delete", "true"),
        get(&object).with("x-minio-extract", "true"),
        put(&object, "other").with("x-minio-source-mtime", "2020-01-01T00:00:00Z"),
        get("/?events=s3%3AObjectCreated%3A%2A"),
        get(&format!("{bucket}?replication-metrics")),
        put(&format!("{bucket}?replication-reset"), ""),
        get(&format!("{object}?lambdaArn=x")),
    ] {
        request.expect_error(501, "NotImplemented");
    }
    let scrape = get("/minio/v2/metrics/cluster").with("authorization", "Bearer x");
    scrape.send_anonymously_to(shared()).expect_error(501, "NotImplemented");
    get(&object).with("x-minio-extract", "false").expect(200).expect_body(b"text");
    delete(&object).expect(204);
    delete(&bucket).with("x-minio-force-delete", "true").expect(204);
}

#[test]
fn refused_documents_name_the_reason() {
    let bucket = bucket("minio-documents");
    let rule = |action: &str| {
        format!(
            "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>{action}</Rule></LifecycleConfiguration>"
        )
    };
    let newer = "<NoncurrentVersionExpiration><NewerNoncurrentVersions>3</NewerNoncurrentVersions></NoncurrentVersionExpiration>";
    let all =
        "<Expiration><Days>1</Days><ExpiredObjectAllVersions>true</ExpiredObjectAllVersions></Expiration>";
    let excluded =
        "<VersioningConfiguration><Status>Enabled</Status><ExcludedPrefixes/></VersioningConfiguration>";
    for (kind, document, reason) in [
        ("lifecycle", rule(newer), "NoncurrentDays is required"),
        ("lifecycle", rule(all), "MinIO extension"),
        ("versioning", excluded.to_owned(), "MinIO extension"),
    ] {
        let text = put(&format!("{bucket}?{kind}"), document).expect_error(400, "MalformedXML").text();
        assert!(text.contains(reason), "{text}");
    }
}

#[test]
fn listings_include_only_the_metadata_that_the_caller_may_read() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_in(topology(), folder.path(), &[]);
    let port = server.ports.s3;
    put("/docs", "").send_to(port).expect(200);
    for key in ["open", "secret"] {
        let object = put(&format!("/docs/{key}"), "x").with("x-amz-meta-my-name", key);
        object.with("x-amz-tagging", "a=b%20c").send_to(port).expect(200);
    }
    let policy = allowing(
        r#"["s3:List*","s3:GetObject","s3:GetObjectVersion"]"#,
        r#"["arn:aws:s3:::docs","arn:aws:s3:::docs/open"]"#,
    );
    let put_policy = format!("Action=PutUserPolicy&UserName=ann&PolicyName=p&PolicyDocument={policy}");
    do_all(port, &["Action=CreateUser&UserName=ann", &put_policy]);
    let ann = Key::of(port, "ann");
    for listing in ["/docs?list-type=2", "/docs?versions"] {
        assert!(!get(listing).send_to(port).expect(200).text().contains("<User"));
        let request = get(&format!("{listing}&metadata=true"));
        let all = request.send_to(port).expect(200).text();
        assert_eq!(elements(&all, "X-Amz-Meta-My-Name"), ["open", "secret"]);
        assert_eq!(elements(&all, "UserTags"), ["a=b%20c", "a=b%20c"]);
        let limited = ann.send(port, request).expect(200).text();
        assert_eq!(elements(&limited, "X-Amz-Meta-My-Name"), ["open"]);
        assert!(!limited.contains("UserTags"));
    }
}

#[test]
fn a_listing_with_much_metadata_continues_on_further_pages() {
    let (bucket, quotes) = (bucket("much-metadata"), "\"".repeat(14_000));
    let keys = Vec::from_iter((0..50).map(|key| format!("{key:02}")));
    for key in &keys {
        put(&format!("{bucket}/{key}"), "").with("content-disposition", &quotes).expect(200);
    }
    for listing in ["marker", "list-type=2&start-after", "versions&key-marker"] {
        let mut listed = vec!["0".to_owned()];
        for _ in &keys {
            let after = listed.last().expect("a marker");
            let page = get(&format!("{bucket}?metadata=true&{listing}={after}")).expect(200);
            assert!(page.body.len() < 2 << 20, "a page of {} bytes", page.body.len());
            listed.extend(elements(&page.text(), "Key"));
            if page.element("IsTruncated").as_deref() == Some("false") {
                break;
            }
        }
        assert_eq!(listed[1..], keys);
    }
}

#[test]
fn cluster_health_and_server_info_show_a_dead_host() {
    let status =
        |port, path: &str| get(&format!("/minio/health/cluster{path}")).send_anonymously_to(port).status;
    // Maintenance takes a whole host down.
    let maintenance = if topology() == Topology::Hosts { 200 } else { 412 };
    assert_eq!(
        ["", "/read", "?maintenance=true"].map(|path| status(shared(), path)),
        [200, 200, maintenance]
    );

    let hosts = Hosts::new();
    let [one, two, three] = hosts.start_three();
    let port = one.ports.s3;
    wait_for("all replicas", || (status(port, "?maintenance=true") == 200).then_some(()));
    three.signal("KILL");
    wait_for("the failover", || (status(port, "?maintenance=true") == 412).then_some(()));
    let info = wait_for("the server info", || {
        let response = get("/minio/admin/v3/info").send_to(port);
        (response.status == 200).then(|| serde_json::from_slice::<Value>(&response.body).expect("JSON"))
    });
    let states: Vec<_> = info["servers"].as_array().expect("a list").iter().map(|it| &it["state"]).collect();
    assert_eq!(states, ["online", "online", "offline"], "{info}");
    assert_eq!(info["backend"]["offlineDisks"], 1);
    wait_for("a healthy cluster", || (status(port, "") == 200).then_some(()));
    two.signal("KILL");
    wait_for("the loss of the quorum", || (status(port, "") == 503).then_some(()));
}
