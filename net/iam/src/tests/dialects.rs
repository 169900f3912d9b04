//! The same document in AWS's dialect and in MinIO's.

use serde_json::{Value, json};

use super::TestContext;
use crate::{
    AccessRequest,
    Action::{self, *},
    Dialect, Key, Policy, PolicyError,
    Verdict::{self, Allowed, Denied, NotApplicable},
};

fn parse(document: &Value, dialect: Dialect) -> Result<Policy, PolicyError> {
    Policy::parse_identity_in(document.to_string().as_bytes(), dialect)
}

/// Returns the verdicts of a statement in AWS's dialect and in MinIO's.
fn verdicts(statement: Value, action: Action, resource: &str, context: &TestContext) -> [Verdict; 2] {
    let document = json!({ "Version": "2012-10-17", "Statement": [statement] });
    let access_request = AccessRequest { action, resource, principal: None, context };
    [Dialect::Aws, Dialect::Minio]
        .map(|dialect| parse(&document, dialect).expect("valid").evaluate(&access_request))
}

#[test]
fn actions_and_resources_match_as_on_minio() {
    for (effect, element, named, pattern, action, resource, expected) in [
        (
            "Deny",
            "Action",
            "s3:GetObject",
            "b/secret/*",
            GetObjectVersion,
            "b/secret/a",
            [NotApplicable, Denied],
        ),
        ("Deny", "Action", "s3:GetObjectVersion", "b/*", GetObject, "b/a", [NotApplicable, Denied]),
        ("Deny", "Action", "s3:DeleteObject", "b/*", DeleteObjectVersion, "b/a", [NotApplicable, Denied]),
        ("Deny", "Action", "s3:DeleteObjectVersion", "b/*", DeleteObjectVersion, "b/a", [Denied, Denied]),
        (
            "Deny",
            "Action",
            "s3:DeleteObjectVersion",
            "b/*",
            DeleteObject,
            "b/a",
            [NotApplicable, NotApplicable],
        ),
        (
            "Deny",
            "Action",
            "s3:PutObjectTagging",
            "b/*",
            PutObjectVersionTagging,
            "b/a",
            [NotApplicable, Denied],
        ),
        ("Deny", "Action", "s3:*", "b/*", ListBucket, "b", [NotApplicable, Denied]),
        ("Deny", "Action", "s3:*", "b/a", GetObject, "b/a/", [NotApplicable, Denied]),
        ("Deny", "Action", "s3:PutBucketPolicy", "b", PutBucketAcl, "b", [NotApplicable, Denied]),
        ("Deny", "NotAction", "s3:GetObject", "b/*", GetObjectVersion, "b/a", [Denied, NotApplicable]),
        (
            "Allow",
            "NotAction",
            "s3:DeleteObject",
            "b/*",
            DeleteObjectVersion,
            "b/a",
            [Allowed, NotApplicable],
        ),
        (
            "Allow",
            "Action",
            "s3:DeleteObjectVersion",
            "b/*",
            DeleteObjectVersion,
            "b/a",
            [Allowed, NotApplicable],
        ),
        ("Allow", "Action", "s3:*", "b/*", ListBucket, "b", [NotApplicable, Allowed]),
        ("Allow", "Action", "s3:*", "b/x/*", ListBucket, "b", [NotApplicable, NotApplicable]),
        ("Allow", "Action", "s3:*", "b", GetObject, "b/a", [NotApplicable, NotApplicable]),
        ("Allow", "Action", "s3:ListBucket", "b", ListBucketVersions, "b", [NotApplicable, NotApplicable]),
    ] {
        let statement =
            json!({ "Effect": effect, element: named, "Resource": format!("arn:aws:s3:::{pattern}") });
        assert_eq!(
            verdicts(statement.clone(), action, resource, &TestContext::default()),
            expected,
            "{statement} {action:?}"
        );
    }
}

#[test]
fn conditions_and_variables_evaluate_as_on_minio() {
    let ann = TestContext(vec![(Key::UserName, vec!["ann"]), (Key::UserId, vec!["AIDA1"])]);
    let deny = |resource: &str, condition: Value| {
        let statement =
            json!({ "Effect": "Deny", "Action": "s3:*", "Resource": resource, "Condition": condition });
        verdicts(statement, GetObject, "b/ann", &ann)
    };
    assert_eq!(deny("arn:aws:s3:::b/${aws:userid}", json!({})), [NotApplicable, Denied]);
    assert_eq!(
        deny("*", json!({ "ForAnyValue:StringNotEquals": { "aws:groups": "admins" } })),
        [NotApplicable, Denied]
    );
    assert_eq!(deny("*", json!({ "StringEquals": { "aws:Referer": "" } })), [NotApplicable, Denied]);
    assert_eq!(deny("*", json!({ "NumericNotEquals": { "s3:max-keys": "1" } })), [Denied, NotApplicable]);
}

#[test]
fn only_the_minio_dialect_has_its_grammar() {
    let read = json!({ "Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/*" });
    let with = |name: &str, value: Value| {
        let mut statement = read.clone();
        statement[name] = value;
        json!({ "Version": "2012-10-17", "Statement": [statement, statement] })
    };
    for document in [
        json!({ "ID": "Policy1", "Version": "2012-10-17", "Statement": [read] }),
        json!({ "version": "", "statement": [{ "effect": "Allow", "action": "s3:*", "resource": "arn:aws:s3:::b/*" }] }),
        with("Principal", json!({ "AWS": ["*"] })),
        with("Sid", json!("twice")),
        with("Condition", Value::Null),
        with("NotAction", json!([])),
    ] {
        parse(&document, Dialect::Aws).expect_err("not AWS's grammar");
        let policy = parse(&document, Dialect::Minio).unwrap_or_else(|error| panic!("{document}: {error}"));
        let access_request = AccessRequest {
            action: GetObject,
            resource: "b/k",
            principal: None,
            context: &TestContext::default(),
        };
        assert_eq!(policy.evaluate(&access_request), Allowed, "{document}");
    }
    parse(&with("effect", json!("Deny")), Dialect::Minio).expect_err("two effects");
}

#[test]
fn an_unknown_condition_key_is_stored_only_where_it_fails_closed() {
    for (effect, operator, is_accepted) in [
        ("Allow", "StringEquals", true),
        ("Deny", "StringNotEquals", true),
        ("Allow", "StringNotEquals", false),
        ("Allow", "StringEqualsIfExists", false),
        ("Deny", "StringEquals", false),
    ] {
        let condition = json!({ operator: { "aws:Unknown": "x" } });
        let document = json!({ "Statement": { "Effect": effect, "Action": "*", "Resource": "*", "Condition": condition } });
        assert_eq!(parse(&document, Dialect::Aws).is_ok(), is_accepted, "{effect} {operator}");
    }
}

#[test]
fn a_misspelled_action_is_refused_where_it_would_leave_access_open() {
    for (effect, element, action, is_valid) in [
        ("Deny", "Action", "s3:DeleteObjects", false),
        ("Deny", "Action", "s3:Delte*", false),
        ("Allow", "NotAction", "s3:ListObjects", false),
        ("Allow", "Action", "s3:ListObjects", true),
        ("Deny", "Action", "s3:PutAccountPublicAccessBlock", true),
        ("Deny", "Action", "s3:ForceDeleteBucket", true),
        ("Deny", "Action", "ec2:Anything", true),
    ] {
        let text =
            format!(r#"{{"Statement": {{"Effect": "{effect}", "{element}": "{action}", "Resource": "*"}}}}"#);
        for dialect in [Dialect::Aws, Dialect::Minio] {
            assert_eq!(Policy::parse_identity_in(text.as_bytes(), dialect).is_ok(), is_valid, "{text}");
        }
    }
}
