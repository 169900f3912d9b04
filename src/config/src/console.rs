//! Options of the web console.

use super::resolve::{ConfigError, Reader};

/// The addresses of the web console.
#[derive(Clone, Debug)]
pub struct ConsoleConfig {
    /// The origin at which browsers reach the console, if it is not on the S3 port's host.
    pub origin: Option<String>,
    /// The origin at which browsers reach the S3 port; `None` derives it from the console's host.
    pub s3_origin: Option<String>,
}

/// The header that marks the console's requests to the S3 port and to the admin API.
pub const CONSOLE_HEADER: &str = "x-stria-console";

/// Returns the value of a `Host` header without its port.
#[must_use]
pub fn host_name(host: &str) -> &str {
    host.rsplit_once(':').filter(|(_, port)| !port.contains(']')).map_or(host, |(name, _)| name)
}

/// Returns `None` if the console is off.
pub(super) fn read(read: &Reader<'_>) -> Result<Option<ConsoleConfig>, ConfigError> {
    let origin = |name| match read.text(name) {
        None => Ok(None),
        Some(given) => match split_url(&given.0) {
            Some((origin, "")) => Ok(Some(origin)),
            _ => Reader::wrong(name, given, "use a URL without a path, such as https://example.com".into()),
        },
    };
    let config = ConsoleConfig { origin: origin("console-url")?, s3_origin: origin("console-s3-url")? };
    Ok(read.bool("console")?.then_some(config))
}

/// Splits an HTTP or HTTPS URL into its origin, as browsers write it (RFC 6454), and its path. The
/// origin contains nothing that could end a directive of a content security policy.
pub(super) fn split_url(url: &str) -> Option<(String, &str)> {
    let (scheme, rest) = url.trim_end_matches('/').split_once("://")?;
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let default_port = match scheme {
        "http" => ":80",
        "https" => ":443",
        _ => return None,
    };
    let authority = authority.strip_suffix(default_port).unwrap_or(authority).to_ascii_lowercase();
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
    (!authority.is_empty() && authority.bytes().all(is_valid))
        .then(|| (format!("{scheme}://{authority}"), path))
}

#[cfg(test)]
mod tests {
    use super::split_url;

    #[test]
    fn origins_are_normalized_as_in_browsers() {
        assert_eq!(split_url("https://Id.Example:443/main/"), Some(("https://id.example".into(), "/main")));
        assert_eq!(split_url("http://[::1]:9000"), Some(("http://[::1]:9000".into(), "")));
        for url in ["example.com", "ftp://example.com", "https://", "https://a; script-src *", "http://u@a"] {
            assert_eq!(split_url(url), None, "{url}");
        }
    }
}
