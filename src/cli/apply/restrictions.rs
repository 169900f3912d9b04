//! Separates what a new policy document takes away from what it grants.
//!
//! Statements are compared as text, so a change may count as a grant although it is none. It then
//! only waits for the other restrictions.

use serde_json::{Value, json};

/// Returns the items of a field that may be a single value or a list.
fn items(field: &Value) -> &[Value] {
    match field {
        Value::Null => &[],
        Value::Array(items) => items,
        item => std::slice::from_ref(item),
    }
}

/// Returns the statements of a document without their ids, which must be unique when merged.
fn statements(document: Option<&str>) -> Vec<Value> {
    let document: Value = document.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let mut statements = items(&document["Statement"]).to_vec();
    for statement in statements.iter_mut().filter_map(Value::as_object_mut) {
        statement.remove("Sid");
    }
    statements
}

fn is_denial(statement: &Value) -> bool {
    statement["Effect"] == "Deny"
}

/// Whether the action or resource `wide` matches all that `narrow` matches.
fn includes(wide: &Value, narrow: &Value) -> bool {
    let prefix = wide.as_str().and_then(|pattern| pattern.strip_suffix('*'));
    wide == narrow || prefix.zip(narrow.as_str()).is_some_and(|(prefix, text)| text.starts_with(prefix))
}

/// Whether the statement `wide` has the effect of `narrow` on all its requests.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let same = ["Effect", "Principal", "NotPrincipal", "NotAction", "NotResource"];
    let is_included = |field: &&str| {
        items(&narrow[*field]).iter().all(|item| items(&wide[*field]).iter().any(|it| includes(it, item)))
    };
    same.iter().all(|field| wide[*field] == narrow[*field])
        && (wide["Condition"].is_null() || wide["Condition"] == narrow["Condition"])
        && ["Action", "Resource"].iter().all(is_included)
}

/// Returns the statements of `document` that no statement of `other` covers.
fn missing_in(other: Option<&str>, document: Option<&str>) -> Vec<Value> {
    let (others, mut missing) = (statements(other), statements(document));
    missing.retain(|statement| !others.iter().any(|other| covers(other, statement)));
    missing
}

/// Whether replacing `stored` by `declared` may allow more. `None` stands for no policy.
pub fn may_widen(stored: Option<&str>, declared: Option<&str>) -> bool {
    !missing_in(stored, declared).iter().all(is_denial) || missing_in(declared, stored).iter().any(is_denial)
}

/// Writes the denials that `declared` adds to `stored`, without its new grants.
///
/// # Errors
/// Those of `write`.
pub fn add_denials<E>(
    stored: Option<&str>,
    declared: Option<&str>,
    write: impl Fn(&str) -> Result<(), E>,
    is_transient: impl Fn(&E) -> bool,
) -> Result<(), E> {
    let denials = |statements: Vec<Value>| Vec::from_iter(statements.into_iter().filter(is_denial));
    let document = |statements| json!({ "Version": "2012-10-17", "Statement": statements }).to_string();
    let added = denials(missing_in(stored, declared));
    if added.is_empty() {
        return Ok(());
    }
    match write(&document([statements(stored), added].concat())) {
        // Both together may be too long, or a stored statement may name a user that is gone.
        Err(error) if !is_transient(&error) => write(&document(denials(statements(declared)))),
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_grants_and_lost_denials_widen_a_policy() {
        let policy = |effect: &str, resource: Value| {
            json!({ "Statement": { "Effect": effect, "Action": "s3:*", "Resource": resource } }).to_string()
        };
        for (effect, is_grant) in [("Allow", true), ("Deny", false)] {
            let (wide, narrow) = (policy(effect, json!(["a/*", "b"])), policy(effect, json!("a/x")));
            for (less, more) in [(Some(&*narrow), Some(&*wide)), (None, Some(&*narrow))] {
                assert_eq!([may_widen(less, more), may_widen(more, less)], [is_grant, !is_grant]);
                assert!(!may_widen(more, more));
            }
        }
    }
}
