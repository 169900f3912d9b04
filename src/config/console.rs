//! Options of the web console.

use super::resolve::{ConfigError, Reader};

/// The addresses of the web console.
#[derive(Clone, Debug)]
pub struct ConsoleConfig {
    /// The origin at which browsers reach the admin port, if the options name it.
    pub origin: Option<String>,
    /// The path of the admin port at that origin. It is empty, or has a slash only at the start of
    /// each segment.
    pub path: String,
    /// The origin at which clients reach the S3 port, if the options name it.
    pub s3_origin: Option<String>,
}

/// Returns the value of a `Host` header without its port.
#[must_use]
pub fn host_name(host: &str) -> &str {
    host.rsplit_once(':').filter(|(_, port)| !port.contains(']')).map_or(host, |(name, _)| name)
}

/// Returns `None` if the console is off.
pub(super) fn read(read: &Reader<'_>) -> Result<Option<ConsoleConfig>, ConfigError> {
    let url = |name, is_allowed: fn(&str) -> bool, hint: &str| match read.text(name) {
        None => Ok(None),
        Some(given) => match split_url(&given.0) {
            Some((origin, path)) if is_allowed(path) => Ok(Some((origin, path.to_owned()))),
            _ => Reader::wrong(name, given, hint.into()),
        },
    };
    let own = url("console-url", is_plain_path, "use a URL such as https://example.com/stria")?;
    let s3 = url("console-s3-url", str::is_empty, "use a URL without a path, such as https://example.com")?;
    let (origin, path) = own.unzip();
    let config = ConsoleConfig { origin, path: path.unwrap_or_default(), s3_origin: s3.map(|(it, _)| it) };
    Ok(read.bool("console")?.then_some(config))
}

/// Whether browsers and proxies leave a path as it is.
fn is_plain_path(path: &str) -> bool {
    path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte))
        && path.split('/').skip(1).all(|segment| !matches!(segment, "" | "." | ".."))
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
    use super::{is_plain_path, split_url};

    #[test]
    fn the_path_of_the_console_cannot_redirect_elsewhere() {
        assert!(["", "/stria", "/ops/s3-1.0"].into_iter().all(is_plain_path));
        for path in ["//example.com", "/a/../b", "/a?b", "/a#b", "/a b", "/\\example.com"] {
            assert!(!is_plain_path(path), "{path}");
        }
    }

    #[test]
    fn origins_are_normalized_as_in_browsers() {
        assert_eq!(split_url("https://Id.Example:443/main/"), Some(("https://id.example".into(), "/main")));
        assert_eq!(split_url("http://[::1]:9000"), Some(("http://[::1]:9000".into(), "")));
        for url in ["example.com", "ftp://example.com", "https://", "https://a; script-src *", "http://u@a"] {
            assert_eq!(split_url(url), None, "{url}");
        }
    }
}
