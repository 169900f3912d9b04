//! Formats and parses version ids as S3 clients see them.

use stria_engine::object::{Version, VersionId, VersionSelector};
use stria_s3::S3Error;

/// A version id as clients see it: 32 hex digits, or `null`.
pub fn print_version(version: Version) -> String {
    if version.is_null { "null".to_owned() } else { const_hex::encode(version.id.0.to_be_bytes()) }
}

/// Parses the version id of a request; a request without one means the current version.
///
/// # Errors
/// `InvalidArgument` for a text that is no version id of this server.
pub fn parse_version(text: Option<&str>) -> Result<VersionSelector, S3Error> {
    let Some(text) = text else { return Ok(VersionSelector::Current) };
    if text == "null" {
        return Ok(VersionSelector::Null);
    }
    let hex = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let id = u128::from_str_radix(text, 16).ok().filter(|_| hex);
    let bad = || S3Error::argument("Invalid version id specified", "versionId", text.as_bytes());
    id.map(|id| VersionSelector::Id(VersionId(id))).ok_or_else(bad)
}
