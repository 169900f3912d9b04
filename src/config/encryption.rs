//! The options of encryption at rest.

use stria_base::Secret;

use super::{
    option_row::{Kind, OptionRow, row},
    resolve::{ConfigError, Reader},
};

const SECRET_KEY: &str = "kms-secret-key";

/// The keys of the table `[storage.encryption]`, and the options that they stand for.
pub(super) const NESTED_KEYS: [(&str, &str); 2] =
    [("storage.encryption.enabled", "encrypt-by-default"), ("storage.encryption.master_key", SECRET_KEY)];

/// Returns the variable of one of [`NESTED_KEYS`], such as `STRIA__STORAGE__ENCRYPTION__ENABLED`.
pub(super) fn nested_variable(key: &str) -> String {
    format!("STRIA__{}", key.to_uppercase().replace('.', "__"))
}

/// Their rows of the option table.
pub(super) const ENCRYPTION_OPTIONS: &[OptionRow] = &[
    row(
        "encryption-keys",
        "FILE",
        Kind::Path,
        "",
        "File of root keys for encryption at rest, one per line as 64 hex digits; new data uses the last key. By default encryption.keys in the data directory, created if missing",
    ),
    row(
        "encrypt-by-default",
        "BOOL",
        Kind::Bool,
        "false",
        "Encrypt each new object with SSE-S3, unless its request or its bucket names another method",
    ),
    row(
        SECRET_KEY,
        "NAME:KEY",
        Kind::Secret,
        "",
        "Root key of 32 bytes in Base64, which follows those of the key file and is never written to a drive. NAME counts as a --kms-key. A key of 64 hex digits needs no name",
    ),
    row(
        "kms-key",
        "NAME",
        Kind::Texts,
        "",
        "Allow this SSE-KMS key name in addition to aws/s3; the key is derived from the root keys. Repeat for several names",
    ),
    row(
        "kms-cache",
        "TIME",
        Kind::Duration { min_s: 1, max_s: 86_400 },
        "5m",
        "Time for which a key from an external key service is cached, and so the delay of its revocation",
    ),
];

/// Returns the name in `kms-secret-key` if it has one, and its key as a line of a key file.
pub(super) fn secret_key(read: &Reader<'_>) -> Result<Option<(Option<String>, Secret)>, ConfigError> {
    let Some((text, source)) = read.text(SECRET_KEY) else { return Ok(None) };
    if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(Some((None, Secret(text))));
    }
    let (name, key) = text.split_once(':').unwrap_or_default();
    let Some(key) = stria_http::base64::decode(key.as_bytes()).filter(|key| key.len() == 32) else {
        let wanted = "use 64 hex digits, or a name, a colon, and the output of `openssl rand -base64 32`";
        return Reader::wrong(SECRET_KEY, ("...".to_owned(), source), wanted.to_owned());
    };
    Ok(Some((Some(name.to_owned()), Secret(const_hex::encode(key)))))
}
