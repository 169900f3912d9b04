//! Calls of the admin API are authorized as the IAM operations that they amount to.

use serde_json::{Value, json};
use stria_accounts::{Change, Command, Document, Kind};
use stria_http::Method::{self, Delete, Get, Post, Put};

use super::{ID, NARROW, Service};
use crate::{Code, OPERATIONS};

/// A service with the users `ann` and `bob`. `ann` has an AWS policy with these statements.
fn service_with(statements: Value) -> Service {
    let mut service = Service::new();
    service.add_user("ann");
    service.add_user("bob");
    service.put("update-group-members", json!({ "group": "g", "members": ["bob"] }));
    let key = |id: &str, user: &str| json!({ "accessKey": id, "secretKey": "12345678", "targetUser": user });
    service.put("add-service-account", key("bobs", "bob"));
    service.put("add-service-account", key(NARROW, "ann"));
    let text = json!({ "Version": "2012-10-17", "Statement": statements }).to_string();
    let document = Some(Document::parse(&text).expect("valid"));
    let change = Change::SetInline { kind: Kind::User, name: "ann".into(), policy: "p".into(), document };
    service.accounts = service.accounts.apply(&Command { account: ID.into(), change }).expect("applies");
    service
}

fn allow(action: &str, resource: &str) -> Value {
    json!({ "Effect": "Allow", "Action": action, "Resource": resource })
}

fn deny(action: &str, resource: &str) -> Value {
    json!({ "Effect": "Deny", "Action": action, "Resource": resource })
}

fn is_denied(statements: Value, (method, call, body): (Method, &str, Value)) -> bool {
    let result = service_with(statements).ask_as("ann", method, call, body);
    result.is_err_and(|error| error.code == Code::AccessDenied)
}

/// One call of each operation that concerns others, with an IAM action that it needs.
fn calls() -> Vec<(&'static str, (Method, &'static str, Value))> {
    let attachment = json!({ "policies": ["consoleAdmin"], "user": "bob" });
    let plain = |method, call| (method, call, Value::Null);
    vec![
        ("GetAccountSummary", plain(Get, "info")),
        ("ListQuotas", plain(Get, "datausageinfo")),
        ("CreateUser", (Put, "add-user?accessKey=eve", json!({ "secretKey": "12345678" }))),
        ("ListUsers", plain(Get, "list-users")),
        ("GetUser", plain(Get, "user-info?accessKey=bob")),
        ("DisableUser", plain(Put, "set-user-status?accessKey=bob&status=disabled")),
        ("DeleteAccessKey", plain(Delete, "remove-user?accessKey=bob")),
        ("CreateGroup", (Put, "update-group-members", json!({ "group": "new", "members": ["bob"] }))),
        ("GetGroup", plain(Get, "group?group=g")),
        ("ListGroups", plain(Get, "groups")),
        ("DisableGroup", plain(Put, "set-group-status?group=g&status=disabled")),
        ("CreatePolicy", (Put, "add-canned-policy?name=q", json!({ "Statement": [allow("*", "*")] }))),
        ("DeletePolicy", plain(Delete, "remove-canned-policy?name=q")),
        ("GetPolicyVersion", plain(Get, "info-canned-policy?name=readonly")),
        ("ListPolicies", plain(Get, "list-canned-policies")),
        ("AttachUserPolicy", plain(Put, "set-user-or-group-policy?policyName=consoleAdmin&userOrGroup=ann")),
        ("AttachUserPolicy", (Post, "idp/builtin/policy/attach", attachment.clone())),
        ("AttachUserPolicy", (Post, "idp/ldap/policy/attach", attachment.clone())),
        ("ListAttachedUserPolicies", (Post, "idp/ldap/policy/detach", attachment.clone())),
        ("ListEntitiesForPolicy", plain(Get, "idp/ldap/policy-entities")),
        ("ListAttachedUserPolicies", (Post, "idp/builtin/policy/detach", attachment)),
        ("ListEntitiesForPolicy", plain(Get, "idp/builtin/policy-entities")),
        ("CreateAccessKey", (Put, "add-service-account", json!({ "targetUser": "bob" }))),
        ("CreateAccessKey", (Put, "idp/ldap/add-service-account", json!({ "targetUser": "bob" }))),
        ("ListAccessKeys", plain(Get, "info-service-account?accessKey=bobs")),
        ("ListAccessKeys", plain(Get, "list-service-accounts?user=bob")),
        ("ListAccessKeys", plain(Get, "list-access-keys-bulk?all=true")),
        ("ListAccessKeys", plain(Get, "idp/ldap/list-access-keys-bulk?all=true")),
        ("ListAccessKeys", plain(Get, "info-access-key?accessKey=bobs")),
        (
            "CreateAccessKey",
            (Post, "update-service-account?accessKey=bobs", json!({ "newSecretKey": "87654321" })),
        ),
        ("DeleteAccessKey", plain(Delete, "delete-service-account?accessKey=bobs")),
        ("GetQuota", plain(Get, "get-bucket-quota?bucket=docs")),
        ("PutQuota", (Put, "set-bucket-quota?bucket=docs", json!({ "size": 1 }))),
    ]
}

#[test]
fn every_call_needs_its_iam_or_admin_action_and_either_denial_wins() {
    // `temporary-account-info` returns the same response to every caller. No policy allows the two
    // imports, which have their own tests.
    assert_eq!(calls().len() + 3, OPERATIONS.len());
    for (action, call) in calls() {
        let iam_denial = deny(&format!("iam:{action}"), "*");
        for (statements, expected) in [
            (
                json!({ "Effect": "Allow", "NotAction": "s3:DeleteBucket", "Resource": "arn:aws:s3:::*" }),
                true,
            ),
            (allow("*", "arn:aws:s3:::*"), true),
            (json!([allow("*", "*"), deny("iam:*", "*")]), true),
            (json!([allow("admin:*", "*"), iam_denial]), true),
            (json!([allow("iam:*", "*"), deny("admin:*", "*")]), true),
            (allow("iam:*", "*"), false),
            (allow("admin:*", "arn:aws:s3:::*"), false),
        ] {
            assert_eq!(
                is_denied(statements.clone(), call.clone()),
                expected,
                "{} under {statements}",
                call.1
            );
        }
    }
}

#[test]
fn calls_are_authorized_on_their_real_target_with_iam_condition_keys() {
    let mut statement = allow("iam:AttachUserPolicy", "arn:aws:iam::*:user/bob");
    statement["Condition"] = json!({ "ArnEquals": { "iam:PolicyARN": "arn:aws:iam::aws:policy/readonly" } });
    for (user, policy, expected) in [
        ("bob", "readonly", false),
        ("BOB", "readonly", false),
        ("ann", "readonly", true),
        ("bob", "consoleAdmin", true),
    ] {
        let call = (Post, "idp/builtin/policy/attach", json!({ "policies": [policy], "user": user }));
        assert_eq!(is_denied(statement.clone(), call), expected, "{policy} for {user}");
    }
}

#[test]
fn self_service_keys_obey_iam_denials() {
    let update = format!("update-service-account?accessKey={NARROW}");
    let delete = format!("delete-service-account?accessKey={NARROW}");
    for (action, call) in [
        ("iam:CreateAccessKey", (Put, "add-service-account", json!({}))),
        ("iam:UpdateAccessKey", (Post, &*update, json!({ "newStatus": "on" }))),
        ("iam:CreateAccessKey", (Post, &*update, json!({ "newSecretKey": "87654321" }))),
        ("iam:DeleteAccessKey", (Delete, &*delete, Value::Null)),
    ] {
        assert!(is_denied(deny(action, "arn:aws:iam::*:user/*"), call.clone()), "{}", call.1);
        assert!(!is_denied(deny(action, "arn:aws:iam::*:user/bob"), call.clone()), "{}", call.1);
    }
}

#[test]
fn a_denial_does_not_reveal_what_exists() {
    let mut service = service_with(allow("s3:*", "*"));
    for (method, call, known) in [
        (Get, "list-service-accounts?user=", "bob"),
        (Get, "list-service-accounts?user=", "bobs"),
        (Get, "list-access-keys-bulk?users=", "bob"),
        (Get, "info-service-account?accessKey=", "bobs"),
        (Delete, "delete-service-account?accessKey=", "bobs"),
        (Get, "user-info?accessKey=", "bob"),
        (Get, "group?group=", "g"),
    ] {
        let mut ask = |name| service.ask_as("ann", method, &format!("{call}{name}"), Value::Null);
        assert_eq!(ask(known).expect_err(call), ask("unknown").expect_err(call), "{call}");
    }
}

#[test]
fn minio_quotas_apply_to_policies_from_this_api() {
    let mut service = service_with(allow("s3:*", "*"));
    let buckets: Vec<String> = (0..400).map(|nth| format!("arn:aws:s3:::bucket-{nth}/*")).collect();
    let document =
        json!({ "ID": "x", "Statement": [{ "Effect": "Allow", "Action": "s3:*", "Resource": buckets }] });
    for nth in 0..25 {
        service.put(&format!("add-canned-policy?name=p{nth}"), document.clone());
        service.attach("bob", &format!("p{nth}"));
        service.put("update-group-members", json!({ "group": format!("g{nth}"), "members": ["bob"] }));
    }
    assert_eq!(service.get("info-canned-policy?name=p0"), document);
}
