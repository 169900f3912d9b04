//! Entries of an LDAP directory, which MinIO's clients name by their distinguished names (DNs).
//!
//! A group of the directory gets its policies through a group below the path `/ldap/`, whose name
//! is its DN. A byte that IAM does not allow in names is written as `+` and two hex digits.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    external::External,
    index::Relation,
    record::{Entity, Kind},
    state::Account,
};

const GROUP_PATH: &str = "/ldap/";

/// An entry to look for in the directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectoryQuery {
    /// The user with this DN or login name.
    User(String),
    /// The group with this DN.
    Group(String),
}

/// An entry that the directory has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectoryEntry {
    /// A user who could sign in.
    User(External),
    /// A group, with its DN as the directory spells it.
    Group(String),
}

/// Returns `dn` in lower case, and without spaces after the commas between its parts.
#[must_use]
pub fn normalize(dn: &str) -> String {
    let (mut normal, mut is_escaped, mut is_at_start) = (String::new(), false, true);
    for letter in dn.to_lowercase().chars() {
        if !(is_at_start && letter == ' ') {
            normal.push(letter);
            is_at_start = !is_escaped && letter == ',';
            is_escaped = !is_escaped && letter == '\\';
        }
    }
    normal
}

pub(crate) fn group_name(dn: &str) -> String {
    let mut name = String::new();
    for byte in normalize(dn).bytes() {
        if byte.is_ascii_alphanumeric() || b"=,.@_-".contains(&byte) {
            name.push(byte.into());
        } else {
            name += &format!("+{byte:02x}");
        }
    }
    name
}

/// Returns a new group that stands for the directory's group `dn`. `id` is its unique id.
#[must_use]
pub fn new_group(dn: &str, id: String, now_ms: u64) -> Entity {
    Entity { name: group_name(dn), path: GROUP_PATH.to_owned(), id, created_ms: now_ms, ..Entity::default() }
}

/// Returns the normalized DN that `group` stands for, if any.
#[must_use]
pub fn group_dn(group: &Entity) -> Option<String> {
    if group.path != GROUP_PATH || !group.name.contains('=') {
        return None;
    }
    let mut pieces = group.name.split('+');
    let mut dn = pieces.next()?.as_bytes().to_vec();
    for piece in pieces {
        let (digits, rest) = piece.split_at_checked(2)?;
        dn.push(u8::from_str_radix(digits, 16).ok()?);
        dn.extend(rest.bytes());
    }
    String::from_utf8(dn).ok()
}

/// Returns the normalized DN of a user who has come from the directory.
#[must_use]
pub fn user_dn(user: &Entity) -> Option<String> {
    Some(normalize(user.external.as_ref()?.identity.values("ldap:user").first()?))
}

/// Returns the login names and the normalized DN of a user who has come from the directory.
pub fn user_names(user: &Entity) -> impl Iterator<Item = String> {
    let logins = user.external.iter().flat_map(|external| external.identity.values("ldap:username"));
    logins.cloned().chain(user_dn(user))
}

impl Account {
    /// Returns the users from the directory that have this DN or login name.
    pub fn directory_users<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Arc<Entity>> + use<'a> {
        self.linked(Relation::DirectoryName, &normalize(name), Kind::User, "")
    }

    /// Returns the group that stands for the directory's group `dn`.
    #[must_use]
    pub fn directory_group(&self, dn: &str) -> Option<&Arc<Entity>> {
        self.entity(Kind::Group, &group_name(dn)).filter(|group| group.path == GROUP_PATH)
    }
}
