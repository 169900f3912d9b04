//! Browser forms for POST Object.

use std::fmt::Write;

use stria_s3::checksum::base64_encode;
use stria_sigv4::{SigningKey, sign::Signer};

use crate::*;

pub const BOUNDARY: &str = "----stria-form";

/// A form being put together.
pub struct Form {
    pub fields: Vec<(String, String)>,
    pub file: Option<Vec<u8>>,
}

impl Form {
    /// A form that the operator signed, with a policy of these conditions and of those that every
    /// form here needs.
    pub fn signed(bucket: &str, key: &str, conditions: &str) -> Self {
        Self::until("2099-01-01T00:00:00Z", bucket, key, conditions)
    }

    pub fn until(expiration: &str, bucket: &str, key: &str, conditions: &str) -> Self {
        Self::by(&signer(), expiration, bucket, key, conditions)
    }

    /// A form without policy and signature.
    pub fn unsigned(key: &str) -> Self {
        Self { fields: vec![("key".into(), key.into())], file: None }
    }

    /// A form with a policy that `signer` signed and that ends at `expiration`.
    pub fn by(signer: &Signer<'_>, expiration: &str, bucket: &str, key: &str, conditions: &str) -> Self {
        let bucket = bucket.trim_start_matches('/');
        let credential = format!("{}/20260101/us-east-1/s3/aws4_request", signer.access_key);
        let policy = format!(
            r#"{{"expiration":"{expiration}","conditions":[{{"bucket":"{bucket}"}},["starts-with","$key",""],{{"x-amz-algorithm":"AWS4-HMAC-SHA256"}},{{"x-amz-credential":"{credential}"}},{{"x-amz-date":"20260101T000000Z"}}{conditions}]}}"#
        );
        let policy = base64_encode(policy.as_bytes());
        let key_of_day = SigningKey::derive(signer.secret.as_bytes(), "20260101", "us-east-1", "s3");
        let signature = String::from_utf8(key_of_day.sign_hex(&[policy.as_bytes()]).to_vec()).expect("hex");
        let form = Self { fields: Vec::new(), file: None };
        form.with("key", key)
            .with("X-Amz-Algorithm", "AWS4-HMAC-SHA256")
            .with("X-Amz-Credential", &credential)
            .with("X-Amz-Date", "20260101T000000Z")
            .with("Policy", &policy)
            .with("X-Amz-Signature", &signature)
    }

    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.fields.push((name.into(), value.into()));
        self
    }

    pub fn file(mut self, content: impl Into<Vec<u8>>) -> Self {
        self.file = Some(content.into());
        self
    }

    pub fn bytes(&self) -> Vec<u8> {
        let mut text = String::new();
        for (name, value) in &self.fields {
            write!(
                text,
                "--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n"
            )
            .expect("into a string");
        }
        let mut out = text.into_bytes();
        if let Some(file) = &self.file {
            let head = format!(
                "--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"file\"; filename=\"C:\\photos\\me.jpg\"\r\nContent-Type: image/jpeg\r\n\r\n"
            );
            out.extend_from_slice(head.as_bytes());
            out.extend_from_slice(file);
            out.extend_from_slice(b"\r\n");
        }
        out.extend_from_slice(format!("--{BOUNDARY}--\r\n").as_bytes());
        out
    }

    pub fn post(&self, bucket: &str) -> Response {
        send(bucket, &self.bytes())
    }
}

pub fn send(bucket: &str, body: &[u8]) -> Response {
    let mut connection = Connection::open();
    let head = format!(
        "POST {bucket} HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: multipart/form-data; boundary={BOUNDARY}\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    connection.write(head.as_bytes());
    connection.write(body);
    connection.response("POST")
}
