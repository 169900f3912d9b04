//! Cross-origin resource sharing (CORS): finds the bucket rule for a request, and handles preflight
//! requests.
//!
//! A response names an origin only if a rule allows it. CORS grants no access; it only lets a
//! browser read a response that was authorized anyway. Runs on the accepting core.

use stria_bucket::cors::{Allowed, Cors, CorsRequest, METHODS};
use stria_http::Head;
use stria_meta::Bucket;
use stria_s3::{ErrorCode, S3Error};

use crate::{
    auth::request::Request,
    conn::{
        failure::Failure,
        reply::{Reply, field, write_cors},
    },
    context::CoreState,
};

/// The CORS rule that applies to a browser's request, for the headers of its response; `None`
/// without `Origin` or a matching rule.
pub fn of_request(state: &CoreState, bucket: Option<&Bucket>, head: &Head) -> Option<Allowed> {
    let origin = text(head, "origin")?;
    if head.method_bytes() == b"OPTIONS" {
        // `preflight` writes its own headers, and browsers reject repeated ones.
        return None;
    }
    // The header takes precedence in any request (S3 user guide, "Testing CORS"). Browsers do not
    // let a page set it.
    let method = head.get("access-control-request-method").unwrap_or(head.method_bytes());
    let method = std::str::from_utf8(method).ok()?;
    rules(state, bucket?)?.allowed(&CorsRequest { origin, method, headers: "" })
}

fn text<'h>(head: &'h Head, name: &str) -> Option<&'h str> {
    head.get(name).and_then(|value| std::str::from_utf8(value).ok())
}

fn rules<'a>(state: &'a CoreState, bucket: &'a Bucket) -> Option<&'a Cors> {
    bucket.settings.cors.as_ref().or(state.shared.default_cors.as_ref())
}

/// Handles a preflight request, which is unsigned, from the bucket's CORS rules alone.
pub fn preflight(request: &Request<'_>) -> Result<Reply, Failure> {
    let Request { head, route, to, .. } = request;
    let bad = |message| S3Error::new(ErrorCode::BadRequest, message);
    let origin = text(head, "origin").filter(|origin| !origin.is_empty());
    let origin = origin.ok_or_else(|| bad("Insufficient information. Origin request header needed."))?;
    let method = text(head, "access-control-request-method").filter(|name| METHODS.contains(name));
    let method = method.ok_or_else(|| bad("Invalid Access-Control-Request-Method"))?;
    let headers = text(head, "access-control-request-headers").unwrap_or_default();
    if route.bucket.is_none() {
        return Err(ErrorCode::AccessForbidden.into());
    }
    let Some(cors) = rules(request.state, request.bucket()?) else {
        let message = "CORSResponse: CORS is not enabled for this bucket. Allow the origin with \
                       `mc cors set` or `aws s3api put-bucket-cors`.";
        return Err(S3Error::new(ErrorCode::AccessForbidden, message).into());
    };
    let found = cors.allowed(&CorsRequest { origin, method, headers });
    let rule = found.ok_or(ErrorCode::AccessForbidden)?;
    Ok(to.empty(200, |out| {
        write_cors(out, &rule);
        if !rule.headers.is_empty() {
            field(out, "Access-Control-Allow-Headers", rule.headers.as_bytes());
        }
    }))
}
