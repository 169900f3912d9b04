//! Changes of the tags of a user, role, policy or OIDC provider.
//!
//! A command names only the keys that it changes, so that concurrent commands keep each other's.

use std::collections::BTreeMap;

use crate::AccountError;

/// Maximum number of tags of one resource.
pub const TAGS_MAX: usize = 50;

/// The new value of some tags, by their keys. `None` removes a tag.
pub type TagChanges = BTreeMap<String, Option<String>>;

/// Whether two keys name the same tag. IAM ignores their case.
#[must_use]
pub fn is_same_tag(one: &str, other: &str) -> bool {
    one.to_lowercase() == other.to_lowercase()
}

pub(crate) fn change_tags(
    tags: &mut BTreeMap<String, String>,
    changes: &TagChanges,
) -> Result<(), AccountError> {
    tags.retain(|key, _| !changes.keys().any(|changed| is_same_tag(key, changed)));
    tags.extend(changes.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))));
    if tags.len() > TAGS_MAX {
        return Err(AccountError::Limit(format!("Cannot exceed quota for tags: {TAGS_MAX}")));
    }
    Ok(())
}
