//! Presigned URLs allow what was signed, for as long as was signed, and nothing else (B-04 in
//! docs/reference/features.md).

use stria_harness::{
    server::{ACCESS_KEY, SECRET_KEY},
    *,
};
use stria_sigv4::sign::Request as Signable;

use super::signature_v2::signature_v2;

fn presign(method: &'static str, target: &str, expires_s: u64, unix_s: u64) -> String {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let headers = vec![("host".to_owned(), "127.0.0.1".to_owned())];
    let request = Signable { method, path, query, headers };
    format!("{path}?{}", signer().presign(&request, expires_s, unix_s).expect("a decodable target"))
}

fn plain(method: &str, target: &str, body: &[u8]) -> Response {
    let head =
        format!("{method} {target} HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: {}\r\n\r\n", body.len());
    let mut connection = Connection::open();
    connection.write(&[head.as_bytes(), body].concat());
    connection.response(method)
}

#[test]
fn presigned_put_and_get_work() {
    let target = bucket("presigned") + "/a%20key%2B";
    let data = body(50_000, 1);
    plain("PUT", &presign("PUT", &target, 60, now()), &data).expect(200);
    plain("GET", &presign("GET", &target, 60, now()), b"").expect(200).expect_body(&data);
    let url = presign("GET", &format!("{target}?response-content-type=x%2Fy"), 60, now());
    assert_eq!(plain("GET", &url, b"").expect(200).must("content-type"), "x/y");
    plain("HEAD", &presign("HEAD", &target, 60, now()), b"").expect(200);
    plain("DELETE", &presign("DELETE", &target, 60, now()), b"").expect(204);
}

#[test]
fn url_is_valid_only_until_it_expires() {
    let target = bucket("presigned-time") + "/key";
    put(&target, "x").expect(200);
    plain("GET", &presign("GET", &target, 60, now() - 61), b"").expect_error(403, "AccessDenied");
    plain("GET", &presign("GET", &target, 600, now() - 500), b"").expect(200);
    plain("GET", &presign("GET", &target, 7 * 24 * 3600, now()), b"").expect(200);
    plain("GET", &presign("GET", &target, 7 * 24 * 3600 + 1, now()), b"")
        .expect_error(400, "AuthorizationQueryParametersError");
}

#[test]
fn url_allows_only_the_signed_request() {
    let target = bucket("presigned-only") + "/key";
    put(&target, "x").expect(200);
    put(&(target.clone() + "2"), "x").expect(200);
    let url = presign("GET", &target, 60, now());
    plain("DELETE", &url, b"").expect_error(403, "SignatureDoesNotMatch");
    plain("GET", &url.replace("/key?", "/key2?"), b"").expect_error(403, "SignatureDoesNotMatch");
    plain("GET", &(url.clone() + "&response-content-type=a"), b"").expect_error(403, "SignatureDoesNotMatch");
    plain("GET", &url.replace("Expires=60", "Expires=61"), b"").expect_error(403, "SignatureDoesNotMatch");
    plain("GET", &url[..url.len() - 1], b"").expect_error(400, "AuthorizationQueryParametersError");
    plain("GET", &url, b"").expect(200);
}

/// SDKs put the headers that they sign into the URL as parameters. Regression: the server ignored
/// them, so an object was overwritten in spite of `If-None-Match`.
#[test]
fn query_parameters_act_as_headers() {
    let target = bucket("presigned-headers") + "/key";
    let url = |query: &str| presign("PUT", &format!("{target}?{query}"), 60, now());
    plain("PUT", &url("x-amz-meta-user=42&x-amz-storage-class=STANDARD_IA&If-None-Match=%2A"), b"one")
        .expect(200);
    let found = head(&target).expect(200);
    assert_eq!((found.must("x-amz-meta-user"), found.must("x-amz-storage-class")), ("42", "STANDARD_IA"));
    plain("PUT", &url("If-None-Match=%2A"), b"two").expect_error(412, "PreconditionFailed");
    plain("PUT", &url("x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-tagging=a%3D1"), b"three").expect(200);
    assert_eq!(head(&target).expect(200).header("x-amz-tagging-count"), None);
}

/// Regression: a URL with `x-amz-signature` in lower case was valid, but the headers among its
/// parameters were ignored. This let the holder of a URL remove a signed condition.
#[test]
fn conditions_hold_with_a_lower_case_signature_parameter() {
    let target = bucket("presigned-spelling") + "/key";
    put(&target, "mine").expect(200);
    let url = presign("PUT", &format!("{target}?If-None-Match=%2A"), 60, now());
    plain("PUT", &url, b"theirs").expect_error(412, "PreconditionFailed");
    let spelt = url.replace("X-Amz-Signature", "x-amz-signature");
    plain("PUT", &spelt, b"theirs").expect_error(400, "AuthorizationQueryParametersError");
    get(&target).expect(200).expect_body(b"mine");
}

/// Regression: a header that was not signed replaced the condition that was signed with the URL.
#[test]
fn headers_do_not_replace_signed_conditions() {
    let target = bucket("presigned-conditions") + "/key";
    put(&target, "mine").expect(200);
    let mut request = put(&(target.clone() + "?If-Match=%22other%22"), "theirs").presigned();
    let send = |request: &Request| {
        let (head, body) = request.unsigned_parts();
        let mut connection = Connection::open();
        connection.write(&[head, body].concat());
        connection.response("PUT")
    };
    send(&request).expect_error(412, "PreconditionFailed");
    request = request.with("if-match", "*");
    send(&request).expect_error(400, "InvalidArgument");
    get(&target).expect(200).expect_body(b"mine");
}

/// A presigned URL of signature version 2. `headers` are signed, too, and become parameters of the
/// URL.
pub fn presign_v2(method: &str, target: &str, headers: &[(&str, &str)]) -> String {
    let expires = now() + 60;
    let lines: String = headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let text = format!("{method}\n\n\n{expires}\n{lines}{target}");
    let signature =
        signature_v2(SECRET_KEY, &text).replace('+', "%2B").replace('/', "%2F").replace('=', "%3D");
    let parameters: String = headers.iter().map(|(name, value)| format!("&{name}={value}")).collect();
    format!("{target}?AWSAccessKeyId={ACCESS_KEY}&Expires={expires}&Signature={signature}{parameters}")
}

/// Signature version 2 does not cover query parameters that are younger than itself. Regression:
/// with a URL to write an object one could also lock the object for years, and to a URL with a
/// grant one could add another grant.
#[test]
fn sigv2_url_allows_only_the_signed_request() {
    put("/presigned-v2", "").with("x-amz-bucket-object-lock-enabled", "true").expect(200);
    let target = "/presigned-v2/key";
    let url = presign_v2("PUT", target, &[("x-amz-meta-a", "1")]);
    plain("PUT", &url, b"x").expect(200);
    let lock = "<Retention><Mode>COMPLIANCE</Mode><RetainUntilDate>2099-01-01T00:00:00Z</RetainUntilDate></Retention>";
    plain("PUT", &format!("{url}&retention"), lock.as_bytes()).expect_error(403, "AccessDenied");
    plain("PUT", &format!("{url}&legal-hold"), b"<LegalHold><Status>ON</Status></LegalHold>")
        .expect_error(403, "AccessDenied");
    get(&format!("{target}?retention")).expect_error(404, "NoSuchObjectLockConfiguration");
    for more in ["&x-amz-meta-a=2", "&X-Amz-Meta-A=2"] {
        assert!(plain("PUT", &format!("{url}{more}"), b"x").status >= 400, "{more}");
    }
    assert_eq!(head(target).expect(200).must("x-amz-meta-a"), "1");
    // boto3 signs the path of a bucket with a slash at its end, but sends the request without this
    // slash.
    let signed = presign_v2("GET", "/presigned-v2/", &[]);
    plain("GET", &signed.replacen("v2/", "v2", 1), b"").expect(200);
    let list = presign_v2("GET", "/presigned-v2", &[]);
    plain("GET", &format!("{list}&list-type=2"), b"").expect(200);
    plain("GET", &format!("{list}&encryption"), b"").expect_error(403, "AccessDenied");
}
