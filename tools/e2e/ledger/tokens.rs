//! Bearer tokens, and who may use which routes of a ledger.

use serde_json::Value;
use stria_harness::{
    ledger::{Ledger, stria},
    server::{Server, shared},
    *,
};

use super::expect_code;

/// Creates a user with these permissions. Returns the access key and the token of its bearer key.
fn token_for(port: u16, user: &str, can: &str) -> (String, String) {
    stria(port, &["user", "add", user, "--can", can]).expect("a user");
    let made = stria(port, &["key", "add", "--user", user, "--bearer", "--json"]).expect("a key");
    let made: Value = serde_json::from_str(&made).expect("JSON");
    (
        made["access_key"].as_str().expect("a key").to_owned(),
        made["token"].as_str().expect("a token").to_owned(),
    )
}

fn unsigned(port: u16, request: Request) -> Response {
    let (head, body) = request.unsigned_parts();
    let mut connection = Connection::open_to(port);
    connection.write(&[head, body].concat());
    connection.response(request.method)
}

#[test]
fn token_has_its_users_permissions_and_cannot_sign() {
    let port = shared();
    Ledger::create(port, "ledger-token", &[]);
    let (access_key, token) = token_for(port, "ledger-writer", "write:ledger-token");
    let with = |request: Request, token: &str| {
        unsigned(port, request.with("authorization", &format!("Bearer {token}")))
    };
    let write = || put("/-/ledger/ledger-token/k", "v");
    with(write(), &token).expect(200);
    unsigned(port, write().with("x-api-key", &token)).expect(200);
    for forbidden in [
        get("/-/ledger/ledger-token/k"),
        put("/-/ledger/ledger-more", ""),
        post("/-/ledger/ledger-token?resume", ""),
    ] {
        expect_code(with(forbidden, &token), 403, "AccessDenied");
    }
    assert_eq!(unsigned(port, write()).expect(401).must("www-authenticate"), "Bearer");
    for wrong in ["", "x", &token[..token.len() - 1], "stria_e2e-root_e2e-secret-of-the-test-server"] {
        expect_code(unsigned(port, write().with("x-api-key", wrong)), 401, "Unauthorized");
    }

    with(put("/ledger-token/k", "v"), &token).expect(400);
    let digest =
        stria_s3::checksum::Hasher::of(stria_s3::checksum::Algorithm::Sha256, token.as_bytes()).digest;
    let stored = format!("bearer sha256 {}", hex(digest.as_bytes()));
    put("/ledger-token/k", "v")
        .by(access_key.clone().leak(), stored.leak())
        .expect_error(403, "InvalidAccessKeyId");

    stria(port, &["key", "disable", &access_key]).unwrap();
    with(write(), &token).expect(401);
}

#[test]
fn token_works_for_the_other_apis_of_the_s3_port() {
    let made = stria(shared(), &["key", "add", "--root", "--bearer", "--json"]).unwrap();
    let root = serde_json::from_str::<Value>(&made).unwrap()["token"].as_str().unwrap().to_owned();
    let (_, user) = token_for(shared(), "ledger-no-apis", "read:nothing");
    for (token, status) in [(&*root, 200), (&*user, 403), ("wrong", 401)] {
        unsigned(shared(), get("/-/v1/remotes").with("x-api-key", token)).expect(status);
        // A standalone server has no locks, but authorizes the request first.
        let locks = unsigned(shared(), get("/-/locks").with("x-api-key", token)).status;
        assert!(if status == 200 { ![401, 403].contains(&locks) } else { locks == status }, "{locks}");
    }
}

#[test]
fn a_denial_closes_a_public_ledger_and_resuming_has_its_own_action() {
    let (port, name) = (shared(), "ledger-denied");
    let ledger = Ledger::create(port, name, &["--public"]);
    let (_, token) = token_for(port, "ledger-owner", &format!("all:{name}"));
    let policy = stria_harness::iam::allowing(r#""s3:*""#, r#""*""#);
    let attach = format!("Action=PutUserPolicy&UserName=ledger-owner&PolicyName=s3&PolicyDocument={policy}");
    stria_harness::iam::do_all(port, &[&attach]);
    let resume = post(&format!("{}?resume", ledger.path), "").with("x-api-key", &token);
    assert!(unsigned(port, resume).expect(403).text().contains("stria:ResumeLedger"));

    let checkpoint = || unsigned(port, get(&format!("{}/checkpoint", ledger.path)));
    checkpoint().expect(200);
    let denial = serde_json::json!({"Effect": "Deny", "Principal": "*", "Action": "s3:List*", "Resource": format!("arn:aws:s3:::{name}")});
    let policy = serde_json::json!({"Version": "2012-10-17", "Statement": [denial]});
    put(&format!("/{name}?policy"), policy.to_string()).send_to(port).expect(204);
    checkpoint().expect(401);
}

#[test]
fn only_the_operator_deletes_a_ledger_that_has_entries() {
    let (port, name) = (shared(), "ledger-deleted");
    Ledger::create(port, name, &[]);
    put(&format!("/{name}/k"), body(200_000, 1)).send_to(port).expect(200);
    let key =
        stria_harness::iam::user(&|request: Request| request.send_to(port), "ledger-deleter", r#"["s3:*"]"#);
    let forced = delete(&format!("/{name}?x-stria-delete-ledger")).by(key.0, key.1);
    assert!(forced.send_to(port).expect(403).text().contains("Only the operator"));
    delete(&format!("/{name}")).send_to(port).expect_error(403, "LedgerImmutable");
    let altered =
        crate::s3::presigned::presign_v2("DELETE", &format!("/{name}/"), &[]) + "&x-stria-delete-ledger";
    assert!(unsigned(port, delete(&altered)).expect(403).text().contains("does not cover this parameter"));
    assert!(stria(port, &["ledger", "remove", name]).expect_err("unconfirmed").contains("its entries (1)"));
    stria(port, &["ledger", "remove", name, "--yes"]).expect("deleted");
    head(&format!("/{name}")).send_to(port).expect(404);
}

#[test]
fn public_ledger_reveals_everything_but_values() {
    for (name, flags, status) in [("ledger-public", &["--public"][..], 200), ("ledger-private", &[], 401)] {
        let ledger = Ledger::create(shared(), name, flags);
        ledger.put("k", "v").expect(200);
        let anonymous = |path: &str| unsigned(shared(), get(&format!("{}/{path}", ledger.path)));
        for path in [
            "checkpoint",
            "vkey",
            "verify/k",
            "consistency?from=1",
            "tile/0/000.p/1",
            "tile/entries/000.p/1",
            "manifest",
            "health",
            "metrics",
        ] {
            anonymous(path).expect(status);
        }
        for path in ["k", "k?index=0", "never"] {
            anonymous(path).expect(401);
        }
        unsigned(shared(), put(&format!("{}/k", ledger.path), "v")).expect(401);
    }
}

#[test]
fn token_is_refused_over_plain_http_from_other_machines() {
    for (allowed, status) in [("false", 401), ("true", 200)] {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start_with(
            folder.path(),
            &["--trusted-proxies=127.0.0.1/32", "--bearer-over-http", allowed],
        );
        Ledger::create(server.ports.s3, "log", &[]);
        let (_, token) = token_for(server.ports.s3, "reader", "read:log");
        let request =
            get("/-/ledger/log/checkpoint").with("x-api-key", &token).with("x-forwarded-for", "192.0.2.1");
        unsigned(server.ports.s3, request).expect(status);
    }
}

#[test]
fn creating_a_ledger_takes_json_like_the_other_service_commands() {
    let created = stria(shared(), &["ledger", "add", "ledger-json", "--json"]).expect("created");
    assert!(serde_json::from_str::<serde_json::Value>(&created).is_ok_and(|it| it.is_object()), "{created}");
}
