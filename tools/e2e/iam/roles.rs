//! Roles, temporary credentials and accounts through the APIs of IAM and STS.

use std::{
    sync::{Arc, OnceLock},
    thread,
    time::{Duration, Instant},
};

use stria_harness::{
    iam::{Key, account, allowing, do_all, iam, key_in, trusting},
    oidc::WebRole,
    server::Server,
    *,
};

#[test]
fn role_is_assumed_restricted_and_revoked() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    for bucket in ["/docs", "/other"] {
        put(bucket, "").send_to(port).expect(200);
        put(&format!("{bucket}/k"), "text").send_to(port).expect(200);
    }
    do_all(port, &["Action=CreateUser&UserName=ann", "Action=CreateUser&UserName=ben"]);
    let (ann, ben, account) = (Key::of(port, "ann"), Key::of(port, "ben"), account(port));
    let trust = trusting(
        &format!(r#"{{"AWS":"arn:aws:iam::{account}:user/ann"}}"#),
        "sts:AssumeRole",
        r#"{"StringEquals":{"sts:ExternalId":"42"}}"#,
    );
    let attach =
        "Action=AttachRolePolicy&RoleName=reader&PolicyArn=arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess";
    do_all(
        port,
        &[&format!("Action=CreateRole&RoleName=reader&Path=/team/&AssumeRolePolicyDocument={trust}"), attach],
    );
    let arn = format!("arn:aws:iam::{account}:role/team/reader");
    let assume = format!("Action=AssumeRole&RoleArn={arn}&RoleSessionName=tuesday");
    ann.send(port, iam(&assume)).expect_error(403, "AccessDenied");
    ben.send(port, iam(&format!("{assume}&ExternalId=42"))).expect_error(403, "AccessDenied");
    let made = ann.send(port, iam(&format!("{assume}&ExternalId=42"))).expect(200);
    let role = TemporaryKey::of(&made);
    // Every connection may land on another core, and the second request of a core finds the token
    // opened.
    for _ in 0..16 {
        get("/docs/k").by_session(&role).send_to(port).expect(200);
    }
    put("/docs/k", "x").by_session(&role).send_to(port).expect_error(403, "AccessDenied");
    let who = iam("Action=GetCallerIdentity").by_session(&role).send_to(port).expect(200);
    assert_eq!(who.element("Arn"), Some(format!("arn:aws:sts::{account}:assumed-role/reader/tuesday")));
    get("/docs/k").by(role.access_key, role.secret).send_to(port).expect_error(403, "InvalidAccessKeyId");
    let stolen = TemporaryKey { access_key: ann.0, secret: ann.1, ..role };
    get("/docs/k").by_session(&stolen).send_to(port).expect_error(400, "InvalidToken");

    let only = allowing(r#"["s3:GetObject","s3:PutObject"]"#, r#"["arn:aws:s3:::docs/*"]"#);
    let made = ann.send(port, iam(&format!("{assume}&ExternalId=42&Policy={only}"))).expect(200);
    let narrow = TemporaryKey::of(&made);
    get("/docs/k").by_session(&narrow).send_to(port).expect(200);
    get("/other/k").by_session(&narrow).send_to(port).expect_error(403, "AccessDenied");
    put("/docs/k", "x").by_session(&narrow).send_to(port).expect_error(403, "AccessDenied");

    do_all(
        port,
        &["Action=DetachRolePolicy&RoleName=reader&PolicyArn=arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess"],
    );
    for _ in 0..8 {
        get("/docs/k").by_session(&role).send_to(port).expect_error(403, "AccessDenied");
    }
    do_all(port, &["Action=DeleteRole&RoleName=reader"]);
    get("/docs/k").by_session(&role).send_to(port).expect_error(403, "InvalidAccessKeyId");
}

/// The thief of a key kept its access by assuming a role again and again.
#[test]
fn role_sessions_end_with_the_key_that_began_them() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    let account = account(port);
    let trust = trusting(
        &format!(r#"{{"AWS":"{account}"}}"#),
        "sts:AssumeRole",
        r#"{"StringEquals":{"sts:RoleSessionName":"ab"}}"#,
    );
    let policy = "PolicyArn=arn:aws:iam::aws:policy/AdministratorAccess";
    do_all(
        port,
        &[
            "Action=CreateUser&UserName=ann",
            &format!("Action=AttachUserPolicy&UserName=ann&{policy}"),
            &format!("Action=CreateRole&RoleName=all&AssumeRolePolicyDocument={trust}"),
            &format!("Action=AttachRolePolicy&RoleName=all&{policy}"),
        ],
    );
    let ann = Key::of(port, "ann");
    let assume =
        || iam(&format!("Action=AssumeRole&RoleArn=arn:aws:iam::{account}:role/all&RoleSessionName=ab"));
    let first = TemporaryKey::of(&ann.send(port, assume()).expect(200));
    let chained = TemporaryKey::of(&assume().by_session(&first).send_to(port).expect(200));
    let delete_key = format!("DeleteAccessKey&AccessKeyId={}", ann.0);
    for (action, status) in [("DisableUser", 403), ("EnableUser", 200), (delete_key.as_str(), 403)] {
        do_all(port, &[&format!("Action={action}&UserName=ann")]);
        for session in [&first, &chained] {
            get("/").by_session(session).send_to(port).expect(status);
        }
    }
}

#[test]
fn session_has_the_permissions_of_its_user() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/docs", "").send_to(port).expect(200);
    let made = iam("Action=GetSessionToken&DurationSeconds=129600").send_to(port).expect(200);
    let end_s = stria_http::date::parse_iso(made.element("Expiration").expect("an end").as_bytes());
    assert!(end_s.is_some_and(|end_s| end_s <= now() + 3_600), "root's sessions last an hour at most");
    let root = TemporaryKey::of(&made);
    put("/docs/k", "text").by_session(&root).send_to(port).expect(200);
    get("/docs/k").by_session(&root).presigned().send_anonymously_to(port).expect(200);
    do_all(port, &["Action=CreateUser&UserName=ann"]);
    let ann = Key::of(port, "ann");
    let session = TemporaryKey::of(&ann.send(port, iam("Action=GetSessionToken")).expect(200));
    get("/docs/k").by_session(&session).send_to(port).expect_error(403, "AccessDenied");
    let read = allowing(r#""s3:GetObject""#, r#""*""#);
    do_all(port, &[&format!("Action=PutUserPolicy&UserName=ann&PolicyName=read&PolicyDocument={read}")]);
    get("/docs/k").by_session(&session).send_to(port).expect(200);
    iam("Action=GetSessionToken").by_session(&session).send_to(port).expect_error(403, "AccessDenied");
    // A key that ends or goes takes its sessions along.
    let made = iam("Action=CreateAccessKey&UserName=ann&DurationSeconds=600").send_to(port).expect(200);
    let (short, end) = (key_in(&made), made.element("ExpirationDate"));
    let made = short.send(port, iam("Action=GetSessionToken&DurationSeconds=900")).expect(200);
    assert_eq!(made.element("Expiration"), end);
    let its_session = TemporaryKey::of(&made);
    get("/docs/k").by_session(&its_session).send_to(port).expect(200);
    do_all(port, &[&format!("Action=DeleteAccessKey&UserName=ann&AccessKeyId={}", short.0)]);
    get("/docs/k").by_session(&its_session).send_to(port).expect_error(403, "InvalidAccessKeyId");
    // Clients that know MinIO ask for a role without naming one.
    let own = TemporaryKey::of(&ann.send(port, iam("Action=AssumeRole&DurationSeconds=900")).expect(200));
    get("/docs/k").by_session(&own).send_to(port).expect(200);

    // On a busy machine, a key may expire before it has begun a session.
    let brief = wait_for("a brief session", || {
        let made = iam("Action=CreateAccessKey&UserName=ann&DurationSeconds=3").send_to(port).expect(200);
        let made = key_in(&made).send(port, iam("Action=GetSessionToken"));
        (made.status == 200).then(|| TemporaryKey::of(&made))
    });
    let read = || get("/docs/k").by_session(&brief).send_to(port);
    wait_for("its expiry", || Some(read()).filter(|it| it.status != 200)).expect_error(400, "ExpiredToken");
}

#[test]
fn cross_account_access_needs_both_accounts_to_allow_it() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/first", "").send_to(port).expect(200);
    put("/first/k", "text").send_to(port).expect(200);
    let made = iam("Action=CreateAccount&AccountName=second").send_to(port).expect(200);
    let (second, root) = (made.element("Id").expect("an id"), key_in(&made));
    root.send(port, get("/first/k")).expect_error(403, "AccessDenied");
    root.send(port, put("/second", "")).expect(200);
    assert!(!root.send(port, get("/")).expect(200).text().contains("<Name>first</Name>"));
    assert!(
        get("/").send_to(port).expect(200).text().contains("<Name>second</Name>"),
        "the operator sees all"
    );
    root.send(port, iam("Action=CreateUser&UserName=eve")).expect(200);
    root.send(port, iam("Action=ListAccounts")).expect_error(403, "AccessDenied");
    let made = root.send(port, iam("Action=CreateAccessKey&UserName=eve")).expect(200);
    let eve = key_in(&made);
    let policy = format!(
        r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"Allow","Principal":{{"AWS":"arn:aws:iam::{second}:root"}},"Action":"s3:GetObject","Resource":"arn:aws:s3:::first/*"}}]}}"#
    );
    put("/first?policy", policy.as_str()).send_to(port).expect(204);
    root.send(port, get("/first/k")).expect(200);
    eve.send(port, get("/first/k")).expect_error(403, "AccessDenied");
    let read = allowing(r#""s3:GetObject""#, r#""*""#);
    let permit = format!("Action=PutUserPolicy&UserName=eve&PolicyName=p&PolicyDocument={read}");
    root.send(port, iam(&permit)).expect(200);
    eve.send(port, get("/first/k")).expect(200);

    // The operator's own credentials may be narrowed, too.
    let narrow = iam(&format!("Action=AssumeRole&Policy={read}")).send_to(port).expect(200);
    let narrow = TemporaryKey::of(&narrow);
    get("/first/k").by_session(&narrow).send_to(port).expect(200);
    for form in ["Action=CreateAccount&AccountName=third", "Action=ListAccounts"] {
        iam(form).by_session(&narrow).send_to(port).expect_error(403, "AccessDenied");
    }

    let remove = format!("Action=DeleteAccount&AccountId={second}");
    iam(&remove).send_to(port).expect_error(409, "DeleteConflict");
    let about_second = |form: &str| iam(&format!("{form}&AccountId={second}")).send_to(port).expect(200);
    about_second(&format!("Action=DeleteAccessKey&UserName=eve&AccessKeyId={}", eve.0));
    about_second("Action=DeleteUserPolicy&UserName=eve&PolicyName=p");
    about_second("Action=DeleteUser&UserName=eve");
    iam(&remove).send_to(port).expect_error(409, "DeleteConflict");
    root.send(port, delete("/second")).expect(204);
    iam(&remove).send_to(port).expect(200);
    root.send(port, get("/")).expect_error(403, "InvalidAccessKeyId");
}

#[test]
fn web_identity_token_assumes_a_trusting_role() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/docs", "").send_to(port).expect(200);
    put("/docs/k", "text").send_to(port).expect(200);
    let role = WebRole::new(port, || {});
    iam(&role.create()).send_to(port).expect_error(400, "MalformedPolicyDocument");
    role.make();
    do_all(port, &["Action=AttachRolePolicy&RoleName=web&PolicyArn=arn:aws:iam::aws:policy/readonly"]);
    let good = role.token("ann", "app", 600);
    let made = role.ask(&good).expect(200);
    assert_eq!(made.element("SubjectFromWebIdentityToken").as_deref(), Some("ann"));
    let session = TemporaryKey::of(&made);
    get("/docs/k").by_session(&session).send_to(port).expect(200);
    put("/docs/k", "x").by_session(&session).send_to(port).expect_error(403, "AccessDenied");
    role.ask(&role.token("eve", "app", 600)).expect_error(403, "AccessDenied");
    role.ask(&role.token("ann", "other", 600)).expect_error(400, "InvalidIdentityToken");
    role.ask(&role.token("ann", "app", -600)).expect_error(400, "ExpiredTokenException");
    let (signed, signature) = good.rsplit_once('.').expect("a token has three parts");
    let other = if signature.starts_with('A') { 'B' } else { 'A' };
    role.ask(&format!("{signed}.{other}{}", &signature[1..])).expect_error(400, "InvalidIdentityToken");
    role.ask("nonsense").expect_error(400, "InvalidIdentityToken");
}

/// Regression: the role was granted by the trust policy as it was before the identity provider
/// responded.
#[test]
fn trust_policy_is_evaluated_after_the_provider_responds() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    let untrusting =
        trusting(r#"{"AWS":"*"}"#, "sts:AssumeRole", r#"{"StringEquals":{"sts:ExternalId":"42"}}"#);
    let distrust = format!("Action=UpdateAssumeRolePolicy&RoleName=web&PolicyDocument={untrusting}");
    let role = WebRole::new(port, move || do_all(port, &[&distrust]));
    role.make();
    role.ask(&role.token("ann", "app", 600)).expect_error(403, "AccessDenied");
}

/// Rejected clients retry at once. Behind a proxy, rejections without a delay would starve all
/// other clients.
#[test]
fn client_with_a_full_queue_is_rejected_after_a_delay() {
    /// The shortest time that such a refusal takes.
    const REFUSAL_MIN: Duration = Duration::from_millis(500);
    /// More requests than one client may have in flight and queued on a core.
    const REQUESTS: usize = 80;
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start_on_cores(folder.path(), "1");
    // The provider stalls until the server has responded to one request, so the queue fills up.
    let first_response = Arc::new(OnceLock::new());
    let awaited = first_response.clone();
    let role = WebRole::new(server.ports.s3, move || *awaited.wait());
    role.make();
    let token = role.token("ann", "app", 600);
    let ask = || {
        let begun = Instant::now();
        let status = role.ask(&token).status;
        let _ = first_response.set(());
        (status, begun.elapsed())
    };
    let responses: Vec<(u16, Duration)> = thread::scope(|threads| {
        let asking: Vec<_> = (0..REQUESTS).map(|_| threads.spawn(ask)).collect();
        asking.into_iter().map(|asked| asked.join().expect("an answer")).collect()
    });
    let refused: Vec<Duration> =
        responses.iter().filter(|(status, _)| *status == 503).map(|(_, waited)| *waited).collect();
    assert!(!refused.is_empty(), "{responses:?}");
    assert!(refused.iter().all(|waited| *waited >= REFUSAL_MIN), "{refused:?}");
}
