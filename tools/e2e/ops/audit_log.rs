//! The audit log records denied requests and changes to buckets, settings and permissions, in a
//! file or at a collector.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    path::Path,
};

use serde_json::Value;
use stria_engine::{bucket_replication::Stamps, lock::Lock, object::VersionId};
use stria_harness::{
    hosts::{Hosts, cluster},
    iam::iam,
    minio_admin,
    server::Server,
    store::Store,
    *,
};
use stria_s3::checksum::{Algorithm, Hasher};

use crate::{
    ops::request_log::{lines, read},
    services::replica_access::{HELD, admit_own_account, present, replica, version},
};

fn names(lines: &[Value]) -> Vec<(String, u64)> {
    let name = |line: &Value| line["operation"].as_str().unwrap_or("none").to_owned();
    lines.iter().map(|line| (name(line), line["status"].as_u64().expect("a status"))).collect()
}

#[test]
fn audit_log_records_only_denials_and_changes() {
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("audit");
    let server =
        Server::start_with(&folder.path().join("data"), &["--audit-log", log.to_str().expect("UTF-8")]);
    let port = server.ports.s3;
    // One connection, so that the lines come in the order of the requests.
    let mut connection = Connection::open_to(port);
    let mut ask = |request: &Request, status: u16| {
        connection.write(&request.bytes());
        connection.response(request.method).expect(status);
    };
    ask(&put("/audited", ""), 200);
    ask(&put("/audited/object", "text"), 200);
    ask(&get("/audited/object"), 200);
    ask(&get("/audited/none"), 404);
    let tags = "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>";
    ask(&put("/audited?tagging", tags), 204);
    ask(&get("/audited?tagging"), 200);
    ask(&delete("/audited/object"), 204);
    ask(&get("/audited/object").by("AKUNKNOWN", "wrong"), 403);
    ask(&delete("/audited"), 204);
    let all = read(&lines(&log, 4));
    let wanted =
        [("CreateBucket", 200), ("PutBucketTagging", 204), ("GetObject", 403), ("DeleteBucket", 204)];
    assert_eq!(names(&all), wanted.map(|(name, status)| (name.to_owned(), status)));
    assert_eq!(all[2]["access_key"], "AKUNKNOWN");
}

#[test]
fn audit_log_records_denials_with_other_statuses_than_403() {
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("audit");
    let flags = ["--audit-log", log.to_str().expect("UTF-8"), "--create-bucket=kept"];
    let server = Server::start_with(&folder.path().join("data"), &flags);
    let port = server.ports.s3;
    let deny = r#"{"Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:DeleteObject",
        "Resource": "arn:aws:s3:::kept/denied"}}"#;
    put("/kept?policy", deny).send_to(port).expect(204);
    for key in ["allowed", "denied"] {
        let list = format!("<Delete><Object><Key>{key}</Key></Object></Delete>");
        let md5 = Hasher::of(Algorithm::Md5, list.as_bytes()).to_base64();
        post("/kept?delete", list).with("content-md5", &md5).send_to(port).expect(200);
    }
    get("/-/ledger/kept/k").send_anonymously_to(port).expect(401);
    get("/kept/k").with("x-amz-security-token", "guess").send_to(port).expect_error(400, "InvalidToken");
    let mut found = names(&read(&lines(&log, 4)));
    found.sort();
    let wanted = [("DeleteObjects", 200), ("GetObject", 400), ("GetObject", 401), ("PutBucketPolicy", 204)];
    assert_eq!(found, wanted.map(|(name, status)| (name.to_owned(), status)));
}

#[test]
fn audit_log_records_privileges_and_the_admin_port_in_bounded_lines() {
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("audit");
    let server =
        Server::start_with(&folder.path().join("data"), &["--audit-log", log.to_str().expect("UTF-8")]);
    let send = |request: Request| request.send_to(server.ports.s3);
    send(put("/locked", "").with("x-amz-bucket-object-lock-enabled", "true")).expect(200);
    send(delete("/locked/k?versionId=null").with("x-amz-bypass-governance-retention", "true")).expect(204);
    send(get("/-/v1/backup/metadata")).expect(200);
    send(get("/locked/k").by("AKUNKNOWN", "wrong").unsigned("user-agent", &"x".repeat(9000))).expect(403);
    stria_api::client::call(server.setup().admin, "POST", "/scrub/shallow").expect("a scrub");
    stria_api::client::call(server.setup().admin, "GET", "/scrub").expect("its status");
    let mut remote = Connection::open_to(server.ports.admin);
    remote.write(b"GET /scrub HTTP/1.1\r\nhost: x\r\nvia: 1.1 proxy\r\n\r\n");
    remote.response("GET").expect(403);

    let written = lines(&log, 6);
    assert!(written.iter().all(|line| line.len() < 1000));
    let mut found = names(&read(&written));
    found.sort();
    let wanted = [
        ("AdminPort", 202),
        ("AdminPort", 403),
        ("CreateBucket", 200),
        ("DeleteObject", 204),
        ("GetObject", 403),
        ("QueryApi", 200),
    ];
    assert_eq!(found, wanted.map(|(name, status)| (name.to_owned(), status)));
}

/// Starts a store with an audit log, and returns a function that waits for a line with some text.
fn audited_store() -> (Store, impl Fn(&str) -> String) {
    let folder = tempfile::tempdir().expect("a directory");
    let store = Store::start(&[&format!("--audit-log={}", folder.path().join("audit").display())]);
    (store, move |text: &str| line_with(&folder.path().join("audit"), text))
}

fn line_with(log: &Path, text: &str) -> String {
    let find = |log: String| log.lines().find(|line| line.contains(text)).map(str::to_owned);
    wait_for(text, || find(std::fs::read_to_string(log).ok()?))
}

#[test]
fn a_backup_logs_its_start_and_its_reads_of_bodies_but_not_its_scans() {
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("audit");
    let store = Store::start(&["--pg-count=8", &format!("--audit-log={}", log.display())]);
    store.ok(put("/docs", ""));
    store.ok(put("/docs/k", "text"));
    store.run(&format!("backup add {}", folder.path().join("repository").display()));
    for route in ["\"GET /-/v1/backup\"", "/backup/objects/", "/backup/metadata", "/backup/seal"] {
        line_with(&log, route);
    }
    let written = std::fs::read_to_string(&log).expect("the log");
    assert!(!written.contains("/backup/rows/"), "{written}");
}

#[test]
fn a_client_cannot_choose_the_length_of_its_line() {
    let (store, line_with) = audited_store();
    store
        .send(get("/docs/k").by("AKUNKNOWN", "wrong").unsigned("user-agent", &"x".repeat(15_000)))
        .expect(403);
    assert!(line_with("AKUNKNOWN").len() < 1000);
}

#[test]
fn a_caller_cannot_choose_what_its_line_says() {
    let (store, line_with) = audited_store();
    let field =
        |text: &str, name: &str| serde_json::from_str::<Value>(&line_with(text)).unwrap()[name].to_string();
    for form in [
        "CreateGroup&GroupName=staff",
        "CreateUser&UserName=ann",
        "AddUserToGroup&GroupName=staff&UserName=ann",
    ] {
        store.ok(iam(&format!("Action={form}")));
    }
    assert!(field("AddUserToGroup", "about").contains("GroupName=staff UserName=ann"));
    let (padding, policy) = ("x".repeat(500), "PolicyArn=arn:aws:iam::aws:policy/AdministratorAccess");
    store.ok(iam(&format!(
        "Resource={padding}&UserName=decoy&Action=AttachGroupPolicy&GroupName=staff&{policy}"
    )));
    let line = line_with("AttachGroupPolicy");
    assert!(line.contains(&format!("GroupName=staff {policy}")) && !line.contains("decoy"), "{line}");

    let members = format!(r#"{{{}"group": "others", "members": ["ann"]}}"#, " ".repeat(600));
    store.ok(minio_admin::call("PUT", "update-group-members?accessKey=decoy&group=decoy", &members));
    let line = line_with("update-group-members");
    assert!(line.contains("GroupName=others UserName=ann") && !line.contains("decoy"), "{line}");

    iam("Action=AssumeRoleWithLDAPIdentity&UserName=decoy&LDAPUsername=ann&LDAPPassword=secret")
        .send_anonymously_to(store.ports.s3);
    assert_eq!(field("AssumeRoleWithLDAPIdentity", "user"), r#""ann""#);
    post("/cluster/leave?other=1&node=3", "").for_admin().send_to(store.ports.admin);
    assert_eq!(field("/cluster/leave", "about"), r#""node=3""#);
    post("/cluster/nodes/4/decommission?node=3", "").for_admin().send_to(store.ports.admin);
    assert_eq!(field("/decommission", "about"), "null");

    let made = store.ok(iam("Action=AssumeRole&RoleArn=arn:xxx:iam::1:role/decoy&RoleSessionName=decoy"));
    let line = line_with(&format!("CreateSession AccessKeyId={}", TemporaryKey::of(&made).access_key));
    assert!(!line.contains("decoy"), "{line}");
}

#[test]
fn a_new_session_is_logged_with_its_tags() {
    let (store, line_with) = audited_store();
    let trust = iam::trusting(r#"{"AWS":"*"}"#, "sts:*", "{}");
    store.ok(iam(&format!("Action=CreateRole&RoleName=tagged&AssumeRolePolicyDocument={trust}")));
    let role = format!("RoleArn=arn:aws:iam::{}:role/tagged&RoleSessionName=app", store.account());
    let tags = "Tags.member.1.Key=team&Tags.member.1.Value=red&TransitiveTagKeys.member.1=team";
    store.ok(iam(&format!("Action=AssumeRole&{role}&{tags}")));
    let line = line_with("CreateSession");
    assert!(line.contains(" Tag=team,red TransitiveTagKey=team "), "{line}");
}

#[test]
fn changes_of_acls_and_locks_are_logged_with_their_targets_and_values() {
    let (store, line_with) = audited_store();
    let create = put("/docs", "").with("x-amz-bucket-object-lock-enabled", "true");
    store.ok(create.with("x-amz-object-ownership", "ObjectWriter"));
    store.ok(delete("/docs?publicAccessBlock"));
    store.ok(put("/docs/k", "text"));
    let version = store.ok(get("/docs?versions")).element("VersionId").expect("it is listed");
    store.ok(put("/docs?acl", "").with("x-amz-acl", "public-read-write"));
    assert!(line_with("PutBucketAcl").contains("Grant=WRITE:AllUsers"));
    store.ok(put("/docs/k?acl", "").with("x-amz-acl", "public-read"));
    assert!(line_with(&format!("SetAcl VersionId={version}")).contains("Grant=READ:AllUsers"));
    store.ok(put("/docs/k?legal-hold", "<LegalHold><Status>OFF</Status></LegalHold>"));
    line_with(&format!("SetLegalHold VersionId={version} Status=OFF"));
    let list = format!("<Delete><Object><Key>k</Key><VersionId>{version}</VersionId></Object></Delete>");
    let md5 = Hasher::of(Algorithm::Md5, list.as_bytes()).to_base64();
    let deletion = post("/docs?delete", list).with("content-md5", &md5);
    store.ok(deletion.with("x-amz-bypass-governance-retention", "true"));
    line_with(&format!("BypassRetention Key=k VersionId={version}"));
}

#[test]
fn the_url_of_a_topic_is_not_logged() {
    let (store, line_with) = audited_store();
    let attribute = "Attributes.entry.1.key=push-endpoint&Attributes.entry.1.value=http://127.0.0.1:1/hidden";
    let mut create = iam(&format!("Action=CreateTopic&Name=events&{attribute}"));
    create.signer.service = "sns";
    store.ok(create);
    let line = line_with("CreateTopic");
    assert!(line.contains("Name=events") && !line.contains("hidden"), "{line}");
    let arn = format!("arn:aws:sns:{}:{}:events", "x".repeat(500), store.account());
    let mut delete = iam(&format!("Action=DeleteTopic&TopicArn={arn}"));
    delete.signer.service = "sns";
    store.ok(delete);
    line_with("RemoveRemote Name=events");
}

#[test]
fn a_change_of_the_lock_of_a_replica_is_logged() {
    let (store, line_with) = audited_store();
    store.ok(put("/docs", "").with("x-amz-bucket-object-lock-enabled", "true"));
    admit_own_account(&store);
    store.ok(replica(&version(VersionId(1), HELD), Stamps::default(), true));
    let stamps = Stamps { hold: present(), ..Stamps::default() };
    store.ok(replica(&version(VersionId(1), Lock::default()), stamps, false));
    assert!(line_with("PUT /-/v1/replica/docs/k").contains(r#""status":200"#));
}

#[test]
fn cluster_commands_and_join_tokens_are_logged() {
    let hosts = Hosts::new();
    let log = |id: usize| hosts.folder.path().join(format!("audit-{id}"));
    let [one, _two, _three] = hosts.start_three_with(|id| {
        hosts.start_through(&["env", &format!("STRIA_AUDIT_LOG={}", log(id).display())], id)
    });
    for (command, path) in [("pause", "/cluster/maintenance/enable"), ("token", "/cluster/token")] {
        cluster(&one, &[command]);
        line_with(&log(1), path);
    }
}

/// Accepts one POST and responds with this status. Returns the request body.
fn take(listener: &TcpListener, status: u16) -> String {
    listener.set_nonblocking(true).expect("a socket");
    let (stream, _) = wait_for("lines for the collector", || listener.accept().ok());
    stream.set_nonblocking(false).expect("a socket");
    let mut reader = BufReader::new(stream);
    let (mut head, mut length) = (String::new(), 0);
    while !head.ends_with("\r\n\r\n") {
        let at = head.len();
        assert!(reader.read_line(&mut head).expect("a head") > 0, "{head}");
        if let Some(value) = head[at..].to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().expect("a length");
        }
    }
    assert!(head.starts_with("POST /in?a=b HTTP/1.1\r\n"), "{head}");
    let mut body = vec![0; length];
    reader.read_exact(&mut body).expect("a body");
    let response = format!("HTTP/1.1 {status} x\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
    reader.get_mut().write_all(response.as_bytes()).expect("answered");
    String::from_utf8(body).expect("UTF-8")
}

#[test]
fn delivery_to_a_collector_is_retried() {
    let folder = tempfile::tempdir().expect("a directory");
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let url = format!("http://{}/in?a=b", listener.local_addr().expect("an address"));
    let server = Server::start_with(folder.path(), &["--audit-log", &url]);
    put("/sent", "").send_to(server.ports.s3).expect(200);
    let first = take(&listener, 503);
    assert_eq!(take(&listener, 200), first, "the same lines once more");
    assert_eq!(names(&read(&[first.trim_end().to_owned()])), [("CreateBucket".to_owned(), 200)]);
    delete("/sent").send_to(server.ports.s3).expect(204);
    assert!(take(&listener, 204).contains("DeleteBucket"));
    server.stop();
}
