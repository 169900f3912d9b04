//! Requests to MinIO's admin API.

use serde_json::Value;

use crate::*;

/// A call of the admin API.
pub fn call(method: &'static str, target: &str, body: &str) -> Request {
    request(method, &format!("/minio/admin/v3/{target}")).body(body)
}

/// A call whose body is encrypted for the caller's secret key.
pub fn sealed(method: &'static str, target: &str, secret: &str, body: &Value) -> Request {
    request(method, &format!("/minio/admin/v3/{target}"))
        .body(stria_madmin::seal(secret, body.to_string().as_bytes()))
}

pub fn opened(response: &Response, secret: &str) -> Value {
    let text = stria_madmin::open(secret, &response.body).expect("encrypted for the caller");
    serde_json::from_slice(&text).expect("JSON")
}
