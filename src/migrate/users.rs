//! Copies the users, groups, policies and service accounts of MinIO.
//!
//! MinIO exports them as an archive, which the destination imports in one atomic change. It
//! deletes no identities, but lists those that give more access than the archive does.

use serde_json::Value;

use crate::{
    Migration, MigrationError,
    client::{Product, Request, RequestError, S3Client},
    lock,
};

/// The lists in the response of an import, and the names of their items.
const KINDS: [(&str, &str); 7] = [
    ("policies", "policy"),
    ("users", "user"),
    ("groups", "group"),
    ("serviceAccounts", "service account"),
    ("userPolicies", "policies of user"),
    ("groupPolicies", "policies of group"),
    ("stsPolicies", "policies of external user"),
];

pub(crate) fn copy(migration: &Migration<'_>) -> Result<(), MigrationError> {
    if migration.is_from_minio() {
        return migration.tolerate("users".to_owned(), transfer(migration));
    }
    if migration.source_product != Product::Stria || may_have_users(migration.source) {
        let text = "are not copied, because only MinIO's admin API exports their secrets; if this is MinIO, \
            let its proxy pass /minio/admin/; otherwise create them again and add --no-users";
        migration.problem("users", text);
    }
    Ok(())
}

/// Asks a Stria server for the users of the caller's account.
fn may_have_users(store: &S3Client) -> bool {
    let mut request = Request::new("POST", "/")
        .header("content-type", "application/x-www-form-urlencoded")
        .body("Action=ListUsers&Version=2010-05-08&MaxItems=1");
    request.service = "iam";
    let Ok(response) = store.fetch(&request).and_then(|response| response.xml()) else { return true };
    let users = response.child("ListUsersResult").and_then(|result| result.child("Users"));
    users.is_none_or(|users| !users.children.is_empty())
}

fn transfer(migration: &Migration<'_>) -> Result<(), RequestError> {
    let archive = migration.source.fetch(&Request::new("GET", "/minio/admin/v3/export-iam"))?.body;
    // The archive does not name MinIO's root user. Permanent credentials that it does not list
    // can only be root's.
    let root = migration.source.session_token.is_none().then_some(&*migration.source.credentials.access_key);
    let import = Request::new("PUT", "/minio/admin/v3/import-iam-v2").query_if("root", root).body(archive);
    let result = migration.destination.fetch(&import)?.json();
    let items = |outcome: &str, list: &str| result[outcome][list].as_array().cloned().unwrap_or_default();
    for (list, kind) in KINDS {
        for failed in items("failed", list) {
            let text = |field| Value::as_str(&failed[field]).unwrap_or_default().to_owned();
            migration.problem(format!("{kind} {}", text("name")), text("reason"));
        }
    }
    for item in result["surplus"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        if migration.options.kept.iter().any(|kept| kept == item) {
            migration.note(item, "exists only at the destination, and is kept");
        } else {
            migration.problem(item, "exists only at the destination; remove it there, or name it in --keep");
        }
    }
    for (list, kind) in &KINDS[..4] {
        lock(&migration.report).identities.insert(kind, items("added", list).len());
    }
    for (old, new) in result["renamedPolicies"].as_object().into_iter().flatten() {
        migration.note(
            format!("policy {old}"),
            format!("differs from the built-in policy, and is now named {new}"),
        );
    }
    Ok(())
}
