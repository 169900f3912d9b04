//! Users, groups, policies and access keys through the API of IAM: effective at once on every core,
//! without a restart.

use std::{
    path::Path,
    thread::{scope, sleep},
    time::Duration,
};

use stria_harness::{
    iam::{Key, allowing, do_all, iam},
    server::Server,
    *,
};

#[test]
fn user_policies_apply_immediately_on_every_core() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    for bucket in ["/docs", "/other"] {
        put(bucket, "").send_to(port).expect(200);
    }
    put("/docs/k", "text").send_to(port).expect(200);
    do_all(port, &["Action=CreateUser&UserName=ann"]);
    let ann = Key::of(port, "ann");
    // Every connection may land on another core.
    let everywhere = |request: &dyn Fn() -> Request, status: u16| {
        for _ in 0..8 {
            ann.send(port, request()).expect(status);
        }
    };
    everywhere(&|| get("/docs/k"), 403);
    everywhere(&|| get("/"), 403);
    let read =
        allowing(r#"["s3:GetObject","s3:ListBucket"]"#, r#"["arn:aws:s3:::docs","arn:aws:s3:::docs/*"]"#);
    do_all(port, &[&format!("Action=PutUserPolicy&UserName=ann&PolicyName=read&PolicyDocument={read}")]);
    everywhere(&|| get("/docs/k"), 200);
    everywhere(&|| get("/docs?list-type=2"), 200);
    for refused in
        [put("/docs/k", "x"), get("/other"), put("/third", ""), delete("/docs/k"), get("/docs?policy")]
    {
        ann.send(port, refused).expect_error(403, "AccessDenied");
    }
    ann.send(port, iam("Action=CreateUser&UserName=eve")).expect_error(403, "AccessDenied");
    do_all(port, &["Action=DeleteUserPolicy&UserName=ann&PolicyName=read"]);
    everywhere(&|| get("/docs/k"), 403);
}

#[test]
fn groups_managed_policies_and_bucket_policies_work_together() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/docs", "").send_to(port).expect(200);
    put("/docs/k", "text").send_to(port).expect(200);
    do_all(
        port,
        &[
            "Action=CreateUser&UserName=ann",
            "Action=CreateGroup&GroupName=writers",
            "Action=AttachGroupPolicy&GroupName=writers&PolicyArn=arn:aws:iam::aws:policy/AmazonS3FullAccess",
            "Action=AddUserToGroup&GroupName=writers&UserName=ann",
        ],
    );
    let ann = Key::of(port, "ann");
    ann.send(port, put("/docs/new", "x")).expect(200);
    // Resources that a user creates belong to the account.
    ann.send(port, put("/alices", "")).expect(200);
    get("/alices").send_to(port).expect(200);
    let who = iam("Action=GetCallerIdentity").send_to(port).expect(200);
    let account = who.element("Account").expect("the first account");
    assert_eq!(account.len(), 12, "{account}");
    let deny = format!(
        r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"Deny","Principal":{{"AWS":"arn:aws:iam::{account}:user/ann"}},"Action":"s3:GetObject","Resource":"arn:aws:s3:::docs/*"}}]}}"#
    );
    put("/docs?policy", deny.as_str()).send_to(port).expect(204);
    ann.send(port, get("/docs/k")).expect_error(403, "AccessDenied");
    get("/docs/k").send_to(port).expect(200);
    put("/docs?policy", deny.replace("user/ann", "user/unknown"))
        .send_to(port)
        .expect_error(400, "MalformedPolicy");
    do_all(port, &["Action=RemoveUserFromGroup&GroupName=writers&UserName=ann"]);
    // Within an account the policy of a bucket alone is enough.
    ann.send(port, get("/docs?list-type=2")).expect_error(403, "AccessDenied");
    put("/docs?policy", deny.replace("Deny", "Allow")).send_to(port).expect(204);
    ann.send(port, get("/docs/k")).expect(200);
}

#[test]
fn accounts_survive_a_restart_and_their_secrets_are_not_stored_in_clear() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut server = Server::start(folder.path());
    let port = server.ports.s3;
    do_all(
        port,
        &[
            "Action=CreateUser&UserName=ann",
            "Action=AttachUserPolicy&UserName=ann&PolicyArn=arn:aws:iam::aws:policy/readwrite",
        ],
    );
    let ann = Key::of(port, "ann");
    ann.send(port, put("/alices", "")).expect(200);
    let account = iam("Action=GetCallerIdentity").send_to(port).expect(200).element("Account");
    server.signal("TERM");
    server.wait();
    let stored = read_all(&folder.path().join("meta"));
    let holds = |text: &str| stored.windows(text.len()).any(|window| window == text.as_bytes());
    assert!(holds(ann.0) && !holds(ann.1), "the access key is stored, its secret is not");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    ann.send(port, get("/alices")).expect(200);
    assert_eq!(iam("Action=GetCallerIdentity").send_to(port).expect(200).element("Account"), account);
    do_all(port, &[&format!("Action=DeleteAccessKey&UserName=ann&AccessKeyId={}", ann.0)]);
    ann.send(port, get("/alices")).expect_error(403, "InvalidAccessKeyId");
}

/// The signer of a form is known only once the form has arrived, which the sender can delay.
#[test]
fn key_revoked_during_a_form_upload_stores_nothing() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    do_all(
        port,
        &[
            "Action=CreateUser&UserName=ann",
            "Action=AttachUserPolicy&UserName=ann&PolicyArn=arn:aws:iam::aws:policy/AdministratorAccess",
        ],
    );
    let ann = Key::of(port, "ann");
    let finish = iam("Action=CreateUser&UserName=eve").by(ann.0, ann.1).begin_at(port);
    do_all(port, &[&format!("Action=DeleteAccessKey&UserName=ann&AccessKeyId={}", ann.0)]);
    finish().expect_error(403, "InvalidClientTokenId");
    iam("Action=GetUser&UserName=eve").send_to(port).expect_error(404, "NoSuchEntity");
}

/// Changes from one client are queued. Those still queued when the signer's key is revoked are not
/// applied.
#[test]
fn queued_changes_are_dropped_when_their_key_is_revoked() {
    /// Number of changes that one client can have in flight on the server's two cores.
    const IN_FLIGHT_MAX: usize = 8;
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    let policy = "arn:aws:iam::aws:policy/AdministratorAccess";
    do_all(
        port,
        &[
            "Action=CreateUser&UserName=ann",
            &format!("Action=AttachUserPolicy&UserName=ann&PolicyArn={policy}"),
        ],
    );
    let ann = Key::of(port, "ann");
    let groups = || elements(&iam("Action=ListGroups").send_to(port).expect(200).text(), "GroupName");
    scope(|threads| {
        for nth in 0..60 {
            threads.spawn(move || {
                let request = iam(&format!("Action=CreateGroup&GroupName=g{nth}")).by(ann.0, ann.1);
                let mut connection = Connection::open_from([127, 0, 0, 3].into(), port);
                connection.write(&request.bytes());
                connection.response("POST")
            });
        }
        wait_for("a group", || (!groups().is_empty()).then_some(()));
        do_all(port, &[&format!("Action=DeleteAccessKey&UserName=ann&AccessKeyId={}", ann.0)]);
        let known = groups().len();
        sleep(Duration::from_secs(1));
        // Changes that a core submitted before it learned of the revocation still complete.
        let more = groups().len() - known;
        assert!(more <= IN_FLIGHT_MAX, "{more} after the key was gone");
    });
}

fn read_all(folder: &Path) -> Vec<u8> {
    let files = std::fs::read_dir(folder).expect("the database is there");
    files.flat_map(|file| std::fs::read(file.expect("readable").path()).expect("readable")).collect()
}

#[test]
fn a_denial_of_a_misspelled_action_is_refused() {
    let port = stria_harness::server::shared();
    iam("Action=CreateUser&UserName=misspelled").send_to(port).expect(200);
    let deny = |action: &str| {
        let policy = format!(r#"{{"Statement":{{"Effect":"Deny","Action":"{action}","Resource":"*"}}}}"#);
        iam(&format!("Action=PutUserPolicy&UserName=misspelled&PolicyName=p&PolicyDocument={policy}"))
            .send_to(port)
    };
    deny("s3:DeleteObject").expect(200);
    deny("s3:DeleteObjects").expect_error(400, "MalformedPolicyDocument");
}
