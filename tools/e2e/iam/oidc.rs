//! OpenID Connect logins: claims in policies, request forms, and the limits on fetching keys.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    thread,
    time::Duration,
};

use jsonwebtoken::{Algorithm, EncodingKey, Header, encode, jwk::Jwk};
use serde_json::{Value, json};

use crate::{
    iam::{
        roles::{SIGNING_KEY, account, escaped, trusting, unsigned},
        users::{Key, do_all, iam},
    },
    services::store::Store,
    support::{client::*, server::Server},
};

fn signing_key() -> EncodingKey {
    EncodingKey::from_ec_der(&stria_http::base64::decode(SIGNING_KEY.as_bytes()).expect("base64"))
}

/// Starts a provider and returns its URL. The URL's path, `realm`, selects how it misbehaves.
pub fn start_provider(realm: &str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}/{realm}", listener.local_addr().expect("bound"));
    let mut jwk = Jwk::from_encoding_key(&signing_key(), Algorithm::ES256).expect("a key");
    jwk.common.key_id = Some("first".to_owned());
    let keys = json!({ "keys": vec![jwk; if realm == "many-keys" { 101 } else { 1 }] }).to_string();
    let issuer = if realm == "forger" { "x\nERROR forged" } else { &url };
    let discovery = json!({ "issuer": issuer, "jwks_uri": format!("{url}/keys") }).to_string();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let first = lines.next().unwrap_or_default();
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            let (status, body) = match first {
                line if line.contains("/redirect/keys") => ("302 Found\r\nlocation: /keys", ""),
                line if line.contains("/keys") => ("200 OK", &*keys),
                _ => ("200 OK", &*discovery),
            };
            let length = body.len();
            let response =
                format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}");
            let _ = (&stream).write_all(response.as_bytes());
        }
    });
    url
}

/// Signs in at `provider` without a role, as a person who has the policy `readwrite`.
pub fn sign_in(port: u16, provider: &str) -> Response {
    Login { port, url: provider.to_owned(), role_arn: String::new() }.send(&json!({ "policy": "readwrite" }))
}

/// A provider with the client `app`, and a role that trusts it.
struct Login {
    port: u16,
    url: String,
    role_arn: String,
}

impl Login {
    fn new(port: u16, url: String, role: &str) -> Self {
        let (account, name) = (account(port), url.split_once("://").expect("a URL").1);
        let principal = format!(r#"{{"Federated":"arn:aws:iam::{account}:oidc-provider/{name}"}}"#);
        let trust = trusting(
            &principal,
            "sts:AssumeRoleWithWebIdentity",
            &format!(r#"{{"StringEquals":{{"{name}:aud":"app"}}}}"#),
        );
        let provider = format!("Action=CreateOpenIDConnectProvider&Url={url}&ClientIDList.member.1=app");
        do_all(
            port,
            &[&provider, &format!("Action=CreateRole&RoleName={role}&AssumeRolePolicyDocument={trust}")],
        );
        Self { port, url, role_arn: format!("arn:aws:iam::{account}:role/{role}") }
    }

    /// The parameters of a login with a token that has `claims` in addition to the usual ones.
    fn form(&self, claims: &Value) -> String {
        let mut all = json!({ "iss": self.url, "sub": "ann", "aud": "app", "exp": now() + 600 });
        all.as_object_mut().expect("an object").extend(claims.as_object().expect("an object").clone());
        let header = Header { kid: Some("first".to_owned()), ..Header::new(Algorithm::ES256) };
        let token = encode(&header, &all, &signing_key()).expect("a signature");
        format!(
            "Action=AssumeRoleWithWebIdentity&RoleArn={}&RoleSessionName=app&WebIdentityToken={token}",
            self.role_arn
        )
    }

    fn send(&self, claims: &Value) -> Response {
        unsigned(self.port, &iam(&self.form(claims)))
    }
}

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
        unsigned(port, &request(method, &format!("/?{}", login.form(&json!({}))))).expect(200);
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
            let response = unsigned(port, &iam(&form));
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
    let server = Server::start_in(crate::support::server::topology(), folder.path(), &flags);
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
fn an_older_token_restores_no_permission() {
    let url = start_provider("realm");
    let store = Store::start(&["--oidc-issuer", &url, "--oidc-client=app", "--create-bucket=docs"]);
    let login = Login { port: store.ports.s3, url, role_arn: String::new() };
    let older = json!({ "policy": "readwrite", "iat": now() - 60 });
    let newer = json!({ "policy": "readonly", "iat": now() });
    for (claims, status) in [(&older, 200), (&newer, 403), (&older, 403)] {
        let session = TemporaryKey::of(&login.send(claims).expect(200));
        store.send(put("/docs/key", "").by_session(&session)).expect(status);
    }
}

#[test]
fn keys_and_sessions_work_only_while_the_options_admit_their_login() {
    let url = start_provider("realm");
    let mut store = Store::new(crate::support::server::topology(), &["--create-bucket=docs"]);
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
