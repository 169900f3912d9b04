//! A slow and obvious model of the policy rules, and random policies on which the model and the
//! code have to agree.

use std::fmt::Write;

use proptest::prelude::*;

use super::{ALICE, BOB, TestContext};
use crate::{AccessRequest, Action, Key, Policy, Principal, Verdict, pattern::Pattern};

/// A statement of a random policy, as its document has it. The flag beside a list says whether the
/// list is inverted, as in `NotAction`.
#[derive(Clone, Debug)]
struct Statement {
    allows: bool,
    principals: (bool, Vec<&'static str>),
    actions: (bool, Vec<&'static str>),
    resources: (bool, Vec<String>),
    conditions: Vec<(&'static str, Vec<String>)>,
}

/// A random request. `action` and `caller` are indexes in [`ACTIONS`] and [`CALLERS`].
#[derive(Clone, Debug)]
struct Request {
    action: usize,
    key: String,
    caller: usize,
    prefix: Option<String>,
}

const ACTIONS: [(Action, &str); 5] = [
    (Action::GetObject, "s3:getobject"),
    (Action::GetObjectVersion, "s3:getobjectversion"),
    (Action::GetObjectAcl, "s3:getobjectacl"),
    (Action::PutObject, "s3:putobject"),
    (Action::DeleteObject, "s3:deleteobject"),
];
const CALLERS: [(fn() -> Option<&'static Principal>, &[&str]); 3] =
    [(|| Some(&*ALICE), &["AKALICE", "a11ce"]), (|| Some(&*BOB), &["AKBOB", "b0b"]), (|| None, &[])];

/// Whether `pattern` matches `text`: compares letter by letter, and tries every length that a `*`
/// can stand for.
fn glob(pattern: &[char], text: &[char]) -> bool {
    match (pattern, text) {
        ([], text) => text.is_empty(),
        (['*', rest @ ..], []) => glob(rest, &[]),
        (['*', rest @ ..], [_, after @ ..]) => glob(rest, text) || glob(pattern, after),
        (['?', rest @ ..], [_, after @ ..]) => glob(rest, after),
        ([wanted, rest @ ..], [letter, after @ ..]) => wanted == letter && glob(rest, after),
        (_, []) => false,
    }
}

fn like(pattern: &str, text: &str) -> bool {
    let letters = |text: &str| text.chars().collect::<Vec<_>>();
    glob(&letters(pattern), &letters(text))
}

fn holds((operator, values): &(&str, Vec<String>), prefix: Option<&str>) -> bool {
    let equal = |value: &str| values.iter().any(|wanted| wanted == value);
    let alike = |value: &str| values.iter().any(|wanted| like(wanted, value));
    match (*operator, prefix) {
        ("StringEquals", Some(value)) => equal(value),
        ("StringNotEquals", Some(value)) => !equal(value),
        ("StringLike", Some(value)) => alike(value),
        ("StringNotLike", Some(value)) => !alike(value),
        ("StringLikeIfExists", Some(value)) => alike(value),
        ("StringNotEquals" | "StringNotLike" | "StringLikeIfExists", None) => true,
        (_, None) => false,
        (other, _) => panic!("{other}"),
    }
}

fn evaluate(statements: &[Statement], request: &Request) -> Verdict {
    let (_, ids) = CALLERS[request.caller];
    let (_, action) = ACTIONS[request.action];
    let resource = format!("bkt/{}", request.key);
    let applies = |statement: &&Statement| {
        let named = statement.principals.1.iter().any(|name| *name == "*" || ids.contains(name));
        let asked = statement.actions.1.iter().any(|name| like(&name.to_lowercase(), action));
        let covered = statement.resources.1.iter().any(|pattern| like(&format!("bkt/{pattern}"), &resource));
        named != statement.principals.0
            && asked != statement.actions.0
            && covered != statement.resources.0
            && statement.conditions.iter().all(|condition| holds(condition, request.prefix.as_deref()))
    };
    let applying: Vec<&Statement> = statements.iter().filter(applies).collect();
    match () {
        () if applying.iter().any(|statement| !statement.allows) => Verdict::Denied,
        () if applying.is_empty() => Verdict::NotApplicable,
        () => Verdict::Allowed,
    }
}

fn quoted(texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let texts: Vec<String> = texts.into_iter().map(|text| format!("\"{}\"", text.as_ref())).collect();
    format!("[{}]", texts.join(","))
}

fn write(statements: &[Statement]) -> String {
    let mut all = Vec::new();
    for Statement { allows, principals, actions, resources, conditions } in statements {
        let effect = if *allows { "Allow" } else { "Deny" };
        let not = |inverted: bool| if inverted { "Not" } else { "" };
        let mut out = format!("{{\"Effect\":\"{effect}\"");
        write!(out, ",\"{}Principal\":{{\"AWS\":{}}}", not(principals.0), quoted(&principals.1))
            .expect("a string");
        write!(out, ",\"{}Action\":{}", not(actions.0), quoted(&actions.1)).expect("a string");
        let arns = resources.1.iter().map(|pattern| format!("arn:aws:s3:::bkt/{pattern}"));
        write!(out, ",\"{}Resource\":{}", not(resources.0), quoted(arns)).expect("a string");
        let conditions = conditions
            .iter()
            .map(|(operator, values)| format!("\"{operator}\":{{\"s3:prefix\":{}}}", quoted(values)));
        write!(out, ",\"Condition\":{{{}}}}}", conditions.collect::<Vec<_>>().join(",")).expect("a string");
        all.push(out);
    }
    format!("{{\"Version\":\"2012-10-17\",\"Statement\":[{}]}}", all.join(","))
}

fn statement() -> impl Strategy<Value = Statement> {
    let some = |from: &'static [&'static str]| prop::collection::vec(prop::sample::select(from), 1..3);
    let principals = some(&["*", "AKALICE", "b0b", "a11ce"]);
    let actions = some(&[
        "s3:*",
        "s3:Get*",
        "s3:getobject",
        "s3:PutObject",
        "s3:*Object",
        "s3:?????ject",
        "S3:*Object*",
    ]);
    let texts = |n| prop::collection::vec("[ab*?]{0,5}", n);
    let operators = &["StringEquals", "StringNotEquals", "StringLike", "StringNotLike", "StringLikeIfExists"];
    let conditions = prop::option::of((prop::sample::select(&operators[..]), texts(1..3)));
    let seldom = || prop::bool::weighted(0.2);
    (prop::bool::ANY, (seldom(), principals), (seldom(), actions), (seldom(), texts(1..3)), conditions)
        .prop_map(|(allows, principals, actions, resources, condition)| {
            let conditions = condition.into_iter().collect();
            Statement { allows, principals, actions, resources, conditions }
        })
}

fn request() -> impl Strategy<Value = Request> {
    (0..ACTIONS.len(), "[ab]{0,6}", 0..CALLERS.len(), prop::option::of("[ab]{0,4}"))
        .prop_map(|(action, key, caller, prefix)| Request { action, key, caller, prefix })
}

proptest! {
    #[test]
    fn policy_evaluation_matches_the_model(
        statements in prop::collection::vec(statement(), 1..4),
        requests in prop::collection::vec(request(), 16),
    ) {
        let document = write(&statements);
        let policy = Policy::parse(document.as_bytes(), "bkt").expect("well formed");
        for request in &requests {
            let prefix = request.prefix.clone().map(|prefix| &*prefix.leak());
            let context = TestContext(prefix.map(|prefix| (Key::Parameter("prefix"), vec![prefix])).into_iter().collect());
            let access_request = AccessRequest {
                action: ACTIONS[request.action].0,
                resource: &format!("bkt/{}", request.key),
                principal: CALLERS[request.caller].0(),
                context: &context,
            };
            prop_assert_eq!(policy.evaluate(&access_request), evaluate(&statements, request), "{} {:?}", document, request);
        }
    }

    #[test]
    fn patterns_match_as_letter_by_letter(pattern in "[abé*?]{0,12}", text in "[abé]{0,16}") {
        prop_assert_eq!(Pattern::wildcards(&pattern).is_match(&text), like(&pattern, &text));
    }

    #[test]
    fn long_runs_match_as_letter_by_letter(gap in 60_usize..70, before in "[ab]{0,3}", text in "[ab]{0,80}") {
        let pattern = format!("*{before}{}a*", "?".repeat(gap));
        prop_assert_eq!(Pattern::wildcards(&pattern).is_match(&text), like(&pattern, &text));
    }
}
