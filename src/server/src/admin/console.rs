//! Serves the files of the web console, which are embedded from the folder `src/console`.
//!
//! The files and `config.json` are public and contain no secrets. The console has no API of its
//! own: the browser signs requests to the S3 port and to the admin API, as other clients do. The
//! content security policy confines it to those and to the identity provider. Runs on the thread of
//! the admin port.

use axum::{
    http::{Method, Request, StatusCode, header},
    response::{IntoResponse, Redirect, Response},
};
use serde_json::json;
use stria_config::{
    Config,
    console::{ConsoleConfig, host_name},
    logins::LoginConfig,
};

use super::{access::is_forwarded, json, text, transport::OverTls};

/// The path of the console on the admin port.
pub const PATH: &str = "/console/";

#[cfg(debug_assertions)]
macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(($name, concat!(env!("CARGO_MANIFEST_DIR"), "/../console/", $name))),*] };
}

#[cfg(not(debug_assertions))]
macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("../../../console/", $name)))),*] };
}

/// The name and content of each file. A development build has the path instead of the content, so
/// that an edit of the console needs no rebuild.
const FILES: &[(&str, &str)] = embed![
    "app.js",
    "icon.svg",
    "index.html",
    "style/base.css",
    "style/components.css",
    "style/layout.css",
    "lib/api.js",
    "lib/chart.js",
    "lib/dom.js",
    "lib/form.js",
    "lib/format.js",
    "lib/icons.js",
    "lib/merkle.js",
    "lib/metrics.js",
    "lib/oidc.js",
    "lib/permissions.js",
    "lib/session.js",
    "lib/sha256.js",
    "lib/sigv4.js",
    "lib/tar.js",
    "lib/uploads.js",
    "lib/widgets.js",
    "lib/xml.js",
    "pages/access-check.js",
    "pages/bucket-rules.js",
    "pages/bucket-settings.js",
    "pages/buckets.js",
    "pages/folders.js",
    "pages/identities.js",
    "pages/jobs.js",
    "pages/keys.js",
    "pages/ledgers.js",
    "pages/nodes.js",
    "pages/object.js",
    "pages/objects.js",
    "pages/overview.js",
    "pages/performance.js",
    "pages/policies.js",
    "pages/replication.js",
    "pages/sign-in.js",
    "pages/undo.js",
];

/// The settings that the console's responses depend on.
#[derive(Clone)]
pub struct Console {
    options: ConsoleConfig,
    logins: LoginConfig,
    region: String,
    s3_port: u16,
    has_certificate: bool,
}

impl Console {
    /// Returns `None` if the console is off.
    #[must_use]
    pub fn new(config: &Config, s3_port: u16) -> Option<Self> {
        let (options, region) = (config.console.clone()?, config.region.clone());
        Some(Self {
            options,
            logins: config.logins.clone(),
            region,
            s3_port,
            has_certificate: config.tls.is_some(),
        })
    }

    /// Responds to a request for the console; `None` for any other request.
    pub(crate) fn respond<B>(&self, request: &Request<B>) -> Option<Response> {
        let (path, headers) = (request.uri().path(), request.headers());
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            return None;
        }
        if path == "/" || path == PATH.trim_end_matches('/') {
            return Some(Redirect::temporary(PATH).into_response());
        }
        let name = path.strip_prefix(PATH)?;
        let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
        if host.is_empty() || !host.bytes().all(is_valid) {
            return Some(text(StatusCode::BAD_REQUEST, "the Host header is missing or malformed"));
        }
        // A proxy may have terminated TLS, and would be redirected forever.
        if self.has_certificate && request.extensions().get::<OverTls>().is_none() && !is_forwarded(headers) {
            return Some(Redirect::temporary(&format!("https://{host}{PATH}")).into_response());
        }
        let s3 = self.s3_origin(host);
        let headers = [
            ("content-security-policy", &*self.policy(&s3)),
            ("cache-control", "no-store"),
            ("cross-origin-opener-policy", "same-origin"),
            ("cross-origin-resource-policy", "same-origin"),
            ("referrer-policy", "no-referrer"),
        ];
        Some((headers, self.file(name, &s3)).into_response())
    }

    fn file(&self, name: &str, s3: &str) -> Response {
        if name == "config.json" {
            let oidc = self.logins.oidc.as_ref().map(|it| {
                let has_secret = it.client_secret.is_some();
                json!({ "issuer": it.issuer, "client": it.client, "scopes": it.scopes, "roles": it.roles, "hasSecret": has_secret })
            });
            let has_ldap = self.logins.ldap.is_some();
            return json(
                StatusCode::OK,
                &json!({ "s3": s3, "region": self.region, "oidc": oidc, "hasLdap": has_ldap }),
            );
        }
        let name = if name.is_empty() { "index.html" } else { name };
        let Some(&(_, content)) = FILES.iter().find(|(known, _)| *known == name) else {
            return text(StatusCode::NOT_FOUND, "the console has no such file");
        };
        #[cfg(debug_assertions)]
        let content = match std::fs::read_to_string(content) {
            Ok(content) => content,
            Err(error) => {
                return text(StatusCode::INTERNAL_SERVER_ERROR, &format!("cannot read {name}: {error}"));
            }
        };
        let content_type = match name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/javascript; charset=utf-8",
        };
        ([(header::CONTENT_TYPE, content_type)], content).into_response()
    }

    /// Returns the origin of the S3 port for a browser that has reached the console at `host`.
    fn s3_origin(&self, host: &str) -> String {
        let scheme = if self.has_certificate { "https" } else { "http" };
        let derived = || format!("{scheme}://{}:{}", host_name(host), self.s3_port);
        self.options.s3_origin.clone().unwrap_or_else(derived)
    }

    /// Returns the content security policy. Objects can appear only as images and media, which run
    /// no scripts, and Trusted Types without a policy keep strings from being parsed as HTML.
    fn policy(&self, s3: &str) -> String {
        let s3 = source(s3);
        let provider = self.logins.oidc.as_ref().map(|oidc| format!(" {}", source(&oidc.origin)));
        format!(
            "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' {s3}; media-src {s3}; \
             connect-src 'self' {s3}{}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
             require-trusted-types-for 'script'; trusted-types 'none'",
            provider.unwrap_or_default()
        )
    }
}

/// Converts an origin to a source of a content security policy. That grammar has neither IPv6
/// addresses nor underscores, so for such hosts only the scheme and the port are restricted.
fn source(origin: &str) -> String {
    match origin.split_once("://") {
        Some((scheme, host)) if host.contains(['[', '_']) => {
            format!("{scheme}://*{}", &host[host_name(host).len()..])
        }
        _ => origin.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::source;

    #[test]
    fn hosts_that_a_policy_cannot_name_become_wildcards() {
        assert_eq!(source("https://s3.example.com:9000"), "https://s3.example.com:9000");
        assert_eq!(source("http://[::1]:9000"), "http://*:9000");
        assert_eq!(source("https://my_store"), "https://*");
    }
}
