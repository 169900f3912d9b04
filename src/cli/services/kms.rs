//! `stria kms`: manages the SSE-KMS keys that an external service protects.

use serde_json::{Value, json};

use super::{Invocation, items, table};
use crate::cli::iam::{IamError, required};

pub(super) fn run(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    let (response, shown) = match verb {
        "add" => {
            let ((name, escaped), flags) = (invocation.name("NAME"), invocation.flags);
            let settings = json!({ "remote": required(flags, "remote"), "key": required(flags, "key") });
            let shown = format!(
                "Added key {name}. To use it: aws s3 cp FILE s3://BUCKET --sse aws:kms --sse-kms-key-id {name}"
            );
            (invocation.put(&format!("kms/{escaped}"), &settings)?, shown)
        }
        "rotate" => {
            let (name, escaped) = invocation.name("NAME");
            let shown = format!("New objects use a new version of key {name}. Existing ones keep theirs.");
            (invocation.call("POST", &format!("kms/{escaped}/rotate"))?, shown)
        }
        _ => {
            let response = invocation.call("GET", "kms")?;
            let shown = status(&response);
            (response, shown)
        }
    };
    invocation.print(&response, &shown);
    Ok(())
}

/// Formats one row for each version of each key.
fn status(response: &Value) -> String {
    let rows = items(response, "keys").iter().flat_map(|key| {
        items(key, "versions").iter().map(move |version| {
            let (name, remote) = (&key["name"], &key["remote"]);
            json!({ "name": name, "remote": remote, "key": key["key"], "version": version["id"], "active": version["active"] })
        })
    });
    table(&json!({ "keys": Vec::from_iter(rows) }), "keys", &["name", "remote", "key", "version", "active"])
}
