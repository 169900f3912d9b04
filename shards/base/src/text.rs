//! Wording that messages and reports share.

/// Formats an exact count with the words that agree with it: `1 entry is`, `2 entries are`.
#[must_use]
pub fn counted(count: impl std::fmt::Display, one: &str, many: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { one } else { many })
}
