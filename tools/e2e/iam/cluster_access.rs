//! Policies that delegate the admin port to users of the operator's account.

use stria_harness::{
    drives::DriveServer,
    hosts::{Hosts, ask},
    iam::{Key, iam, key_in, user},
    server::stria_command,
    *,
};

fn remote(key: Key, method: &'static str, path: &str) -> Request {
    request(method, path).by(key.0, key.1).for_admin()
}

/// Sends the same bytes twice, and returns both statuses.
fn send_twice(port: u16, request: &Request) -> [u16; 2] {
    let bytes = request.bytes();
    [(); 2].map(|()| {
        let mut connection = Connection::open_to(port);
        connection.write_all(&bytes);
        connection.response("POST").status
    })
}

#[test]
fn policies_delegate_status_and_commands_but_not_secrets() {
    let hosts = Hosts::new();
    let [one, _two, _three] = hosts.start_three();
    let send = |request: Request| request.send_to(one.ports.s3);
    let viewer = user(&send, "viewer", r#"["stria:ViewCluster"]"#);
    let admin = user(&send, "admin", r#"["*"]"#);
    let other = user(&send, "other", r#"["s3:*","iam:*"]"#);
    let tenant = key_in(&send(iam("Action=CreateAccount&AccountName=tenant")).expect(200));
    let tenant_admin = user(&|request| tenant.send(one.ports.s3, request), "admin", r#"["*"]"#);
    let forged = Key(admin.0, "not the secret key");

    for (method, path, allowed) in [
        ("GET", "/cluster/status", &[viewer, admin][..]),
        ("GET", "/usage", &[viewer, admin]),
        ("POST", "/scrub/shallow", &[admin]),
        ("POST", "/cluster/maintenance/enable", &[admin]),
        ("POST", "/cluster/token", &[]),
        ("POST", "/cluster/join", &[]),
        ("POST", "/cluster/recover?lost=2", &[]),
        ("GET", "/wait", &[]),
    ] {
        for key in [viewer, admin, other, tenant, tenant_admin, forged] {
            let response = remote(key, method, path).send_to(one.ports.admin);
            let is_allowed = allowed.iter().any(|it| it.1 == key.1);
            let expected = if is_allowed { 200..300 } else { 403..404 };
            assert!(expected.contains(&response.status), "{} {path}: {}", key.0, response.text());
        }
    }
    let resume = remote(admin, "POST", "/cluster/maintenance/disable");
    assert_eq!(send_twice(one.ports.admin, &resume), [202, 409]);

    // A local client is trusted to read, but its commands are authorized like remote ones.
    let command = |key: Key, verb: &str| {
        let mut command = stria_command();
        command.args(["cluster", verb, &format!("--admin-listen=127.0.0.1:{}", one.ports.admin)]);
        command.env("AWS_ACCESS_KEY_ID", key.0).env("AWS_SECRET_ACCESS_KEY", key.1);
        command.current_dir(hosts.folder.path());
        command
    };
    let run = |key: Key, verb: &str| command(key, verb).output().expect("it runs");
    assert!(String::from_utf8_lossy(&run(viewer, "pause").stderr).contains("stria:ManageCluster"));
    assert!(String::from_utf8_lossy(&run(admin, "token").stderr).contains("root credentials"));
    assert_eq!(ask(&one, "GET", "/cluster/maintenance").1["is_enabled"], false);
    assert!(run(admin, "pause").status.success());
    assert_eq!(ask(&one, "GET", "/cluster/maintenance").1["is_enabled"], true);

    let mut assume = iam("Action=AssumeRole").by(admin.0, admin.1);
    assume.signer.service = "sts";
    let session = TemporaryKey::of(&send(assume).expect(200));
    let mut resume = command(Key(session.access_key, session.secret), "resume");
    let resumed = resume.env("AWS_SESSION_TOKEN", session.token).output().expect("it runs");
    assert!(resumed.status.success(), "{}", String::from_utf8_lossy(&resumed.stderr));

    send(iam("Action=DeleteUserPolicy&UserName=viewer&PolicyName=p")).expect(200);
    remote(viewer, "GET", "/cluster/status").send_to(one.ports.admin).expect(403);
}

#[test]
fn drive_supervisor_applies_the_same_policies() {
    let server = DriveServer::start(3, &["--pg-count=8"]);
    let send = |request: Request| server.send(&request);
    let viewer = user(&send, "viewer", r#"["stria:ViewCluster"]"#);
    let admin = user(&send, "admin", r#"["*"]"#);
    let other = user(&send, "other", r#"["s3:*"]"#);
    let port = server.admin().port();
    for path in ["/drives", "/scrub", "/cluster/status"] {
        remote(viewer, "GET", path).send_to(port).expect(200);
        remote(other, "GET", path).send_to(port).expect(403);
    }
    let refused = remote(viewer, "POST", "/scrub/shallow").send_to(port).expect(403);
    assert!(refused.text().contains("The caller needs stria:ManageCluster"), "{}", refused.text());
    // A client cannot make a host skip a command and report success.
    let skipped = remote(admin, "POST", "/cluster/maintenance/disable");
    skipped.unsigned("x-stria-authorize-only", "1").send_to(port).expect(202);
    assert_eq!(send_twice(port, &remote(admin, "POST", "/scrub/shallow")), [202, 409]);
    remote(admin, "POST", "/cluster/maintenance/enable").send_to(port).expect(202);
    remote(admin, "POST", "/drives/remove?node=1").send_to(port).expect(403);

    // Nor can it claim to use TLS.
    let policy = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Deny","Action":"*","Resource":"*",
        "Condition":{"Bool":{"aws:SecureTransport":"false"}}}]}"#;
    let policy: String = policy.split_whitespace().collect();
    send(iam(&format!("Action=PutUserPolicy&UserName=viewer&PolicyName=tls&PolicyDocument={policy}")))
        .expect(200);
    wait_for("every host has the policy", || {
        let request = remote(viewer, "GET", "/drives").unsigned("x-stria-client-tls", "1.3");
        (request.send_to(port).status == 403).then_some(())
    });
}
