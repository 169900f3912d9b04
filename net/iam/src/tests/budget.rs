//! The evaluation budget: hostile policies exhaust it and are denied, large ordinary ones do not.

use std::{borrow::Cow, sync::Arc};

use serde_json::{Value, json};

use crate::{AccessRequest, Action, Budget, Context, Key, Permissions, Policy, STEPS_MAX};

/// A request in which every condition key has the same value.
struct Request {
    value: String,
    budget: Budget,
}

impl Context for Request {
    fn values(&self, _: &Key) -> Vec<Cow<'_, str>> {
        vec![Cow::Borrowed(&self.value)]
    }

    fn budget(&self) -> &Budget {
        &self.budget
    }
}

impl Request {
    fn new(value: String) -> Self {
        Self { value, budget: Budget::default() }
    }

    fn may_delete(&self, permissions: &Permissions, resource: &str) -> bool {
        let access_request =
            AccessRequest { action: Action::DeleteObject, resource, principal: None, context: self };
        permissions.permit(false, &|policy| policy.evaluate(&access_request))
    }
}

fn policy(statements: Value) -> Arc<Policy> {
    let text = json!({ "Version": "2012-10-17", "Statement": statements }).to_string();
    Arc::new(Policy::parse_identity(text.as_bytes()).expect("well formed"))
}

/// Permissions that allow everything, with `copies` of a denial that never applies.
fn rights_with(denial: Value, copies: usize) -> Permissions {
    let mut granted = vec![policy(json!({ "Effect": "Allow", "Action": "*", "Resource": "*" }))];
    granted.extend(std::iter::repeat_n(policy(denial), copies));
    Permissions { granted, ..Permissions::default() }
}

fn denial(resources: Value, condition: Value) -> Value {
    json!({ "Effect": "Deny", "Action": "s3:*", "Resource": resources, "Condition": condition })
}

#[test]
fn all_policies_share_one_budget_and_its_exhaustion_denies() {
    let many = |text: &str, count: usize| json!(vec![text; count]);
    let on_referer =
        |operator: &str, values: Value| denial(json!("*"), json!({ operator: { "aws:Referer": values } }));
    for denial in [
        denial(many("arn:aws:s3:::*?A*", 300), json!({})),
        denial(json!(format!("arn:aws:s3:::*{}A*", "z".repeat(500))), json!({})),
        denial(many("arn:aws:s3:::b/${aws:Referer}A", 300), json!({})),
        on_referer("StringLike", many("*?A*", 300)),
        on_referer("StringEqualsIgnoreCase", many(&format!("{}A", "Z".repeat(900)), 20)),
        on_referer("ArnLike", many("*?A*", 300)),
        on_referer("NumericEquals", many("1", 4_000)),
        on_referer("IpAddress", many("::1", 3_000)),
    ] {
        let resource = format!("b/{}", "z".repeat(1_020));
        let one = Request::new("z".repeat(1_000));
        assert!(one.may_delete(&rights_with(denial.clone(), 1), &resource), "{denial}");
        let all = Request::new("z".repeat(1_000));
        assert!(!all.may_delete(&rights_with(denial.clone(), 1_000), &resource), "{denial}");
        assert!(all.budget.spent() < STEPS_MAX + STEPS_MAX / 20, "{} for {denial}", all.budget.spent());
    }
}

#[test]
fn substitution_stops_when_the_values_outgrow_the_resource() {
    let resource = format!("arn:aws:s3:::b/*?{}*", "${aws:Referer}".repeat(1_300));
    let request = Request::new(('\u{4e00}'..).take(5_000).collect());
    assert!(request.may_delete(&rights_with(denial(json!(resource), json!({})), 1), "b/k"));
    assert!(request.budget.spent() < 50_000, "{}", request.budget.spent());
}

#[test]
fn a_batch_of_keys_fits_the_budget_under_large_ordinary_policies() {
    let of_team = |team: usize| {
        let statement = |nth: usize| {
            let resources =
                [format!("arn:aws:s3:::lake/{team}/{nth}/*"), format!("arn:aws:s3:::b{team}-{nth}/*")];
            json!({ "Effect": if nth == 7 { "Deny" } else { "Allow" }, "Action": "s3:*", "Resource": resources })
        };
        policy((0..100).map(statement).collect())
    };
    let permissions = Permissions { granted: (0..20).map(of_team).collect(), ..Permissions::default() };
    let request = Request::new(String::new());
    for key in 0..1_000 {
        let (team, nth) = (key % 20, key % 101);
        let is_allowed = request.may_delete(&permissions, &format!("lake/{team}/{nth}/{key}"));
        assert_eq!(is_allowed, nth != 7 && nth < 100, "key {key} after {} steps", request.budget.spent());
    }
}

#[test]
fn rights_below_a_prefix_keep_exactly_the_policies_that_may_apply() {
    let on = |element: &str, path: &str| {
        policy(json!({ "Effect": "Deny", "Action": "*", element: format!("arn:aws:s3:::{path}") }))
    };
    let kept = ["b/x/", "b/x/y/*", "b/*", "*/other", "b/${aws:username}/*"].map(|path| on("Resource", path));
    let kept = [&kept[..], &[on("NotResource", "c/*")]].concat();
    let dropped = ["a/*", "b/w*", "b/y/*", "bb/*"].map(|path| on("Resource", path));
    let permissions = Permissions { granted: [&kept[..], &dropped].concat(), ..Permissions::default() };
    assert_eq!(permissions.below("b/x/", &Budget::default()).granted, kept);
}

#[test]
fn a_compiled_pattern_is_about_as_large_as_its_text() {
    let resource = format!("arn:aws:s3:::{}", "*?".repeat(10_000));
    assert!(policy(denial(json!(resource), json!({}))).memory_bytes() < 45_000);
}
