//! `stria kms`: manages the root keys, and the SSE-KMS keys that an external service protects.

use serde_json::{Value, json};
use stria_meta::services::ROOT_KEY_NAME;

use super::{Invocation, items, table};
use crate::iam::{IamError, required};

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
        "rotate" if invocation.flags.get_flag("root") => {
            let shown = "New objects and all stored secrets use the newest root key. Next: stria kms rewrap"
                .to_owned();
            (invocation.call("POST", &format!("kms/{ROOT_KEY_NAME}/rotate"))?, shown)
        }
        "rewrap" => {
            let response = invocation.call_with_spinner("kms/rewrap", "Rewrapping")?;
            let (rows, secrets) = (&response["rows"], &response["secrets"]);
            let shown = format!(
                "Rewrapped {rows} rows and {secrets} secrets. Old versions can be retired; see `stria kms status`."
            );
            (response, shown)
        }
        "retire" => {
            let ((name, escaped), (id, escaped_id)) = (invocation.name("NAME"), invocation.name("ID"));
            let next = if name == ROOT_KEY_NAME { " Its line can be removed from the key file." } else { "" };
            (
                invocation.call("DELETE", &format!("kms/{escaped}/versions/{escaped_id}"))?,
                format!("Retired version {id} of key {name}.{next}"),
            )
        }
        "rotate" => {
            let (name, escaped) = invocation.name("NAME");
            let shown = format!(
                "New objects use a new version of key {name}. To update existing ones: stria kms rewrap"
            );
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
            json!({ "name": name, "remote": remote, "key": key["key"], "version": version["id"], "active": version["active"], "rows": version["rows"] })
        })
    });
    table(
        &json!({ "keys": Vec::from_iter(rows) }),
        "keys",
        &["name", "remote", "key", "version", "active", "rows"],
    )
}
