//! Serves the web console: its files, which are embedded from the folder `src/console`, and its way
//! to the APIs of both ports.
//!
//! The files and `config.json` are public and contain no secrets. The console has no API of its
//! own: the browser signs requests as other clients do, and sends them to `s3/` and `admin/` below
//! the console's path. A proxy may change the host and the start of the path, so the signature
//! covers [`SIGNED_HOST`] and only the rest of the path. Runs on the thread of the admin port.

pub(super) mod forward;

use axum::{
    http::{HeaderValue, Method, Request, StatusCode, Uri, header},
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
/// The host that the console signs. It is reserved (RFC 2606), so it names no bucket or website.
const SIGNED_HOST: &str = "console.invalid";
const NOT_TLS: &str = "a server with a certificate serves S3 only over TLS\nhint: have the proxy connect to the admin port with https://";

/// An extension of the console's requests to the admin API.
#[derive(Clone, Copy)]
pub(super) struct FromConsole;

/// The part of the server that handles a request of the admin port.
pub(super) enum Destination {
    /// The console, which has this response.
    Console(Response),
    /// The admin API.
    AdminApi,
    /// The APIs of the S3 port.
    S3,
}

#[cfg(debug_assertions)]
macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(($name, concat!(env!("CARGO_MANIFEST_DIR"), "/../console/", $name))),*] };
}

#[cfg(not(debug_assertions))]
macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("../../console/", $name)))),*] };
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
    "lib/history.js",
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
    "pages/bucket-history.js",
    "pages/bucket-rules.js",
    "pages/bucket-settings.js",
    "pages/buckets.js",
    "pages/folders.js",
    "pages/history.js",
    "pages/hosts.js",
    "pages/identities.js",
    "pages/jobs.js",
    "pages/keys.js",
    "pages/ledgers.js",
    "pages/object.js",
    "pages/objects.js",
    "pages/overview.js",
    "pages/performance.js",
    "pages/policies.js",
    "pages/replication.js",
    "pages/sign-in.js",
    "pages/snapshot.js",
    "pages/undo.js",
];

/// The settings that the console's responses depend on.
#[derive(Clone)]
pub struct Console {
    options: ConsoleConfig,
    logins: LoginConfig,
    region: String,
    s3_port: u16,
    admin_port: u16,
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
            admin_port: config.admin_listen.port(),
            has_certificate: config.tls.is_some(),
        })
    }

    /// Finds the destination of a request. A call of an API gets back the host and the path that
    /// the browser has signed.
    pub(super) fn route(&self, request: &mut Request<()>) -> Destination {
        let (uri, prefix) = (request.uri().clone(), self.options.path.as_str());
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        // A proxy may or may not remove the path of the option `console-url`.
        let paths = || uri.path().strip_prefix(prefix).into_iter().chain([uri.path()]);
        let Some(name) = paths().find_map(|path| path.strip_prefix(PATH)) else {
            if !is_read || !paths().any(|path| ["", "/", PATH.trim_end_matches('/')].contains(&path)) {
                return Destination::AdminApi;
            }
            // The relative form also works below a path that the server does not know.
            let location = if prefix.is_empty() { PATH[1..].to_owned() } else { format!("{prefix}{PATH}") };
            return Destination::Console(Redirect::temporary(&location).into_response());
        };
        let lacks_tls = self.has_certificate && request.extensions().get::<OverTls>().is_none();
        let (destination, path) = match name.split_once('/') {
            Some(("s3", _)) if lacks_tls => {
                return Destination::Console(text(StatusCode::UPGRADE_REQUIRED, NOT_TLS));
            }
            Some(("s3", path)) => (Destination::S3, path),
            Some(("admin", path)) => (Destination::AdminApi, path),
            _ if !is_read => return Destination::AdminApi,
            // A proxy may have terminated TLS, and would be redirected forever.
            _ if lacks_tls && !is_forwarded(request.headers()) => {
                return Destination::Console(redirect_to_https(request));
            }
            _ => return Destination::Console(self.respond(name)),
        };
        let Some(signed) = signed_target(path, uri.query()) else {
            return Destination::Console(text(StatusCode::BAD_REQUEST, "the path is malformed"));
        };
        *request.uri_mut() = signed;
        request.headers_mut().insert(header::HOST, HeaderValue::from_static(SIGNED_HOST));
        request.extensions_mut().insert(FromConsole);
        destination
    }

    fn respond(&self, name: &str) -> Response {
        let headers = [
            ("content-security-policy", &*self.policy()),
            ("cache-control", "no-store"),
            ("cross-origin-opener-policy", "same-origin"),
            ("cross-origin-resource-policy", "same-origin"),
            ("referrer-policy", "no-referrer"),
        ];
        (headers, if name == "config.json" { self.settings() } else { Self::file(name) }).into_response()
    }

    fn settings(&self) -> Response {
        let oidc = self.logins.oidc.as_ref().map(|it| {
            let has_secret = it.client_secret.is_some();
            json!({ "issuer": it.issuer, "client": it.client, "scopes": it.scopes, "roles": it.roles, "hasSecret": has_secret })
        });
        let settings = json!({
            "signedHost": SIGNED_HOST,
            "s3Url": self.options.s3_origin,
            "s3Port": self.s3_port,
            "adminPort": self.admin_port,
            "region": self.region,
            "oidc": oidc,
            "hasLdap": self.logins.ldap.is_some(),
        });
        json(StatusCode::OK, &settings)
    }

    fn file(name: &str) -> Response {
        let name = if name.is_empty() { "index.html" } else { name };
        let Some(&(_, content)) = FILES.iter().find(|(known, _)| *known == name) else {
            return text(StatusCode::NOT_FOUND, "the console has no such file");
        };
        #[cfg(debug_assertions)]
        let content = match std::fs::read_to_string(content) {
            Ok(content) => content,
            Err(error) => {
                return text(StatusCode::INTERNAL_SERVER_ERROR, &format!("cannot read {content}: {error}"));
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

    /// Returns the content security policy. Objects can appear only as images and media, which run
    /// no scripts, and Trusted Types without a policy keep strings from being parsed as HTML.
    fn policy(&self) -> String {
        let provider = self.logins.oidc.as_ref().map(|oidc| format!(" {}", source(&oidc.origin)));
        format!(
            "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; media-src 'self'; \
             connect-src 'self'{}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
             require-trusted-types-for 'script'; trusted-types 'none'",
            provider.unwrap_or_default()
        )
    }
}

fn redirect_to_https(request: &Request<()>) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
    if host.is_empty() || !host.bytes().all(is_valid) {
        return text(StatusCode::BAD_REQUEST, "the Host header is missing or malformed");
    }
    Redirect::temporary(&format!("https://{host}{}", request.uri().path())).into_response()
}

/// Returns the target of an API call. Proxies decode paths, merge slashes and resolve dot segments,
/// which would change keys. The console therefore writes `~` for the `%` of such characters.
fn signed_target(path: &str, query: Option<&str>) -> Option<Uri> {
    let query = query.map(|query| format!("?{query}")).unwrap_or_default();
    format!("/{}{query}", path.replace('~', "%")).parse().ok()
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
