//! Whom the principals of trust policies and bucket policies match.

use serde_json::{Value, json};

use super::{ALICE, TestContext};
use crate::{
    AccessRequest, Action, Call, Policy, Principal, PrincipalIds, Trustee,
    Verdict::{Allowed, Denied, NotApplicable},
    join_bindings,
};

#[test]
fn a_wildcard_denial_applies_to_web_identities() {
    const PROVIDER: &str = "arn:aws:iam::111122223333:oidc-provider/id.example";
    let verdict = |effect: &str, element: &str, principal: Value| {
        let statement = json!({ "Effect": effect, element: principal, "Action": "sts:*" });
        let policy = Policy::parse_trust(json!({ "Statement": statement }).to_string().as_bytes());
        let call = Call {
            action: "sts:AssumeRoleWithWebIdentity",
            resource: "arn:r",
            context: &TestContext::default(),
        };
        policy.expect("valid").evaluate_trust(&call, Trustee::Provider(PROVIDER))
    };
    for principal in [json!("*"), json!({ "AWS": "*" }), json!({ "Federated": "id.example" })] {
        assert_eq!(verdict("Deny", "Principal", principal.clone()), Denied, "{principal}");
        assert_eq!(verdict("Allow", "Principal", principal.clone()), NotApplicable, "{principal}");
        assert_eq!(verdict("Allow", "NotPrincipal", principal.clone()), NotApplicable, "{principal}");
    }
}

#[test]
fn permissions_follow_the_id_and_denials_also_the_name() {
    const ARN: &str = "arn:aws:iam::111122223333:user/Alice";
    let user = |name: &str, id: &str| Principal {
        name: name.into(),
        id: id.into(),
        permissions: Some(Default::default()),
        ..ALICE.clone()
    };
    let callers = [user("alice", "AIDA1"), user("renamed", "AIDA1"), user("alice", "AIDA2")];
    let bound = PrincipalIds::from([(ARN.to_owned(), "AIDA1".to_owned())]);
    for (effect, element, ids, expected) in [
        ("Allow", "Principal", &bound, [Allowed, Allowed, NotApplicable]),
        ("Deny", "Principal", &bound, [Denied, Denied, Denied]),
        ("Deny", "NotPrincipal", &bound, [NotApplicable, NotApplicable, Denied]),
        // A policy that was saved without bindings goes by the name, in any case.
        ("Deny", "Principal", &PrincipalIds::new(), [Denied, NotApplicable, Denied]),
    ] {
        let statement = json!({ "Effect": effect, element: { "AWS": ARN }, "Action": "s3:*", "Resource": "arn:aws:s3:::bkt/*" });
        let stored = join_bindings(json!({ "Statement": statement }).to_string(), ids);
        let policy = Policy::parse_stored(&stored, "bkt").expect("valid");
        let verdict = |caller| {
            let context = &TestContext::default();
            policy.evaluate(&AccessRequest {
                action: Action::GetObject,
                resource: "bkt/k",
                principal: Some(caller),
                context,
            })
        };
        assert_eq!(callers.each_ref().map(verdict), expected, "{effect} {element}");
    }
}
