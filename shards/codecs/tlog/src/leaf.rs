//! The leaf of a ledger entry. It is one line, and is hashed with its line feed:
//!
//! ```text
//! stria-ledger/v1 put|delete KEY SIZE SHA256_HEX UNIX_MS
//! ```

use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::{Hash, VerifyError, decimal};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The statement that a key was given a value, or was deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// Whether the entry is a deletion, whose value is empty.
    pub is_delete: bool,
    /// The key.
    pub key: Vec<u8>,
    /// The length of the value, in bytes.
    pub size: u64,
    /// The SHA-256 of the value.
    pub sha256: Hash,
    /// The time of the write, in milliseconds since 1970.
    pub time_ms: u64,
}

impl Leaf {
    /// Parses a leaf.
    ///
    /// # Errors
    /// Unless `line` is exactly what some leaf prints as.
    pub fn parse(line: &[u8]) -> Result<Self, VerifyError> {
        let parse = || {
            let fields: Vec<&str> = str::from_utf8(line).ok()?.trim_end().split(' ').collect();
            let [_, action, key, size, sha256, time_ms] = fields[..] else { return None };
            Some(Self {
                is_delete: action == "delete",
                key: percent_decode_str(key).collect(),
                size: decimal(size)?,
                sha256: const_hex::decode_to_array(sha256).ok()?,
                time_ms: decimal(time_ms)?,
            })
        };
        parse().filter(|leaf| leaf.to_string().as_bytes() == line).ok_or(VerifyError::Malformed("leaf"))
    }
}

impl fmt::Display for Leaf {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (action, key) =
            (if self.is_delete { "delete" } else { "put" }, percent_encode(&self.key, ESCAPED));
        writeln!(
            out,
            "stria-ledger/v1 {action} {key} {} {} {}",
            self.size,
            const_hex::encode(self.sha256),
            self.time_ms
        )
    }
}
