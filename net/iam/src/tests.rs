//! Verdicts of policies, refused documents, and a slow model of the rules with which every policy
//! is compared.

use std::{borrow::Cow, sync::LazyLock};

use crate::{
    AccessRequest, Action, Call, Context, Key, Policy, PolicyError, Principal, PrincipalPattern, Session,
    Trustee, Verdict,
};

mod bucket_range;
mod budget;
mod dialects;
mod oracle;
mod trust;

/// The condition values of a request.
#[derive(Default)]
struct TestContext(Vec<(Key, Vec<&'static str>)>);

impl Context for TestContext {
    fn budget(&self) -> &crate::Budget {
        Box::leak(Box::default())
    }

    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        let known = self.0.iter().find(|(known, _)| known == key);
        known.map_or_else(Vec::new, |(_, values)| values.iter().copied().map(Cow::Borrowed).collect())
    }
}

fn principal(name: &str, access_key: &str, canonical_id: &str, accounts: Option<[&str; 2]>) -> Principal {
    Principal {
        name: name.into(),
        id: access_key.into(),
        access_key: access_key.into(),
        canonical_id: canonical_id.into(),
        account: accounts.map(|[account, _]| account.into()),
        tenant: accounts.map(|[_, tenant]| tenant.into()),
        ..Principal::default()
    }
}

static ALICE: LazyLock<Principal> =
    LazyLock::new(|| principal("alice", "AKALICE", "a11ce", Some(["111122223333", "red"])));
static BOB: LazyLock<Principal> = LazyLock::new(|| principal("bob", "AKBOB", "b0b", None));

fn parse(statement: &str) -> Result<Policy, PolicyError> {
    let document = format!(r#"{{"Version": "2012-10-17", "Statement": {statement}}}"#);
    Policy::parse(document.as_bytes(), "bkt")
}

/// The verdict on a request for `bkt/k` by a statement about `bkt` whose other elements are `rest`.
fn evaluate(
    rest: &str,
    action: Action,
    principal: Option<&Principal>,
    condition_values: TestContext,
) -> Verdict {
    let statement = format!(r#"{{"Resource": ["arn:aws:s3:::bkt", "arn:aws:s3:::bkt/*"], {rest}}}"#);
    let policy = parse(&statement).unwrap_or_else(|error| panic!("{statement}: {error}"));
    policy.evaluate(&AccessRequest { action, resource: "bkt/k", principal, context: &condition_values })
}

/// Whether a condition holds for a request with these facts.
fn holds(condition: &str, condition_values: &[(Key, &[&'static str])]) -> bool {
    let rest = format!(
        r#""Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Condition": {{{condition}}}"#
    );
    let condition_values =
        TestContext(condition_values.iter().map(|(key, values)| (key.clone(), values.to_vec())).collect());
    evaluate(&rest, Action::GetObject, None, condition_values) == Verdict::Allowed
}

#[test]
fn a_denial_wins_in_any_order() {
    let allow =
        r#"{"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::bkt/*"}"#;
    let deny = r#"{"Effect": "Deny", "Principal": {"AWS": "*"}, "Action": "s3:Put*", "Resource": "arn:aws:s3:::bkt/k"}"#;
    for statements in [format!("[{allow},{deny}]"), format!("[{deny},{allow}]")] {
        let policy = parse(&statements).expect("well formed");
        let ask = |action, resource| {
            policy.evaluate(&AccessRequest {
                action,
                resource,
                principal: None,
                context: &TestContext::default(),
            })
        };
        assert_eq!(ask(Action::PutObject, "bkt/k"), Verdict::Denied);
        assert_eq!(ask(Action::PutObject, "bkt/kk"), Verdict::Allowed);
        assert_eq!(ask(Action::GetObject, "bkt/k"), Verdict::Allowed);
        assert_eq!(ask(Action::ListBucket, "bkt"), Verdict::NotApplicable);
    }
}

#[test]
fn principals_match_only_the_named_callers() {
    let table = [
        (r#""*""#, true, true, true),
        (r#"{"AWS": "*"}"#, true, true, true),
        (r#"{"AWS": "111122223333"}"#, true, false, false),
        (r#"{"AWS": "arn:aws:iam::111122223333:root"}"#, true, false, false),
        (r#"{"AWS": "arn:aws:iam::red:root"}"#, true, false, false),
        (r#"{"AWS": "arn:aws:iam::111122223333:user/alice"}"#, true, false, false),
        (r#"{"AWS": "arn:aws:iam::111122223333:user/staff/alice"}"#, true, false, false),
        (r#"{"AWS": "arn:aws:iam::111122223333:user/bob"}"#, false, false, false),
        (r#"{"AWS": "arn:aws:iam::444455556666:user/alice"}"#, false, false, false),
        (r#"{"AWS": ["444455556666", "arn:aws:iam:::user/bob"]}"#, false, true, false),
        (r#"{"AWS": "AKBOB"}"#, false, true, false),
        (r#"{"CanonicalUser": "a11ce"}"#, true, false, false),
        (r#"{"Service": "logging.s3.amazonaws.com"}"#, false, false, false),
    ];
    for (principal, alice, bob, anonymous) in table {
        for (element, inverted) in [("Principal", false), ("NotPrincipal", true)] {
            let rest = format!(r#""Effect": "Allow", "{element}": {principal}, "Action": "s3:GetObject""#);
            for (principal_of_request, named) in
                [(Some(&*ALICE), alice), (Some(&*BOB), bob), (None, anonymous)]
            {
                let verdict =
                    evaluate(&rest, Action::GetObject, principal_of_request, TestContext::default());
                assert_eq!(
                    verdict == Verdict::Allowed,
                    named != inverted,
                    "{element} {principal} {principal_of_request:?}"
                );
            }
        }
    }
}

#[test]
fn exempting_a_user_from_a_denial_does_not_exempt_its_account() {
    let role = |session: &str| Principal {
        name: "ops".into(),
        account: Some("111122223333".into()),
        session: Some(Box::new(Session {
            web_identity: None,
            external_user: None,
            tags: Vec::new(),
            issued_ms: 0,
            parent: "".into(),
            role_session: Some(session.into()),
        })),
        ..Principal::default()
    };
    let root = Principal { is_root: true, ..ALICE.clone() };
    let eve = Principal { name: "eve".into(), id: "EVE".into(), canonical_id: "e7e".into(), ..ALICE.clone() };
    let (night, day) = (role("night"), role("day"));
    let whole = r#""arn:aws:iam::111122223333:root""#;
    let alice = format!(r#"["arn:aws:iam::111122223333:user/alice", {whole}]"#);
    let session = format!(
        r#"["arn:aws:sts::111122223333:assumed-role/ops/night", "arn:aws:iam::111122223333:role/ops", {whole}]"#
    );
    for (excepted, principal, is_denied) in [
        (&alice, &*ALICE, false),
        (&alice, &root, false),
        (&alice, &eve, true),
        (&alice, &night, true),
        (&alice, &*BOB, true),
        (&session, &night, false),
        (&session, &day, true),
        (&session, &eve, true),
        (&whole.to_owned(), &eve, false),
    ] {
        let rest =
            format!(r#""Effect": "Deny", "NotPrincipal": {{"AWS": {excepted}}}, "Action": "s3:GetObject""#);
        let verdict = evaluate(&rest, Action::GetObject, Some(principal), TestContext::default());
        assert_eq!(verdict == Verdict::Denied, is_denied, "{} and {excepted}", principal.arn());
    }
}

#[test]
fn conditions_hold_as_documented() {
    let prefix = |values: &'static [&'static str]| vec![(Key::Parameter("prefix"), values)];
    let ip = |values: &'static [&'static str]| vec![(Key::SourceIp, values)];
    let tags = |values: &'static [&'static str]| vec![(Key::RequestTagKeys, values)];
    let arn = vec![(Key::PrincipalArn, &["arn:aws:iam::1:user/a/b"][..])];
    let time = vec![(Key::CurrentTime, &["2026-12-18T00:00:00Z"][..])];
    let secure = vec![(Key::SecureTransport, &["false"][..])];
    let table = [
        (r#""StringEquals": {"s3:prefix": ["a", "b"]}"#, prefix(&["b"]), true),
        (r#""StringEquals": {"S3:PREFIX": "a*"}"#, prefix(&["ab"]), false),
        (r#""StringEquals": {"s3:prefix": "a"}"#, vec![], false),
        (r#""StringEqualsIfExists": {"s3:prefix": "a"}"#, vec![], true),
        (r#""StringEqualsIfExists": {"s3:prefix": "a"}"#, prefix(&["b"]), false),
        (r#""StringNotEquals": {"s3:prefix": ["a", "b"]}"#, prefix(&["b"]), false),
        (r#""StringNotEquals": {"s3:prefix": ["a", "b"]}"#, prefix(&["c"]), true),
        (r#""StringNotEquals": {"s3:prefix": "a"}"#, vec![], true),
        (r#""StringEqualsIgnoreCase": {"s3:prefix": "ÄB"}"#, prefix(&["äb"]), true),
        (r#""StringLike": {"s3:prefix": "home/*/?"}"#, prefix(&["home/x/y/é"]), true),
        (r#""StringNotLike": {"s3:prefix": "home/*"}"#, prefix(&["home/"]), false),
        (r#""NumericLessThanEquals": {"s3:prefix": 10}"#, prefix(&["10"]), true),
        (r#""NumericLessThan": {"s3:prefix": "10"}"#, prefix(&["10"]), false),
        (r#""NumericLessThan": {"s3:prefix": "10"}"#, prefix(&["few"]), false),
        (r#""NumericNotEquals": {"s3:prefix": "10"}"#, prefix(&["11"]), true),
        (r#""DateLessThan": {"aws:CurrentTime": "2026-12-18T00:00:01Z"}"#, time.clone(), true),
        (r#""DateGreaterThan": {"aws:CurrentTime": "1797552000"}"#, time, false),
        (r#""Bool": {"aws:SecureTransport": false}"#, secure.clone(), true),
        (r#""Bool": {"aws:SecureTransport": "true"}"#, secure, false),
        (r#""Null": {"s3:prefix": "true"}"#, vec![], true),
        (r#""Null": {"s3:prefix": "false"}"#, prefix(&["a"]), true),
        (r#""Null": {"s3:prefix": true}"#, prefix(&["a"]), false),
        (r#""IpAddress": {"aws:SourceIp": "192.0.2.0/24"}"#, ip(&["192.0.2.200"]), true),
        (r#""IpAddress": {"aws:SourceIp": ["192.0.2.0/24", "2001:db8::/32"]}"#, ip(&["2001:db8:1::1"]), true),
        (r#""IpAddress": {"aws:SourceIp": "0.0.0.0/0"}"#, ip(&["::1"]), false),
        (r#""IpAddress": {"aws:SourceIp": "192.0.2.1"}"#, ip(&["192.0.2.2"]), false),
        (r#""NotIpAddress": {"aws:SourceIp": "192.0.2.0/24"}"#, ip(&["192.0.3.1"]), true),
        (r#""ArnLike": {"aws:PrincipalArn": "arn:aws:iam::*:user/*"}"#, arn.clone(), true),
        (r#""ArnEquals": {"aws:PrincipalArn": "arn:aws:*:user/a/b"}"#, arn.clone(), false),
        (r#""ArnNotEquals": {"aws:PrincipalArn": "arn:aws:iam::2:user/a/b"}"#, arn, true),
        (r#""ForAllValues:StringEquals": {"s3:RequestObjectTagKeys": ["a", "b"]}"#, tags(&["a", "b"]), true),
        (r#""ForAllValues:StringEquals": {"s3:RequestObjectTagKeys": ["a", "b"]}"#, tags(&["a", "c"]), false),
        (r#""ForAllValues:StringEquals": {"s3:RequestObjectTagKeys": "a"}"#, vec![], true),
        (r#""ForAnyValue:StringEquals": {"s3:RequestObjectTagKeys": "a"}"#, tags(&["b", "a"]), true),
        (r#""ForAnyValue:StringEquals": {"s3:RequestObjectTagKeys": "a"}"#, vec![], false),
        (r#""ForAnyValue:StringNotEquals": {"s3:RequestObjectTagKeys": "a"}"#, tags(&["a", "b"]), true),
        (r#""StringLike": {"s3:prefix": "a"}, "Null": {"s3:delimiter": "true"}"#, prefix(&["a"]), true),
        (r#""StringLike": {"s3:prefix": "a"}, "Null": {"s3:delimiter": "false"}"#, prefix(&["a"]), false),
    ];
    for (condition, condition_values, expected) in table {
        assert_eq!(holds(condition, &condition_values), expected, "{condition} {condition_values:?}");
    }
}

#[test]
fn variables_are_no_wildcards() {
    let statement = r#"{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject",
        "Resource": ["arn:aws:s3:::bkt/home/${aws:username}/*", "arn:aws:s3:::bkt/${aws:userid, 'guest'}/${*}"]}"#;
    let policy = parse(statement).expect("well formed");
    let ask = |resource, name: &[&'static str]| {
        let context = TestContext(vec![(Key::UserName, name.to_vec())]);
        policy.evaluate(&AccessRequest {
            action: Action::GetObject,
            resource,
            principal: None,
            context: &context,
        })
    };
    assert_eq!(ask("bkt/home/alice/x", &["alice"]), Verdict::Allowed);
    assert_eq!(ask("bkt/home/bob/x", &["alice"]), Verdict::NotApplicable);
    assert_eq!(ask("bkt/home/bob/x", &["*"]), Verdict::NotApplicable);
    assert_eq!(ask("bkt/home//x", &[]), Verdict::NotApplicable, "the variable has no value");
    assert_eq!(ask("bkt/guest/*", &[]), Verdict::Allowed);
    assert_eq!(ask("bkt/guest/x", &[]), Verdict::NotApplicable);
    let old = r#"{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject",
        "Resource": "arn:aws:s3:::bkt/${aws:username}"}}"#;
    let policy = Policy::parse(old.as_bytes(), "bkt").expect("well formed");
    let context = TestContext::default();
    let access_request = AccessRequest {
        action: Action::GetObject,
        resource: "bkt/${aws:username}",
        principal: None,
        context: &context,
    };
    assert_eq!(policy.evaluate(&access_request), Verdict::Allowed, "2008-10-17 has no variables");
}

/// The error for a valid policy document in which the text `from` was replaced by `to`.
fn refused(from: &str, to: &str) -> PolicyError {
    let right = r#"{"Version": "2012-10-17", "Statement": [{"Sid": "a", "Effect": "Allow", "Principal": "*",
        "Action": "s3:GetObject", "Resource": "arn:aws:s3:::bkt/*", "Condition": {"StringLike": {"aws:Referer": "x"}}}]}"#;
    assert!(right.contains(from), "{from}");
    assert!(Policy::parse(right.as_bytes(), "bkt").is_ok());
    Policy::parse(right.replacen(from, to, 1).as_bytes(), "bkt").expect_err(to)
}

#[test]
fn errors_identify_the_invalid_element() {
    let text = |text: &str| text.into();
    assert_eq!(refused("{", "<"), PolicyError::NoJson);
    assert_eq!(refused("{\"V", "[{\"V"), PolicyError::NoJson);
    assert_eq!(refused("2012-10-17", "2012-10-18"), PolicyError::Version);
    assert_eq!(refused("\"Sid\": \"a\", \"Effect\": \"Allow\",", ""), PolicyError::Missing("Effect"));
    assert_eq!(refused("\"Principal\": \"*\",", ""), PolicyError::Missing("Principal"));
    assert_eq!(refused("\"s3:GetObject\"", "[]"), PolicyError::Missing("Action"));
    assert_eq!(refused("Allow", "allow"), PolicyError::Effect);
    assert_eq!(refused("\"*\"", "\"alice\""), PolicyError::Principal(text("alice")));
    assert_eq!(
        refused("\"*\"", r#"{"AWS": "arn:aws:iam::1:group/x"}"#),
        PolicyError::Principal(text("arn:aws:iam::1:group/x"))
    );
    assert_eq!(refused("s3:GetObject", "s3:FetchObject"), PolicyError::Action(text("s3:FetchObject")));
    assert_eq!(refused("s3:GetObject", "ec2:GetObject"), PolicyError::Action(text("ec2:GetObject")));
    assert_eq!(refused("s3:GetObject", "s3:ListBucket"), PolicyError::Inapplicable(text("s3:ListBucket")));
    assert_eq!(refused("bkt/*", "bkt"), PolicyError::Inapplicable(text("s3:GetObject")));
    assert_eq!(refused("bkt/*", "other/*"), PolicyError::Resource(text("arn:aws:s3:::other/*")));
    assert_eq!(refused("arn:aws:s3:::bkt/*", "*"), PolicyError::Resource(text("*")));
    assert_eq!(refused("aws:Referer", "aws:Refferer"), PolicyError::Key(text("aws:Refferer")));
    assert_eq!(refused("StringLike", "StringsLike"), PolicyError::Operator(text("StringsLike")));
    assert_eq!(refused("StringLike", "ForAnyValue:Null"), PolicyError::Operator(text("ForAnyValue:Null")));
    assert_eq!(refused("StringLike", "IpAddress"), PolicyError::Value(text("x")));
    assert_eq!(refused("bkt/*", "bkt/${aws:unknown}"), PolicyError::Key(text("aws:unknown")));
    assert_eq!(refused("\"Action\"", "\"NotAction\": \"s3:*\", \"Action\""), PolicyError::Both("Action"));
    for (from, to) in [
        ("\"Sid\"", "\"Effect\": \"Deny\", \"Sid\""),
        ("\"StringLike\"", "\"StringLike\": {}, \"StringLike\""),
        ("\"Sid\"", "\"Side\""),
        ("\"x\"", "null"),
        ("\"a\"", "[\"a\"]"),
    ] {
        assert!(matches!(refused(from, to), PolicyError::Shape(_)), "{to}");
    }
    // S3 lets statements share an id; IAM does not.
    let named = r#"{"Sid": "a", "Effect": "Deny", "Action": "s3:*", "Resource": "arn:aws:s3:::bkt"}"#;
    let twice = format!(r#"{{"Statement": [{named},{named}]}}"#);
    assert_eq!(Policy::parse_identity(twice.as_bytes()), Err(PolicyError::SameSid(text("a"))));
    assert!(Policy::parse_identity(twice.replace("\"a\"", "\"\"").as_bytes()).is_ok());
    let long = " ".repeat(crate::POLICY_BYTES_MAX + 1);
    assert_eq!(Policy::parse(long.as_bytes(), "bkt"), Err(PolicyError::TooLong));
}

#[test]
fn wildcard_grants_are_public_unless_restricted() {
    let public = |rest: &str| {
        let statement = format!(r#"{{"Action": "s3:GetObject", "Resource": "arn:aws:s3:::bkt/*", {rest}}}"#);
        parse(&statement).unwrap_or_else(|error| panic!("{rest}: {error}")).is_public()
    };
    let anyone = |condition: &str| {
        public(&format!(r#""Effect": "Allow", "Principal": "*", "Condition": {{{condition}}}"#))
    };
    assert!(public(r#""Effect": "Allow", "Principal": "*""#));
    assert!(public(r#""Effect": "Allow", "NotPrincipal": {"AWS": "111122223333"}"#));
    assert!(!public(r#""Effect": "Deny", "Principal": "*""#));
    assert!(!public(r#""Effect": "Allow", "Principal": {"AWS": "111122223333"}"#));
    assert!(!anyone(r#""IpAddress": {"aws:SourceIp": ["10.0.0.0/8", "192.0.2.1"]}"#));
    assert!(anyone(r#""IpAddress": {"aws:SourceIp": ["10.0.0.0/8", "0.0.0.0/1"]}"#));
    assert!(anyone(r#""NotIpAddress": {"aws:SourceIp": "192.0.2.1"}"#));
    let networks = |count: u32| {
        let all: Vec<String> = (0..count).map(|first| format!("\"{first}.1.2.3/8\"")).collect();
        format!(r#""IpAddress": {{"aws:SourceIp": [{}]}}"#, all.join(","))
    };
    assert!(!anyone(&networks(16)));
    assert!(anyone(&networks(17)));
    assert!(anyone(&networks(256)));
    let any_value = networks(256).replace("IpAddress\"", "ForAnyValue:IpAddress\"");
    assert!(anyone(&format!("{}, {any_value}", networks(256))));
    let same = [r#""10.0.0.0/8""#; 40].join(",");
    assert!(!anyone(&format!(r#""IpAddress": {{"aws:SourceIp": [{same}]}}"#)));
    // A condition on the encryption key of SSE-KMS does not limit who may call, because any caller
    // may name any key of this server.
    assert!(anyone(r#""StringEquals": {"s3:x-amz-server-side-encryption-aws-kms-key-id": "k"}"#));
    assert!(!anyone(r#""StringEquals": {"aws:SourceVpc": "vpc-1"}"#));
    assert!(anyone(r#""StringLike": {"aws:SourceVpc": "vpc-*"}"#));
    assert!(anyone(r#""StringEqualsIfExists": {"aws:SourceVpc": "vpc-1"}"#));
    assert!(anyone(r#""ForAllValues:StringEquals": {"aws:SourceVpc": "vpc-1"}"#));
    assert!(anyone(r#""StringEquals": {"aws:Referer": "https://example.com/"}"#));
    assert!(!anyone(r#""ArnEquals": {"aws:SourceArn": "arn:aws:s3:::logs"}"#));
}

#[test]
fn networks_of_several_statements_count_together() {
    let statements = |count: u32| {
        let one = |first: u32| {
            format!(
                r#"{{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::bkt/*",
                    "Condition": {{"IpAddress": {{"aws:SourceIp": "{first}.0.0.0/8"}}}}}}"#
            )
        };
        let all: Vec<String> = (0..count).map(one).collect();
        parse(&format!("[{}]", all.join(","))).expect("well formed")
    };
    assert!(!statements(16).is_public());
    assert!(statements(17).is_public());
}

/// The server looks an SSE-KMS key up by name, so policies must compare the name however the
/// request spells it. Otherwise an ARN with another account would bypass a denial of that name.
#[test]
fn sse_kms_keys_are_compared_by_name() {
    let denied = |wanted: &str, named: &'static str| {
        let rest = format!(
            r#""Effect": "Deny", "Principal": "*", "Action": "s3:*",
                "Condition": {{"StringLike": {{"s3:x-amz-server-side-encryption-aws-kms-key-id": "{wanted}"}}}}"#
        );
        let condition_values = TestContext(vec![(Key::KmsKey, vec![crate::kms_key_name(named)])]);
        evaluate(&rest, Action::PutObject, None, condition_values) == Verdict::Denied
    };
    for wanted in ["k", "arn:aws:kms:us-east-1:111122223333:key/k", "arn:aws:kms:*:*:key/?", "alias/k"] {
        for named in ["k", "alias/k", "arn:aws:kms:eu-west-1:444455556666:key/k"] {
            assert!(denied(wanted, named), "{named} under {wanted}");
        }
        assert!(!denied(wanted, "other"), "{wanted}");
    }
    assert!(!denied("arn:aws:kms:us-east-1:111122223333:key/${aws:username}", "k"));
}

#[test]
fn principals_are_listed() {
    let policy = parse(
        r#"{"Effect": "Deny", "Principal": {"AWS": ["AKBOB", "red"]}, "Action": "s3:*", "Resource": "arn:aws:s3:::bkt"}"#,
    );
    let policy = policy.expect("well formed");
    let ids: Vec<_> = policy.principals().collect();
    assert_eq!(ids, [&PrincipalPattern::Id("AKBOB".into()), &PrincipalPattern::Id("red".into())]);
}

#[test]
fn a_role_is_known_by_itself_and_by_its_sessions() {
    let session = Session {
        issued_ms: 1,
        parent: "AK".into(),
        role_session: Some("tuesday".into()),
        external_user: None,
        tags: Vec::new(),
        web_identity: None,
    };
    let role = Principal { session: Some(Box::new(session)), ..ALICE.clone() };
    assert_eq!(role.arn(), "arn:aws:iam::111122223333:role/alice");
    assert_eq!(role.caller_arn(), "arn:aws:sts::111122223333:assumed-role/alice/tuesday");
    for (principal, is_role, is_user) in [
        ("arn:aws:iam::111122223333:role/path/alice", true, false),
        ("arn:aws:sts::111122223333:assumed-role/alice/tuesday", true, false),
        ("arn:aws:sts::111122223333:assumed-role/alice/friday", false, false),
        ("arn:aws:iam::444455556666:role/alice", false, false),
        ("arn:aws:iam::111122223333:user/alice", false, true),
        ("111122223333", true, true),
    ] {
        let pattern = PrincipalPattern::parse("AWS", principal).expect("a principal");
        assert_eq!([pattern.is(Some(&role)), pattern.is(Some(&ALICE))], [is_role, is_user], "{principal}");
    }
}

#[test]
fn statements_are_found_by_number_and_place() {
    let read = r#"{"Effect": "Allow", "Action": "s3:Get*", "Resource": "arn:aws:s3:::b/*", "Sid": "a]}"}"#;
    let deny = r#"{"Effect": "Deny", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/secret/*"}"#;
    let text =
        format!("{{ \"Version\" :\"2012-10-17\",\n \"Statement\": [ {read} ,\n{deny} ], \"Id\": \"x\" }}\n");
    let policy = Policy::parse_identity(text.as_bytes()).expect("well formed");
    let found = |resource: &str, allows: bool| {
        let condition_values = TestContext::default();
        let access_request = AccessRequest {
            action: Action::GetObject,
            resource,
            principal: None,
            context: &condition_values,
        };
        policy.matching_statements(&access_request, allows)
    };
    assert_eq!([found("b/k", true), found("b/k", false)], [vec![0], vec![]]);
    assert_eq!([found("b/secret/k", true), found("b/secret/k", false)], [vec![0], vec![1]]);
    let texts = |text: &str| -> Vec<String> {
        crate::statement_ranges(text).into_iter().map(|range| text[range].to_owned()).collect()
    };
    assert_eq!(texts(&text), [read, deny]);
    assert_eq!(texts(&format!(r#"{{"Statement":{deny}}}"#)), [deny]);
    for nothing in ["", "[", "{}", "7", r#"{"Statement":[]}"#] {
        assert!(texts(nothing).is_empty(), "{nothing}");
    }
}

#[test]
fn a_trust_policy_admits_only_its_principals() {
    let trust = |principal: &str, rest: &str| {
        let text = format!(
            r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"Allow","Principal":{principal},"Action":"sts:AssumeRole*"{rest}}}]}}"#
        );
        Policy::parse_trust(text.as_bytes())
    };
    let call = Call {
        action: "sts:AssumeRole",
        resource: "arn:aws:iam::1:role/x",
        context: &TestContext::default(),
    };
    let alice = trust(r#"{"AWS":"arn:aws:iam::111122223333:user/alice"}"#, "").expect("well formed");
    assert_eq!(alice.evaluate_trust(&call, Trustee::Principal(&ALICE)), Verdict::Allowed);
    assert_eq!(alice.evaluate_trust(&call, Trustee::Principal(&BOB)), Verdict::NotApplicable);
    assert_eq!(alice.evaluate_trust(&call, Trustee::Provider("arn:p")), Verdict::NotApplicable);
    let provider = trust(r#"{"Federated":"arn:p"}"#, "").expect("well formed");
    assert_eq!(provider.evaluate_trust(&call, Trustee::Provider("arn:p")), Verdict::Allowed);
    assert_eq!(provider.evaluate_trust(&call, Trustee::Provider("arn:q")), Verdict::NotApplicable);
    assert_eq!(provider.evaluate_trust(&call, Trustee::Principal(&ALICE)), Verdict::NotApplicable);
    trust(r#""*""#, r#","Resource":"*""#).expect_err("trust policies name no resources");
    Policy::parse_trust(br#"{"Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:GetObject"}]}"#)
        .expect_err("only actions of STS");
}

#[test]
fn condition_keys_and_actions_have_names() {
    for name in ["aws:sourceip", "s3:prefix", "s3:existingobjecttag/Level", "aws:multifactorauthpresent"] {
        assert_eq!(Key::parse(name).map(|key| key.name()).as_deref(), Some(name));
    }
    assert_eq!(Action::named("S3:getobject"), Some(&Action::GetObject));
    assert!(
        ["s3:Fetch", "iam:GetUser", "s3", "ß:GetObject", "s3:*"].iter().all(|it| Action::named(it).is_none())
    );
}

/// Holders of access keys may choose their names, and get others for a time.
#[test]
fn an_access_key_is_no_name_of_its_holder() {
    let says = |effect: &str, kind: &str, id: &str, principal: &Principal| {
        let rest =
            format!(r#""Effect": "{effect}", "Principal": {{"{kind}": "{id}"}}, "Action": "s3:GetObject""#);
        evaluate(&rest, Action::GetObject, Some(principal), TestContext(Vec::new()))
    };
    let eve = Principal { access_key: "a11ce".into(), id: "AIDAEVE".into(), ..BOB.clone() };
    assert_eq!(says("Allow", "CanonicalUser", "a11ce", &eve), Verdict::NotApplicable, "that is alice");
    assert_eq!(says("Allow", "AWS", "AIDAEVE", &eve), Verdict::Allowed);
    let session = Principal { access_key: "ASIA1".into(), ..ALICE.clone() };
    assert_eq!(says("Deny", "AWS", "AKALICE", &session), Verdict::Denied, "also with temporary credentials");
    // The canonical id is that of the whole account, which decides itself about its users.
    let user = Principal { id: "AIDA1".into(), permissions: Some(Default::default()), ..ALICE.clone() };
    assert_eq!(says("Allow", "CanonicalUser", "a11ce", &user), Verdict::Delegated);
}
