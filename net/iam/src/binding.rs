//! Binds the users and roles that a resource policy names to their unique IDs.
//!
//! Invariant: a user or role created later under the same name inherits no permission. Source: IAM
//! user guide, "AWS JSON policy elements: Principal".

use std::collections::BTreeMap;

/// Unique IDs of users and roles, by [`crate::PrincipalPattern::binding_key`].
pub type PrincipalIds = BTreeMap<String, String>;

/// Separates a stored bucket policy from its bindings. A JSON document cannot contain it.
const SEPARATOR: char = '\0';

/// Takes the place of the bindings in a policy of MinIO, which names no users or roles.
pub(crate) const MINIO_MARK: &str = "minio";

/// Returns the stored form of a bucket policy that has the semantics of MinIO.
#[must_use]
pub fn mark_as_minio(document: &str) -> String {
    format!("{document}{SEPARATOR}{MINIO_MARK}")
}

/// Returns the stored form of a bucket policy: the document, followed by its bindings if it has
/// any.
#[must_use]
pub fn join_bindings(document: String, ids: &PrincipalIds) -> String {
    if ids.is_empty() {
        return document;
    }
    format!("{document}{SEPARATOR}{}", serde_json::json!(ids))
}

/// Splits the stored form of a bucket policy into the document and the JSON text of its bindings.
#[must_use]
pub fn split_bindings(stored: &str) -> (&str, &str) {
    stored.split_once(SEPARATOR).unwrap_or((stored, "{}"))
}
