//! Requests to MinIO's admin API.

use serde_json::Value;
use stria_s3::checksum::{Algorithm, Hasher};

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

/// Returns a ZIP archive of one uncompressed file. Source: PKWARE's APPNOTE.TXT, section 4.3.
pub fn zip_archive(name: &str, content: &[u8]) -> Vec<u8> {
    let mut crc = Hasher::of(Algorithm::Crc32, content).digest.as_bytes().to_vec();
    crc.reverse();
    let length = |bytes: &[u8]| (bytes.len() as u32).to_le_bytes();
    let name = name.as_bytes();
    let size = length(content);
    // Both headers have these fields, from the version needed to the length of the extra field.
    let common: &[&[u8]] = &[&[20], &[0; 9], &crc, &size, &size, &length(name)];
    let common = common.concat();
    let file: &[&[u8]] = &[b"PK\x03\x04", &common, name, content];
    let file = file.concat();
    let directory: &[&[u8]] = &[b"PK\x01\x02", &[20, 0], &common, &[0; 14], name];
    let directory = directory.concat();
    let end: &[&[u8]] =
        &[b"PK\x05\x06", &[0; 4], &[1, 0, 1, 0], &length(&directory), &length(&file), &[0; 2]];
    [file, directory, end.concat()].concat()
}
