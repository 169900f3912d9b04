//! Calls and their responses, without a server; bodies that a client made.

mod authorization;

use std::borrow::Cow;

use serde_json::{Value, json};
use stria_accounts::{Accounts, Change, Command, External, Identity, SecretDecryptor};
use stria_http::{Method, Query};
use stria_iam::{AccessRequest, Action, Context, Key, Principal, WebIdentity};
use zeroize::Zeroizing;

use crate::{
    ApiError, BucketStats, Call, Code, DecryptError, DriveStats, Needs, Request, Response, ServerStats, open,
    seal,
};

pub const ID: &str = "111122223333";
pub const NOW_MS: u64 = 1_800_000_000_000;
/// An access key such as clients draw.
const NARROW: &str = "ANNSNARROWACCESSKEY1";

struct Nothing;

impl Context for Nothing {
    fn budget(&self) -> &stria_iam::Budget {
        Box::leak(Box::default())
    }

    fn values(&self, _: &Key) -> Vec<Cow<'_, str>> {
        Vec::new()
    }
}

pub struct Service {
    pub accounts: Accounts,
    pub root: Identity,
    pub has_logins: bool,
}

impl Service {
    pub fn new() -> Self {
        let opener = SecretDecryptor::new(|key| Some(Zeroizing::new(key.sealed.clone())));
        let accounts = Accounts::load(std::iter::empty(), opener).expect("empty");
        let change = Change::CreateAccount {
            name: "main".into(),
            canonical_id: "c0".into(),
            now_ms: 1000,
            root_key: None,
        };
        let accounts = accounts.apply(&Command { account: ID.into(), change }).expect("new");
        let principal = Principal {
            account: Some(ID.into()),
            access_key: "minioadmin".into(),
            is_root: true,
            is_operator: true,
            ..Principal::default()
        };
        let (secret_key, display_name) = (Zeroizing::new("minioadmin".to_owned()), String::new());
        let root =
            Identity { principal, secret_key, display_name, email: None, expires_ms: None, rate: None };
        Self { accounts, root, has_logins: false }
    }

    /// The response to a call of the user with this access key; of root, when that is empty.
    fn ask_as(&mut self, key: &str, method: Method, call: &str, body: Value) -> Result<Value, ApiError> {
        let signer = if key.is_empty() {
            self.root.clone()
        } else {
            Identity::clone(self.accounts.identity(key).expect("the key works"))
        };
        let (path, query) = call.split_once('?').unwrap_or((call, ""));
        let request = Request {
            method,
            path: &format!("v3/{path}"),
            query: Query::new(query.as_bytes()),
            signer: &signer,
            operator: &self.root.principal,
            context: &Nothing,
            accounts: &self.accounts,
            now_ms: NOW_MS,
            random: &|letters| "R".repeat(letters),
            seal: &|_, secret| Some(secret.to_owned()),
            is_fixed: &|key| key == "minioadmin",
            quota_of: &|bucket| (bucket == "docs").then_some(Some(7)),
        };
        let stats = ServerStats {
            endpoint: "localhost:9000".into(),
            peers: Vec::new(),
            drives: vec![DriveStats {
                is_online: true,
                total_bytes: 100,
                free_bytes: 60,
                ..DriveStats::default()
            }],
            buckets: ["c0", "c1"]
                .map(|owner| BucketStats {
                    name: format!("of-{owner}"),
                    owner: owner.into(),
                    objects: 2,
                    bytes: 30,
                })
                .into(),
            ..ServerStats::default()
        };
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let planned = Call::admit(&request)?.plan(&body, &stats)?;
        if let Some(command) = planned.command {
            self.accounts = self.accounts.apply(&command)?;
        }
        Ok(match planned.response {
            Response::Done | Response::NoContent => Value::Null,
            Response::JsonText(text) => serde_json::from_str(&text).expect("JSON"),
            Response::Json(value) | Response::Sealed(value) => value,
        })
    }

    fn get(&mut self, call: &str) -> Value {
        self.ask_as("", Method::Get, call, Value::Null).expect(call)
    }

    fn put(&mut self, call: &str, body: Value) -> Value {
        self.ask_as("", Method::Put, call, body).expect(call)
    }

    fn refused(&mut self, method: Method, call: &str, body: Value) -> Code {
        self.ask_as("", method, call, body).expect_err(call).code
    }

    fn add_user(&mut self, name: &str) {
        self.put(
            &format!("add-user?accessKey={name}"),
            json!({ "secretKey": "12345678", "status": "enabled" }),
        );
    }

    fn attach(&mut self, user: &str, policy: &str) {
        self.ask_as(
            "",
            Method::Post,
            "idp/builtin/policy/attach",
            json!({ "policies": [policy], "user": user }),
        )
        .expect("attached");
    }

    fn may(&self, key: &str, action: Action) -> bool {
        let identity = self.accounts.identity(key).expect("the key works");
        let principal = Some(&identity.principal);
        let access_request = AccessRequest { action, resource: "b/k", principal, context: &Nothing };
        let permissions = identity.principal.permissions.as_ref();
        permissions
            .is_none_or(|permissions| permissions.permit(false, &|policy| policy.evaluate(&access_request)))
    }
}

#[test]
fn a_user_is_named_after_its_key() {
    let mut service = Service::new();
    service.add_user("ann");
    assert!(!service.may("ann", Action::GetObject));
    service.attach("ann", "readonly");
    assert!(service.may("ann", Action::GetObject) && !service.may("ann", Action::PutObject));
    assert_eq!(
        service.get("list-users"),
        json!({ "ann": { "status": "enabled", "policyName": "readonly" } })
    );
    let again = json!({ "policies": ["readonly"], "user": "ann" });
    assert_eq!(service.refused(Method::Post, "idp/builtin/policy/attach", again), Code::NoChange);

    // To add a user again changes the secret, and nothing else.
    service.put("add-user?accessKey=ann", json!({ "secretKey": "another one", "status": "disabled" }));
    assert!(service.accounts.identity("ann").is_none());
    service.put("set-user-status?accessKey=ann&status=enabled", Value::Null);
    assert_eq!(&**service.accounts.identity("ann").expect("enabled").secret_key, "another one");
    assert_eq!(service.get("user-info?accessKey=ann")["policyName"], "readonly");

    service.put("update-group-members", json!({ "group": "g", "members": ["ann"], "isRemove": false }));
    service.ask_as("ann", Method::Put, "add-service-account", json!({ "accessKey": null })).expect("her own");
    service.ask_as("", Method::Delete, "remove-user?accessKey=ann", Value::Null).expect("with all she has");
    assert_eq!(service.get("list-users"), json!({}));
    assert!(service.accounts.account(ID).expect("there").keys.is_empty());
    assert_eq!(service.refused(Method::Get, "user-info?accessKey=ann", Value::Null), Code::NoSuchUser);
}

#[test]
fn bad_credentials_are_refused() {
    let mut service = Service::new();
    service.add_user("ann");
    for (key, secret, code) in [
        ("bob", "1234567", Code::InvalidSecretKey),
        ("bo", "12345678", Code::InvalidAccessKey),
        ("b%2Fb", "12345678", Code::InvalidAccessKey),
        ("minioadmin", "12345678", Code::InvalidAccessKey),
        ("ANN", "12345678", Code::InvalidAccessKey),
    ] {
        let body = json!({ "secretKey": secret, "status": "enabled" });
        assert_eq!(service.refused(Method::Put, &format!("add-user?accessKey={key}"), body), code, "{key}");
    }
    assert_eq!(service.refused(Method::Put, "add-user?accessKey=bob", json!(1)), Code::InvalidArgument);
    assert_eq!(service.refused(Method::Post, "heal/", Value::Null), Code::NotImplemented);
}

#[test]
fn groups_are_made_by_their_first_members() {
    let mut service = Service::new();
    service.add_user("ann");
    let members = |members: Value, is_remove: bool| json!({ "group": "g", "members": members, "groupStatus": "enabled", "isRemove": is_remove });
    let unknown = service.refused(Method::Put, "update-group-members", members(json!(["bob"]), false));
    assert_eq!((unknown, service.get("groups")), (Code::NoSuchUser, json!([])));
    service.put("update-group-members", members(json!(["ann"]), false));
    service.put(
        "set-user-or-group-policy?policyName=readwrite,diagnostics&userOrGroup=g&isGroup=true",
        Value::Null,
    );
    let group =
        json!({ "name": "g", "status": "enabled", "members": ["ann"], "policy": "diagnostics,readwrite" });
    assert_eq!(service.get("group?group=g"), group);
    assert!(service.may("ann", Action::PutObject));
    service.put("set-group-status?group=g&status=disabled", Value::Null);
    assert!(!service.may("ann", Action::PutObject));
    assert_eq!(
        service.refused(Method::Put, "update-group-members", members(Value::Null, true)),
        Code::GroupNotEmpty
    );
    service.put("update-group-members", members(json!(["ann"]), true));
    service.put("update-group-members", members(Value::Null, true));
    assert_eq!(service.refused(Method::Get, "group?group=g", Value::Null), Code::NoSuchGroup);
}

#[test]
fn a_policy_put_again_has_another_document() {
    let mut service = Service::new();
    service.add_user("ann");
    let allow = |action: &str| json!({ "Version": "2012-10-17", "Statement": [{ "Effect": "Allow", "Action": [action], "Resource": ["arn:aws:s3:::*"] }] });
    service.put("add-canned-policy?name=p", allow("s3:GetObject"));
    service.attach("ann", "p");
    for _ in 0..7 {
        service.put("add-canned-policy?name=p", allow("s3:PutObject"));
    }
    assert!(service.may("ann", Action::PutObject) && !service.may("ann", Action::GetObject));
    assert_eq!(service.get("info-canned-policy?name=p"), allow("s3:PutObject"));
    assert_eq!(service.get("info-canned-policy?name=p&v=2")["CreateDate"], "2027-01-15T08:00:00.000Z");
    let names = service.get("list-canned-policies");
    let names: Vec<&String> = names.as_object().expect("an object").keys().collect();
    assert_eq!(names, ["consoleAdmin", "diagnostics", "p", "readonly", "readwrite", "writeonly"]);
    let entities = service.get("idp/builtin/policy-entities?policy=p");
    assert_eq!(entities["policyMappings"], json!([{ "policy": "p", "users": ["ann"], "groups": [] }]));
    assert_eq!(entities.get("userMappings"), None);
    assert_eq!(
        service.refused(Method::Delete, "remove-canned-policy?name=p", Value::Null),
        Code::Conflict,
        "attached"
    );
    service.put("set-user-or-group-policy?policyName=&userOrGroup=ann&isGroup=false", Value::Null);
    service.ask_as("", Method::Delete, "remove-canned-policy?name=p", Value::Null).expect("free");
    assert_eq!(service.refused(Method::Get, "info-canned-policy?name=p", Value::Null), Code::NoSuchPolicy);
    let built_in = service.refused(Method::Put, "add-canned-policy?name=readonly", allow("s3:*"));
    assert_eq!(built_in, Code::InvalidArgument);
}

/// MinIO's own policies have statements about its services without a resource.
#[test]
fn policies_of_minio_are_taken() {
    let mut service = Service::new();
    service.add_user("ann");
    let admin = json!({ "Version": "2012-10-17", "Statement": [
        { "Sid": "", "Effect": "Allow", "Action": ["admin:ServerInfo", "admin:ListUsers"] },
        { "Sid": "", "Effect": "Allow", "Action": "kms:*" },
        { "Sid": "", "Effect": "Allow", "Action": ["s3:*"], "Resource": ["arn:aws:s3:::*"] },
    ] });
    service.put("add-canned-policy?name=ops", admin);
    service.attach("ann", "ops");
    service.ask_as("ann", Method::Get, "list-users", Value::Null).expect("permitted");
    let refused = service.ask_as("ann", Method::Get, "groups", Value::Null).expect_err("not permitted");
    assert_eq!(refused.code, Code::AccessDenied);
    let info = service.ask_as("ann", Method::Get, "info?metrics=true", Value::Null).expect("permitted");
    assert_eq!(info["buckets"]["count"], 1, "those of another account are not counted");
    assert_eq!(service.get("info")["usage"]["size"], 60);
    let no_resource =
        json!({ "Version": "2012-10-17", "Statement": [{ "Effect": "Allow", "Action": "s3:*" }] });
    assert_eq!(service.refused(Method::Put, "add-canned-policy?name=x", no_resource), Code::MalformedPolicy);
}

#[test]
fn users_manage_their_own_keys() {
    let mut service = Service::new();
    service.add_user("ann");
    service.add_user("bob");
    service.attach("ann", "readwrite");
    let read = json!({ "Version": "2012-10-17", "Statement": [{ "Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::*" }] });
    let new = |key: &str| json!({ "accessKey": key, "secretKey": "12345678", "policy": read, "name": "n", "expiration": "2027-01-15T10:00:00+01:00" });
    let made = service.ask_as("ann", Method::Put, "add-service-account", new(NARROW)).expect("her own");
    assert_eq!(made["credentials"]["expiration"], "2027-01-15T09:00:00.000Z");
    assert!(service.may(NARROW, Action::GetObject) && !service.may(NARROW, Action::PutObject));
    // Neither a narrowed key nor one that ends gives its holder another one.
    for _ in 0..2 {
        let refused = service.ask_as(NARROW, Method::Put, "add-service-account", json!({}));
        assert_eq!(refused.expect_err("narrowed").code, Code::AccessDenied);
        let change = json!({ "newPolicy": {} });
        service
            .ask_as("ann", Method::Post, &format!("update-service-account?accessKey={NARROW}"), change)
            .expect("her own");
    }
    assert!(service.may(NARROW, Action::PutObject), "the policy is gone");
    let mut ask = |who: &str, method, call: &str, body| service.ask_as(who, method, call, body);
    let info = ask("ann", Method::Get, &format!("info-service-account?accessKey={NARROW}"), Value::Null)
        .expect("hers");
    assert_eq!((&info["parentUser"], &info["impliedPolicy"]), (&json!("ann"), &json!(true)));
    for (method, call, body) in [
        (Method::Get, &*format!("info-service-account?accessKey={NARROW}"), Value::Null),
        (Method::Delete, &*format!("delete-service-account?accessKey={NARROW}"), Value::Null),
        (Method::Get, "list-service-accounts?user=ann", Value::Null),
        (Method::Get, "list-access-keys-bulk?all=true", Value::Null),
        (Method::Put, "add-service-account", json!({ "targetUser": "ann" })),
        (Method::Put, "add-service-account", json!({ "targetUser": "minioadmin" })),
        (Method::Get, "user-info?accessKey=ann", Value::Null),
    ] {
        assert_eq!(ask("bob", method, call, body).expect_err(call).code, Code::AccessDenied, "{call}");
    }
    ask(
        "",
        Method::Post,
        &format!("update-service-account?accessKey={NARROW}"),
        json!({ "newStatus": "off" }),
    )
    .expect("root");
    let listed = ask("", Method::Get, "list-access-keys-bulk?listType=all&users=ann&users=bob", Value::Null);
    let listed = listed.expect("root");
    assert_eq!(listed["ann"]["serviceAccounts"][0]["accountStatus"], "off");
    assert_eq!(listed["bob"], json!({ "serviceAccounts": [], "stsKeys": [] }));
    let past = json!({ "expiration": "2020-01-01T00:00:00Z" });
    assert_eq!(
        ask("", Method::Put, "add-service-account", past).expect_err("past").code,
        Code::InvalidArgument
    );
    ask("", Method::Put, "add-service-account", json!({ "accessKey": "roots", "secretKey": "12345678" }))
        .expect("root");
    ask("", Method::Get, "info-service-account?accessKey=ann", Value::Null).expect_err("a user, not a key");
    ask("", Method::Delete, &format!("delete-service-account?accessKey={NARROW}"), Value::Null)
        .expect("root");
    assert!(service.accounts.identity(NARROW).is_none() && service.accounts.identity("roots").is_some());
}

#[test]
fn only_the_key_that_a_user_is_named_after_creates_keys_without_a_permission() {
    let mut service = Service::new();
    service.add_user("ann");
    let created = service.ask_as("ann", Method::Put, "add-service-account", json!({})).expect("its own");
    let key = created["credentials"]["accessKey"].as_str().expect("a key");
    let refused = service.ask_as(key, Method::Put, "add-service-account", json!({})).expect_err("a thief");
    assert_eq!(refused.code, Code::AccessDenied);
}

/// Permission to create users, policies or service accounts must not allow privilege escalation.
#[test]
fn no_call_allows_privilege_escalation() {
    let mut service = Service::new();
    let may = |action: &str| json!({ "Version": "2012-10-17", "Statement": [{ "Effect": "Allow", "Action": action, "Resource": "arn:aws:s3:::*" }] });
    for (name, action) in
        [("mia", "admin:CreateUser"), ("pol", "admin:CreatePolicy"), ("kim", "admin:CreateServiceAccount")]
    {
        service.add_user(name);
        service.put(&format!("add-canned-policy?name={name}"), may(action));
        service.attach(name, name);
    }
    service.add_user("boss");
    service.attach("boss", "consoleAdmin");
    let named = |key: &str| json!({ "accessKey": key, "secretKey": "12345678" });
    let narrow = json!({ "accessKey": NARROW, "secretKey": "12345678", "policy": may("admin:*") });
    service.ask_as("boss", Method::Put, "add-service-account", narrow).expect("the caller's own key");
    let secret = json!({ "secretKey": "known to others" });
    for (who, call, body) in [
        ("mia", "add-user?accessKey=boss", secret.clone()),
        (NARROW, "add-user?accessKey=boss", secret.clone()),
        (NARROW, "add-user?accessKey=eve", secret.clone()),
        ("pol", "add-canned-policy?name=pol", may("*")),
        // A name that an administrator may want for a user.
        ("mia", "add-service-account", named("backup")),
    ] {
        let refused = service.ask_as(who, Method::Put, call, body).expect_err(call);
        assert_eq!(refused.code, Code::AccessDenied, "{who} {call}");
    }
    for (who, call, body) in [
        ("mia", "add-user?accessKey=eve", secret.clone()),
        ("mia", "add-user?accessKey=mia", secret),
        ("pol", "add-canned-policy?name=unused", may("*")),
        ("pol", "add-canned-policy?name=unused", may("s3:*")),
        // `mc` draws such names when its user gives none.
        ("mia", "add-service-account", named("0123456789ABCDEFGHIJ")),
        ("kim", "add-service-account", named("backup")),
    ] {
        service.ask_as(who, Method::Put, call, body).unwrap_or_else(|_| panic!("{who} {call}"));
    }
}

/// Only root can manage root's keys, even if a user may manage those of all users.
#[test]
fn users_cannot_manage_the_keys_of_root() {
    let mut service = Service::new();
    service.add_user("ann");
    service.attach("ann", "consoleAdmin");
    service.put("add-service-account", json!({ "accessKey": "roots", "secretKey": "12345678" }));
    let take = json!({ "newSecretKey": "known to ann" });
    for (method, call, body) in [
        (Method::Post, "update-service-account?accessKey=roots", take),
        (Method::Put, "add-service-account", json!({ "targetUser": "minioadmin" })),
    ] {
        let refused = service.ask_as("ann", method, call, body).expect_err(call);
        assert_eq!(refused.code, Code::AccessDenied, "{call}");
    }
    let taken = json!({ "secretKey": "12345678" });
    let refused = service.ask_as("ann", Method::Put, "add-user?accessKey=roots", taken).expect_err("taken");
    assert_eq!(refused.code, Code::InvalidAccessKey);
    let all = service.ask_as("ann", Method::Get, "list-access-keys-bulk?all=true", Value::Null).expect("may");
    assert_eq!(all, json!({ "ann": { "serviceAccounts": [], "stsKeys": [] } }));
}

#[test]
fn keys_of_a_user_from_the_directory_are_listed_by_its_dn() {
    const DN: &str = "uid=ann,dc=example";
    let mut service = Service::new();
    service.add_user("bob");
    let claims = [("user", DN), ("username", "ann")];
    let claims = claims.map(|(name, value)| (name.to_owned(), vec![value.to_owned()])).into();
    let external = External {
        identity: WebIdentity { provider: "ldap".into(), claims },
        subject: "1".into(),
        policies: Default::default(),
        groups: Default::default(),
        confirmed_ms: NOW_MS,
        issued_s: None,
        is_gone: false,
    };
    let account = service.accounts.account(ID).expect("it exists");
    let change = account.create_external(external, "ann", "AIDAann".into(), 1);
    service.accounts = service.accounts.apply(&Command { account: ID.into(), change }).expect("new");
    let key = json!({ "targetUser": "ann@ldap", "accessKey": "anns", "secretKey": "12345678" });
    service.put("add-service-account", key);
    for query in ["all=true", "userDNs=ann", "userDNs=UID%3Dann,dc%3Dexample"] {
        let listed = service.get(&format!("idp/ldap/list-access-keys-bulk?{query}"));
        assert_eq!(listed.as_object().expect("a map").len(), 1, "{listed}");
        assert_eq!(listed[DN]["serviceAccounts"][0]["accessKey"], "anns");
    }
    assert_eq!(service.get("info-access-key?accessKey=anns")["ldapSpecificInfo"]["username"], "ann");
}

#[test]
fn decryption_needs_the_same_secret() {
    for bytes in [0, 16 << 10, (16 << 10) + 1] {
        let plain: Vec<u8> = (0..bytes).map(|at| (at % 251) as u8).collect();
        let sealed = seal("a secret", &plain);
        assert_eq!(**open("a secret", &sealed).expect("the secret"), plain);
        for at in [33, sealed.len() - 1] {
            let mut other = sealed.clone();
            other[at] ^= 1;
            assert_eq!(open("a secret", &other), Err(DecryptError), "{bytes} bytes, changed at {at}");
        }
    }
    // A body that ends after a whole piece was cut off there.
    let sealed = seal("a secret", &vec![7; 40_000]);
    assert_eq!(open("a secret", &sealed[..41 + 2 * ((16 << 10) + 16)]), Err(DecryptError));
    assert_eq!(open("another", &sealed), Err(DecryptError));
    assert_eq!(open("a secret", b""), Err(DecryptError));
}

#[test]
fn calls_declare_their_inputs() {
    let service = Service::new();
    let request = |method, path| Request {
        method,
        path,
        query: Query::new(b"accessKey=ann"),
        signer: &service.root,
        operator: &service.root.principal,
        context: &Nothing,
        accounts: &service.accounts,
        now_ms: NOW_MS,
        random: &|letters| "R".repeat(letters),
        seal: &|_, _| None,
        is_fixed: &|_| false,
        quota_of: &|_| None,
    };
    let needs = |method, path| Call::admit(&request(method, path)).map(|call| call.needs());
    assert_eq!(needs(Method::Put, "v3/add-user"), Ok(Needs::SealedBody));
    assert_eq!(needs(Method::Get, "v3/info"), Ok(Needs::ServerStats));
    for (method, path) in [(Method::Get, "v3/add-user"), (Method::Get, "v9/info"), (Method::Get, "info")] {
        assert_eq!(needs(method, path).expect_err(path).code, Code::NotImplemented);
    }
    let bare = request(Method::Put, "v3/add-user");
    let planned =
        Call::admit(&bare).expect("root").plan(br#"{"secretKey":"12345678"}"#, &ServerStats::default());
    assert!(planned.is_err(), "no key to seal the secret with");
}

/// The body was made by `madmin.EncryptData("minioadmin", []byte(`{"secretKey":"12345678"}`))` of
/// madmin-go 3.0.96.
#[test]
fn a_body_encrypted_by_a_client_decrypts() {
    const BODY: &[&str] = &[
        "5b37019651b02000cb346f60e2f3ba0c3b0943716d290685702a83fca04a020700f22947c3381a23941af116ec0cfccef5ca",
        "85b4a2979b2c95d9b86ad91a8257181bd55c6adb03caa750c594505b29211b",
    ];
    let hex = BODY.concat();
    let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex digits");
    let sealed: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
    assert_eq!(**open("minioadmin", &sealed).expect("its secret"), *br#"{"secretKey":"12345678"}"#);
}
