//! OpenID Connect logins: claims in policies, request forms, and the limits on fetching keys.

use std::{net::TcpListener, thread, time::Duration};

use serde_json::{Value, json};
use stria_harness::{
    iam::{Key, allowing, do_all, escaped, iam, key_in, trusting},
    minio_admin::sealed,
    oidc::{Login, sign_in, start_provider},
    server::Server,
    store::Store,
    *,
};

#[test]
fn claims_are_condition_keys_and_variables_of_the_session() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/home", "").send_to(port).expect(200);
    let login = Login::new(port, start_provider("realm"), "web");
    let name = login.url.trim_start_matches("http://");
    let provider_arn = login.role_arn.replace("role/web", &format!("oidc-provider/{name}"));
    let statement = |effect: &str, key: &str, condition: Value| json!({ "Effect": effect, "Action": "s3:PutObject", "Resource": format!("arn:aws:s3:::home/{key}"), "Condition": condition });
    let policy = json!({ "Version": "2012-10-17", "Statement": [
        statement("Allow", &format!("aws/${{{name}:sub}}/*"), json!({})),
        statement("Allow", "minio/${jwt:preferred_username}/*", json!({})),
        statement("Allow", "any/*", json!({ "StringEquals": { "aws:FederatedProvider": provider_arn } })),
        statement("Deny", "any/sub", json!({ "StringEquals": { format!("{name}:sub"): "ann" } })),
        statement("Deny", "any/group", json!({ "ForAnyValue:StringEquals": { "jwt:groups": "guests" } })),
        statement("Deny", "any/other", json!({ "StringEquals": { "other.example:sub": "ann" } })),
    ]});
    let policy = escaped(&policy.to_string());
    do_all(port, &[&format!("Action=PutRolePolicy&RoleName=web&PolicyName=p&PolicyDocument={policy}")]);
    let claims = json!({ "preferred_username": "Ann", "groups": ["staff", "guests"], "SUB": "bob" });
    let session = TemporaryKey::of(&login.send(&claims).expect(200));
    for key in ["aws/ann/k", "minio/Ann/k", "any/other"] {
        put(&format!("/home/{key}"), "x").by_session(&session).send_to(port).expect(200);
    }
    for key in ["aws/bob/k", "minio/bob/k", "any/sub", "any/group"] {
        put(&format!("/home/{key}"), "x").by_session(&session).send_to(port).expect(403);
    }
    // Claims are never dropped to make a token fit, because a Deny may depend on them.
    let groups = |count| json!({ "groups": vec!["g".repeat(36); count] });
    let large = TemporaryKey::of(&login.send(&groups(200)).expect(200));
    put("/home/any/k", "x").by_session(&large).send_to(port).expect(200);
    login.send(&groups(300)).expect_error(400, "PackedPolicyTooLarge");
}

#[test]
fn a_trust_policy_can_require_a_nested_claim() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let login = Login::new(server.ports.s3, start_provider("realm"), "web");
    let name = login.url.trim_start_matches("http://");
    let principal =
        json!({ "Federated": login.role_arn.replace("role/web", &format!("oidc-provider/{name}")) });
    let condition = json!({ "ForAnyValue:StringEquals": { format!("{name}:realm_access.roles"): "staff" } });
    let trust = trusting(&principal.to_string(), "sts:AssumeRoleWithWebIdentity", &condition.to_string());
    do_all(login.port, &[&format!("Action=UpdateAssumeRolePolicy&RoleName=web&PolicyDocument={trust}")]);
    login.send(&json!({ "realm_access": { "roles": ["other", "staff"] } })).expect(200);
    login.send(&json!({ "realm_access": { "roles": ["other"] }, "roles": ["staff"] })).expect(403);
}

#[test]
fn logins_of_other_clients_are_accepted_and_reveal_no_roles() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    let login = Login::new(port, start_provider("realm"), "web");
    for method in ["POST", "GET"] {
        request(method, &format!("/?{}", login.form(&json!({})))).send_anonymously_to(port).expect(200);
        let mut signed = request(method, "/?Action=GetCallerIdentity");
        signed.signer.service = "sts";
        assert!(signed.send_to(port).expect(200).element("Arn").is_some());
    }
    let keycloak = login.send(&json!({ "aud": "account", "azp": "app" })).expect(200);
    assert_eq!(keycloak.element("Audience").as_deref(), Some("app"));
    login.send(&json!({ "aud": "account", "azp": "other" })).expect_error(400, "InvalidIdentityToken");

    for claims in [json!({ "iss": "https://unknown.example" }), json!({ "aud": "other" })] {
        let form = login.form(&claims);
        let [existing, missing] = [form.clone(), form.replace("role/web", "role/none")].map(|form| {
            let response = iam(&form).send_anonymously_to(port);
            (response.status, response.element("Message"))
        });
        assert_eq!(existing, missing);
    }
}

#[test]
fn keys_of_a_misbehaving_provider_are_refused() {
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("log");
    let server = Server::start_logged(&folder.path().join("data"), &log);
    for realm in ["redirect", "many-keys", "forger"] {
        let login = Login::new(server.ports.s3, start_provider(realm), realm);
        login.send(&json!({})).expect_error(400, "IDPCommunicationError");
    }
    let log = std::fs::read_to_string(log).expect("a log");
    assert!(log.contains("ERROR forged") && !log.contains("\nERROR forged"), "{log}");
}

#[test]
fn providers_of_tenants_reach_private_networks_only_when_allowed() {
    for flags in [&[][..], &["--oidc-networks=127.0.0.0/8,::1"]] {
        let folder = tempfile::tempdir().expect("a directory");
        let server = Server::start_with(folder.path(), flags);
        let port = server.ports.s3;
        let created = iam("Action=CreateAccount&AccountName=tenant").send_to(port).expect(200);
        let part = |name| &*created.element(name).expect("the response has it").leak();
        let tenant = Key(part("AccessKeyId"), part("SecretAccessKey"));
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let url = format!("https://localhost:{}", listener.local_addr().expect("bound").port());
        tenant.send(port, iam(&format!("Action=CreateOpenIDConnectProvider&Url={url}"))).expect(200);
        let login = Login { port, url, role_arn: format!("arn:aws:iam::{}:role/any", part("Id")) };
        let was_reached = thread::scope(|scope| {
            let response = scope.spawn(|| login.send(&json!({})).expect_error(400, "IDPCommunicationError"));
            let mut was_reached = false;
            while !response.is_finished() {
                was_reached |= listener.accept().is_ok();
                thread::sleep(Duration::from_millis(10));
            }
            was_reached || listener.accept().is_ok()
        });
        assert_eq!(was_reached, !flags.is_empty());
    }
}

#[test]
fn a_provider_has_at_most_100_client_ids() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    let clients: String = (1..=100).map(|n| format!("&ClientIDList.member.{n}=client-{n}")).collect();
    let created = iam(&format!("Action=CreateOpenIDConnectProvider&Url=https://id.example{clients}"));
    let arn = created.send_to(port).expect(200).element("OpenIDConnectProviderArn").expect("an ARN");
    let add = |id| {
        iam(&format!(
            "Action=AddClientIDToOpenIDConnectProvider&OpenIDConnectProviderArn={arn}&ClientID={id}"
        ))
    };
    add("client-7").send_to(port).expect(200);
    add("client-101").send_to(port).expect_error(409, "LimitExceeded");
}

#[test]
fn a_token_without_a_role_yields_a_user_whose_keys_follow_its_claims() {
    let (folder, url) = (tempfile::tempdir().expect("a directory"), start_provider("realm"));
    let flags = ["--oidc-issuer", &url, "--oidc-client=app", "--oidc-policy-claim=realm_access.roles"];
    let flags = [&flags[..], &["--create-bucket=docs", "--login-lifetime=1h"]].concat();
    let server = Server::start_in(stria_harness::server::topology(), folder.path(), &flags);
    let port = server.ports.s3;
    let login = Login { port, url, role_arn: String::new() };
    let sign_in = |subject: &str, role: &str| {
        login.send(&json!({ "sub": subject, "preferred_username": "ann", "realm_access": { "roles": ["other", role] } }))
    };
    let users = || elements(&iam("Action=ListUsers").send_to(port).text(), "UserName");
    sign_in("1", "unknown").expect(403);
    login.send(&json!({ "aud": "another", "realm_access": { "roles": "readwrite" } })).expect(400);
    assert!(users().is_empty());

    let session = TemporaryKey::of(&sign_in("1", "readwrite").expect(200));
    put("/docs/key", "").by_session(&session).send_to(port).expect(200);
    let created = iam("Action=CreateAccessKey").by_session(&session).send_to(port).expect(200);
    let [id, secret] = ["AccessKeyId", "SecretAccessKey"].map(|it| &*created.element(it).expect(it).leak());
    let write = || put("/docs/key", "").by(id, secret).send_to(port).status;
    assert_eq!(write(), 200);

    let namesake = TemporaryKey::of(&sign_in("2", "readonly").expect(200));
    assert!(users().len() == 2 && users().contains(&"ann@sso".to_owned()));
    iam("Action=CreateAccessKey&UserName=ann%40sso").by_session(&namesake).send_to(port).expect(403);
    assert_eq!(write(), 200);
    sign_in("1", "readonly").expect(200);
    assert_eq!(write(), 403);
    get("/docs/key").by(id, secret).send_to(port).expect(200);

    iam("Action=DisableUser&UserName=ann%40sso").send_to(port).expect(200);
    sign_in("1", "readonly").expect(403);
    assert_ne!(get("/docs/key").by_session(&session).send_to(port).status, 200);
    get("/docs/key").by(id, secret).send_to(port).expect(403);
}

#[test]
fn managing_ones_own_keys_undoes_nothing_that_the_operator_has_set() {
    let url = start_provider("realm");
    let store = Store::start(&["--oidc-issuer", &url, "--oidc-client=app"]);
    let issued = sign_in(store.ports.s3, &url).expect(200);
    let (session, secret) = (TemporaryKey::of(&issued), issued.element("SecretAccessKey").unwrap());
    let as_ann = |request: Request| store.send(request.by_session(&session)).status;
    let [free, limited, disabled] =
        [(); 3].map(|()| key_in(&store.ok(iam("Action=CreateAccessKey").by_session(&session))));
    let set = |key: Key, status: &str| {
        iam(&format!("Action=UpdateAccessKey&UserName=ann%40sso&AccessKeyId={}&Status={status}", key.0))
    };
    let update = |key: Key, secret, change| {
        sealed("POST", &format!("update-service-account?accessKey={}", key.0), secret, &change)
    };
    store.ok(iam(&format!("Action=PutAccessKeyLimit&AccessKeyId={}&RequestsPerSecond=1000", limited.0)));
    store.ok(set(disabled, "Inactive"));

    for request in [
        iam("Action=CreateAccessKey"),
        sealed("PUT", "add-service-account", free.1, &json!({})),
        update(limited, free.1, json!({ "newSecretKey": "chosen-by-a-thief" })),
    ] {
        store.send(request.by(free.0, free.1)).expect(403);
    }
    store.send(set(disabled, "Active").by(limited.0, limited.1)).expect(403);
    for request in [
        set(disabled, "Active"),
        update(disabled, &secret, json!({ "newStatus": "on" })),
        iam(&format!("Action=DeleteAccessKey&AccessKeyId={}", disabled.0)),
        iam(&format!("Action=DeleteAccessKey&AccessKeyId={}", limited.0)),
        sealed("PUT", "add-user?accessKey=ann%40sso", &secret, &json!({ "secretKey": "chosen-secret" })),
    ] {
        assert_eq!(as_ann(request), 403);
    }

    assert_eq!([as_ann(set(free, "Inactive")), as_ann(set(free, "Active"))], [200; 2]);
    store.ok(set(disabled, "Active"));
    assert_eq!([as_ann(set(disabled, "Inactive")), as_ann(set(disabled, "Active"))], [200; 2]);
}

#[test]
fn an_older_token_restores_no_permission() {
    let url = start_provider("realm");
    let store = Store::start(&["--oidc-issuer", &url, "--oidc-client=app", "--create-bucket=docs"]);
    let login = Login { port: store.ports.s3, url, role_arn: String::new() };
    for (policy, age_s, status) in [
        ("readwrite", 400, 200),
        ("readonly", 300, 403),
        ("readwrite", 400, 403),
        // The claims of this token are stored already.
        ("readonly", 0, 403),
        ("readwrite", 100, 403),
    ] {
        let claims = json!({ "policy": policy, "iat": now() - age_s });
        let session = TemporaryKey::of(&login.send(&claims).expect(200));
        store.send(put("/docs/key", "").by_session(&session)).expect(status);
    }
    // Every later token would be older than the first, and all people would share the second.
    for claims in
        [json!({ "policy": "readwrite", "iat": now() + 86_400 }), json!({ "policy": "readwrite", "sub": "" })]
    {
        login.send(&claims).expect_error(400, "InvalidIdentityToken");
    }
}

#[test]
fn keys_and_sessions_work_only_while_the_options_admit_their_login() {
    let url = start_provider("realm");
    let mut store = Store::new(stria_harness::server::topology(), &["--create-bucket=docs"]);
    let plain = store.setup.clone();
    let configured = plain.clone().with_flags(&["--oidc-issuer", &url, "--oidc-client=app"]);
    store.setup = configured.clone();
    store.restart();
    let session = TemporaryKey::of(&sign_in(store.ports.s3, &url).expect(200));
    let created = store.ok(iam("Action=CreateAccessKey").by_session(&session));
    let [id, secret] = ["AccessKeyId", "SecretAccessKey"].map(|it| &*created.element(it).expect(it).leak());
    let other_issuer = plain.clone().with_flags(&["--oidc-issuer=https://id.example", "--oidc-client=app"]);
    let shortened = configured.clone().with_flags(&["--login-lifetime=1s"]);
    for (setup, expected) in
        [(plain, [403, 400]), (other_issuer, [403, 400]), (shortened, [403, 400]), (configured, [200, 200])]
    {
        store.setup = setup;
        store.restart();
        wait_for("the new options to decide", || {
            let requests = [get("/docs").by(id, secret), get("/docs").by_session(&session)];
            (requests.map(|request| store.send(request).status) == expected).then_some(())
        });
    }
}

#[test]
fn a_token_passes_session_tags_if_the_trust_policy_allows_it() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = Server::start(folder.path());
    let port = server.ports.s3;
    put("/teams", "").send_to(port).expect(200);
    let login = Login::new(port, start_provider("realm"), "web");
    let nested = |tags: Value| json!({ "https://aws.amazon.com/tags": { "principal_tags": tags } });
    let red = nested(json!({ "Team": ["red"] }));
    assert!(login.send(&red).expect_error(403, "AccessDenied").text().contains("sts:TagSession"));

    let name = login.url.trim_start_matches("http://");
    let provider =
        json!({ "Federated": login.role_arn.replace("role/web", &format!("oidc-provider/{name}")) });
    let trust =
        trusting(&provider.to_string(), "sts:*", r#"{"StringNotEquals":{"aws:RequestTag/team":"root"}}"#);
    let chained = trusting(&json!({ "AWS": login.role_arn }).to_string(), "sts:*", "{}");
    let folders = allowing(r#""s3:PutObject""#, r#""arn:aws:s3:::teams/${aws:PrincipalTag/team}/*""#);
    do_all(
        port,
        &[
            &format!("Action=UpdateAssumeRolePolicy&RoleName=web&PolicyDocument={trust}"),
            &format!("Action=CreateRole&RoleName=next&AssumeRolePolicyDocument={chained}"),
            &format!("Action=PutRolePolicy&RoleName=web&PolicyName=p&PolicyDocument={folders}"),
            &format!("Action=PutRolePolicy&RoleName=next&PolicyName=p&PolicyDocument={folders}"),
        ],
    );
    let flattened = json!({
        "https://aws.amazon.com/tags/principal_tags/Team": "red",
        "https://aws.amazon.com/tags/transitive_tag_keys": ["Team"],
    });
    let assume_next = format!(
        "Action=AssumeRole&RoleSessionName=app&RoleArn={}",
        login.role_arn.replace("role/web", "role/next")
    );
    for (claims, status_behind_next_role) in [(red, 403), (flattened, 200)] {
        let session = TemporaryKey::of(&login.send(&claims).expect(200));
        put("/teams/red/k", "").by_session(&session).send_to(port).expect(200);
        put("/teams/blue/k", "").by_session(&session).send_to(port).expect(403);
        let next = TemporaryKey::of(&iam(&assume_next).by_session(&session).send_to(port).expect(200));
        put("/teams/red/k", "").by_session(&next).send_to(port).expect(status_behind_next_role);
    }
    login.send(&nested(json!({ "team": ["root"] }))).expect_error(403, "AccessDenied");

    let numbered = |count| nested((0..count).map(|nth| (format!("k{nth}"), json!("v"))).collect());
    login.send(&numbered(50)).expect(200);
    for malformed in [
        numbered(51),
        nested(json!({ "team": ["red", "root"] })),
        nested(json!({ "team": "red", "TEAM": "root" })),
        nested(json!({ "team": "*" })),
        nested(json!({ "team": 7 })),
        json!({ "https://aws.amazon.com/tags": { "principal_tag": { "team": "red" } } }),
        json!({ "https://aws.amazon.com/tags": "team=red" }),
    ] {
        login.send(&malformed).expect_error(400, "InvalidIdentityToken");
    }
}
