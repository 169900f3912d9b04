//! A bucket's website configuration applied to a visit: whether it is redirected, and which key it
//! reads.
//!
//! Invariant: a location is made of bytes that can stand in a header, whatever key was asked for
//! and whatever the configuration holds. Source: S3 user guide, "Hosting a static website using
//! Amazon S3", and the API reference of PutBucketWebsite.

use stria_http::percent::{Keep, encode};

/// HTTP status of a redirect whose rule names no status, and of the response for an object that has
/// a redirect location.
pub const MOVED_STATUS: u16 = 301;
/// HTTP status of the redirect that adds a directory's missing slash.
const FOUND_STATUS: u16 = 302;

/// The website configuration of a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Website {
    /// Every visit is sent to another host.
    RedirectAll(Host),
    /// Objects of the bucket are the pages of the website.
    Pages {
        /// Name of the document that stands for a directory.
        index: String,
        /// Key of the document that is shown for errors which the visitor caused; `None` when there
        /// is none.
        error_document: Option<String>,
        /// Redirects, of which the first that matches counts.
        rules: Vec<RoutingRule>,
    },
}

/// The protocol and host to which a redirect leads; what is `None` stays as in the visitor's
/// request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Host {
    /// The protocol, `http` or `https`.
    pub protocol: Option<String>,
    /// The host name, with a port where it has one.
    pub name: Option<String>,
}

/// A routing rule of a website: when a redirect applies, and where it leads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutingRule {
    /// Prefix of the keys to which the redirect applies.
    pub prefix: String,
    /// HTTP status of the error for which the redirect applies; `None` when it applies before the
    /// object is looked up.
    pub error_status: Option<u16>,
    /// The host to which the redirect leads.
    pub host: Host,
    /// The key to which the redirect leads.
    pub key: ReplacedKey,
    /// HTTP status of the redirect, 301 to 399; `None` for [`MOVED_STATUS`].
    pub status: Option<u16>,
}

/// The key to which a redirect leads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ReplacedKey {
    /// The requested key.
    #[default]
    Same,
    /// A fixed key.
    With(String),
    /// The requested key, with the rule's prefix replaced by this text.
    Prefix(String),
}

/// The parts of a request that a website configuration tests.
#[derive(Clone, Copy, Debug)]
pub struct WebsiteRequest<'a> {
    /// The protocol of the request, `http` or `https`.
    pub scheme: &'static str,
    /// The value of the Host header, with its port.
    pub host: &'a [u8],
    /// The key that the path names, decoded; empty for `/`.
    pub key: &'a str,
}

/// The response that sends a visitor to another address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// HTTP status of the response, 301..=399.
    pub status: u16,
    /// The value of the Location header.
    pub location: Vec<u8>,
}

impl Website {
    /// The redirect for a visit, if the website redirects all visits or has a rule for this visit.
    /// `error_status` is the status of the failed response; `None` before the object was looked up.
    #[must_use]
    pub fn redirect(&self, visit: &WebsiteRequest<'_>, error_status: Option<u16>) -> Option<Redirect> {
        match self {
            Self::RedirectAll(host) => {
                let mut location = host.base(visit);
                encode(visit.key.as_bytes(), Keep::Slash, &mut location);
                Some(Redirect { status: MOVED_STATUS, location })
            }
            Self::Pages { rules, .. } => {
                let is_about = |rule: &&RoutingRule| {
                    rule.error_status == error_status && visit.key.starts_with(&rule.prefix)
                };
                rules.iter().find(is_about).map(|rule| rule.redirect(visit))
            }
        }
    }

    /// The key that a visit reads: for a key that ends in a slash, the index document below it.
    #[must_use]
    pub fn key(&self, visit: &WebsiteRequest<'_>) -> String {
        let is_directory = visit.key.is_empty() || visit.key.ends_with('/');
        if is_directory { format!("{}{}", visit.key, self.index()) } else { visit.key.to_owned() }
    }

    /// Key of the index document to try when a visit may lack a directory's last slash; `None` when
    /// it has the slash.
    #[must_use]
    pub fn index_below(&self, visit: &WebsiteRequest<'_>) -> Option<String> {
        let is_directory = visit.key.is_empty() || visit.key.ends_with('/');
        (!is_directory).then(|| format!("{}/{}", visit.key, self.index()))
    }

    /// The redirect that adds the missing slash, for a visit whose index document
    /// [`Self::index_below`] exists.
    #[must_use]
    pub fn with_slash(&self, visit: &WebsiteRequest<'_>) -> Redirect {
        let mut location = b"/".to_vec();
        encode(visit.key.as_bytes(), Keep::Slash, &mut location);
        // A location that begins with two slashes would name a host.
        if location.starts_with(b"//") {
            location.splice(..2, *b"/%2F");
        }
        location.push(b'/');
        Redirect { status: FOUND_STATUS, location }
    }

    /// Key of the document that is shown for errors which the visitor caused; `None` when there is
    /// none.
    #[must_use]
    pub fn error_document(&self) -> Option<&str> {
        match self {
            Self::Pages { error_document, .. } => error_document.as_deref(),
            Self::RedirectAll(_) => None,
        }
    }

    fn index(&self) -> &str {
        match self {
            Self::Pages { index, .. } => index,
            Self::RedirectAll(_) => "",
        }
    }
}

impl RoutingRule {
    fn redirect(&self, visit: &WebsiteRequest<'_>) -> Redirect {
        let mut location = self.host.base(visit);
        match &self.key {
            ReplacedKey::Same => encode(visit.key.as_bytes(), Keep::Slash, &mut location),
            ReplacedKey::With(key) => literal(key, &mut location),
            ReplacedKey::Prefix(prefix) => {
                literal(prefix, &mut location);
                let rest = visit.key.strip_prefix(&self.prefix).unwrap_or_default();
                encode(rest.as_bytes(), Keep::Slash, &mut location);
            }
        }
        Redirect { status: self.status.unwrap_or(MOVED_STATUS), location }
    }
}

impl Host {
    /// The start of the address to which a redirect leads: `protocol://host/`.
    fn base(&self, visit: &WebsiteRequest<'_>) -> Vec<u8> {
        let mut location = Vec::with_capacity(64 + visit.key.len());
        location.extend_from_slice(self.protocol.as_deref().unwrap_or(visit.scheme).as_bytes());
        location.extend_from_slice(b"://");
        match self.name.as_deref().filter(|name| !name.is_empty()) {
            Some(name) => literal(name, &mut location),
            None => location.extend_from_slice(visit.host),
        }
        location.push(b'/');
        location
    }
}

/// Appends text of the configuration unescaped, so that `#!/` and `?page=` work; only bytes that
/// cannot stand in a header are escaped.
fn literal(text: &str, out: &mut Vec<u8>) {
    for byte in text.bytes() {
        if byte.is_ascii_graphic() {
            out.push(byte);
        } else {
            encode(&[byte], Keep::Unreserved, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use stria_http::response::FieldValue;

    use super::*;

    fn visit(key: &str) -> WebsiteRequest<'_> {
        WebsiteRequest { scheme: "http", host: b"b.web:90", key }
    }

    fn pages(rules: Vec<RoutingRule>) -> Website {
        Website::Pages { index: "index.html".into(), error_document: None, rules }
    }

    #[test]
    fn directories_have_an_index() {
        let website = pages(Vec::new());
        assert_eq!(website.key(&visit("")), "index.html");
        assert_eq!(website.key(&visit("a/")), "a/index.html");
        assert_eq!(website.key(&visit("a")), "a");
        assert_eq!(website.index_below(&visit("a")).as_deref(), Some("a/index.html"));
        assert_eq!(website.index_below(&visit("a/")), None);
        assert_eq!(website.with_slash(&visit("a b")).location, b"/a%20b/");
        assert_eq!(website.with_slash(&visit("/evil.example")).location, b"/%2Fevil.example/");
    }

    proptest! {
        #[test]
        fn locations_can_stand_in_a_header(
            key in proptest::collection::vec(any::<char>(), 0..20),
            text in proptest::collection::vec(any::<char>(), 0..20),
        ) {
            let (key, text): (String, String) = (key.into_iter().collect(), text.into_iter().collect());
            let host = Host { name: Some(text.clone()), protocol: None };
            for rule in [
                RoutingRule { key: ReplacedKey::With(text.clone()), ..RoutingRule::default() },
                RoutingRule { key: ReplacedKey::Prefix(text.clone()), ..RoutingRule::default() },
                RoutingRule { host, ..RoutingRule::default() },
            ] {
                let website = pages(vec![rule]);
                let found = website.redirect(&visit(&key), None).expect("a rule for all");
                prop_assert!(FieldValue::new(&found.location).is_ok());
                prop_assert!(found.location.starts_with(b"http://"));
                if website.index_below(&visit(&key)).is_some() {
                    let found = website.with_slash(&visit(&key)).location;
                    prop_assert!(FieldValue::new(&found).is_ok() && !found.starts_with(b"//"));
                }
            }
        }
    }
}
