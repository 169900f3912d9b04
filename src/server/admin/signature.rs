//! Verifies the signatures of admin requests: AWS SigV4 with a separate service name, so that a
//! signed S3 request cannot be replayed here.
//!
//! Only header signatures are accepted, because presigned URLs end up in logs. Runs on the control
//! thread.

use hyper::Request;
use stria_api::SERVICE;
use stria_sigv4::{Authenticated, KeyCache, RegionPolicy, SecretSource, Verified, VerifyOptions, verify};

/// Seconds since 1970.
pub fn now_unix_s() -> u64 {
    stria_peer::clock::now_ms() / 1_000
}

/// Converts a request to the form in which signatures are verified; `None` if it is malformed.
pub fn head_of<B>(request: &Request<B>) -> Option<stria_http::Head> {
    let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
    let mut head = format!("{} {target} HTTP/1.1\r\n", request.method()).into_bytes();
    for (name, value) in request.headers() {
        head.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    head.extend(b"\r\n");
    Some(stria_http::head::parse(&head).ok()??.0)
}

/// Returns the signer of a request that was signed with one of these secrets in the last 15
/// minutes.
pub fn signer<B>(request: &Request<B>, secrets: &dyn SecretSource) -> Option<Verified> {
    let head = head_of(request)?;
    let options = VerifyOptions {
        now_unix_s: now_unix_s(),
        region: RegionPolicy::Any,
        service: SERVICE,
        virtual_bucket: None,
        refuses_v2: true,
        accepts_header_v2: false,
    };
    match verify(&mut KeyCache::new(), secrets, &head, &options) {
        Ok(Authenticated::Signed(verified)) if !verified.presigned => Some(verified),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use stria_sigv4::{
        OneKey,
        sign::{Request as Unsigned, Signer},
    };

    use super::*;

    /// A request that was signed for `service`, but has the target `target`.
    fn signed(
        service: &str,
        (access_key, secret): (&str, &str),
        (method, path, query): (&str, &str, &str),
        target: &str,
    ) -> Request<()> {
        let headers = vec![("host".to_owned(), "127.0.0.1:8001".to_owned())];
        let mut unsigned = Unsigned { method, path, query, headers };
        let signer = Signer { access_key, secret, region: "us-east-1", service, session_token: None };
        signer.sign(&mut unsigned, "UNSIGNED-PAYLOAD", now_unix_s()).expect("signs");
        let mut request = Request::builder().method(method).uri(target);
        for (name, value) in &unsigned.headers {
            request = request.header(name, value);
        }
        request.body(()).expect("a request")
    }

    #[test]
    fn signature_needs_the_secret_and_the_admin_service() {
        const PATH: &str = "/cluster/nodes/3";
        let (good, other) = ("a".repeat(40), "b".repeat(40));
        let key = OneKey { access_key: "ROOT", secret: &good };
        let is_signed = |service: &str, credentials: (&str, &str), target: &str| {
            signer(&signed(service, credentials, ("DELETE", PATH, ""), target), &key).is_some()
        };
        assert!(is_signed(SERVICE, ("ROOT", &good), PATH));
        assert!(!is_signed(SERVICE, ("ROOT", &good), "/cluster/nodes/2"), "another drive");
        assert!(!is_signed(SERVICE, ("ROOT", &other), PATH));
        assert!(!is_signed(SERVICE, ("USER", &good), PATH));
        assert!(!is_signed("s3", ("ROOT", &good), PATH), "a request for S3");
        assert!(signer(&Request::delete(PATH).body(()).expect("a request"), &key).is_none());
    }
}
