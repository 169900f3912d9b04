//! `[[identity]]` tables of the configuration file: further accounts beside root.
//!
//! Invariant: every identity has an access key and a secret key. No two identities share an access
//! key or an e-mail address, and only identities of one account share a canonical id. Read once at
//! start.

use std::{collections::BTreeSet, path::Path};

use serde::Deserialize;
use stria_base::Secret;

use super::resolve::ConfigError;

/// Longest access or secret key, in bytes.
const KEY_BYTES_MAX: usize = 128;
/// Shortest secret key, in bytes: a shorter one can be guessed, or is a placeholder.
const SECRET_BYTES_MIN: usize = 8;

/// Returns a hint if the access key is invalid. `/`, `,` and `=` are not allowed, because
/// signatures use them as delimiters.
pub(super) fn wrong_access_key(key: &str) -> Option<&'static str> {
    let is_good = is_key(key, 1) && !key.contains(['/', ',', '=']);
    (!is_good).then_some("use 1 to 128 printable ASCII characters without / , =")
}

/// Returns a hint if the secret key is invalid.
pub(super) fn wrong_secret_key(key: &str) -> Option<&'static str> {
    (!is_key(key, SECRET_BYTES_MIN)).then_some("use 8 to 128 printable ASCII characters")
}

fn is_key(text: &str, bytes_min: usize) -> bool {
    (bytes_min..=KEY_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// One identity of the configuration file, with defaults filled in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityConfig {
    /// The name of the identity.
    pub name: String,
    /// Access key with which the identity signs requests.
    pub access_key: String,
    /// Secret key that belongs to the access key.
    pub secret_key: Secret,
    /// Canonical user id, which grants and listings show; derived from the account or access key
    /// when the file gives none.
    pub canonical_id: String,
    /// Display name, which listings show beside the canonical id.
    pub display_name: String,
    /// E-mail address by which grants may name the identity; `None` when the file gives none.
    pub email: Option<String>,
    /// Account of the identity, or `None`: identities of one account own what any of them made.
    pub account: Option<String>,
    /// Tenant of the identity, which policies may name instead of the account; `None` when the file
    /// gives none.
    pub tenant: Option<String>,
    /// Whether the identity is the root user of its account.
    pub root: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    name: String,
    access_key: String,
    #[serde(default)]
    secret_key: String,
    secret_key_file: Option<std::path::PathBuf>,
    canonical_id: Option<String>,
    display_name: Option<String>,
    email: Option<String>,
    account: Option<String>,
    tenant: Option<String>,
    #[serde(default)]
    root: bool,
}

/// Derives a canonical id, 64 hex digits, from a text such as an account or access key. The same
/// text always gives the same id.
#[must_use]
pub fn canonical_id_of(text: &str) -> String {
    let word = |n: u64| stria_base::hash::hash64(n, text.as_bytes());
    format!("{:016x}{:016x}{:016x}{:016x}", word(1), word(2), word(3), word(4))
}

/// Parses the `[[identity]]` tables. `path` and `text` are those of the configuration file, and
/// `value` is its `identity` entry.
///
/// # Errors
/// `ConfigError::Identity`, with the table and the problem.
pub(super) fn parse(path: &Path, text: &str, value: toml::Value) -> Result<Vec<IdentityConfig>, ConfigError> {
    let line = |nth: usize| {
        let heads = text.lines().enumerate().filter(|(_, line)| line.trim_start().starts_with('['));
        let mut heads = heads.filter(|(_, line)| line.trim_matches(['[', ']', ' ']).starts_with("identity"));
        heads.nth(nth).map_or(1, |(at, _)| at + 1)
    };
    let wrong = |nth: usize, which: &str, why: String| ConfigError::Identity {
        path: path.to_owned(),
        line: line(nth),
        which: which.to_owned(),
        why,
    };
    let toml::Value::Array(tables) = value else {
        return Err(wrong(0, "identity", "write it as [[identity]], one table each".into()));
    };
    let mut all: Vec<IdentityConfig> = Vec::new();
    let mut taken = BTreeSet::new();
    for (nth, value) in tables.into_iter().enumerate() {
        let mut table: Table = value.try_into().map_err(|error: toml::de::Error| {
            wrong(nth, &format!("identity {}", nth + 1), error.message().trim().to_owned())
        })?;
        if let Some(file) = table.secret_key_file.take().filter(|_| table.secret_key.is_empty()) {
            table.secret_key = super::environment::read_secret("secret_key_file", file)?;
        }
        let identity = complete(table).map_err(|(name, why)| wrong(nth, &name, why))?;
        let ids = [
            Some(format!("access_key {}", identity.access_key)),
            Some(format!("canonical_id {}", identity.canonical_id)),
            identity.email.as_ref().map(|email| format!("email {email}")),
        ];
        for id in ids.into_iter().flatten() {
            // Identities of one account may share a canonical id, so it is no mistake when another
            // identity of the same account has the id already.
            let shared = id.starts_with("canonical_id")
                && all.iter().any(|other| {
                    other.canonical_id == identity.canonical_id
                        && other.account.is_some()
                        && other.account == identity.account
                });
            if !taken.insert(id.clone()) && !shared {
                return Err(wrong(nth, &identity.name, format!("{id} is already used by another identity")));
            }
        }
        all.push(identity);
    }
    Ok(all)
}

fn complete(table: Table) -> Result<IdentityConfig, (String, String)> {
    let Table {
        name, access_key, secret_key, canonical_id, display_name, email, account, tenant, root, ..
    } = table;
    // An empty text counts as no value. Otherwise two identities with an empty account would share
    // that account.
    let [canonical_id, email, account, tenant] = [canonical_id, email, account, tenant]
        .map(|text| text.map(|text| text.trim().to_owned()).filter(|text| !text.is_empty()));
    if name.is_empty() {
        return Err(("identity".into(), "the name is missing".to_owned()));
    }
    for (key, wrong) in
        [("access_key", wrong_access_key(&access_key)), ("secret_key", wrong_secret_key(&secret_key))]
    {
        if let Some(wanted) = wrong {
            return Err((name, format!("{key}: {wanted}")));
        }
    }
    let canonical_id =
        canonical_id.unwrap_or_else(|| canonical_id_of(account.as_deref().unwrap_or(&access_key)));
    let display_name = display_name.unwrap_or_else(|| name.clone());
    let secret_key = Secret(secret_key);
    Ok(IdentityConfig {
        name,
        access_key,
        secret_key,
        canonical_id,
        display_name,
        email,
        account,
        tenant,
        root,
    })
}
