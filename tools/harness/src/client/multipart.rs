//! Requests of multipart uploads.

use crate::*;

pub const PART_BYTES: usize = 5 << 20;

pub fn create(target: &str) -> String {
    post(&format!("{target}?uploads"), "").expect(200).element("UploadId").expect("an upload id")
}

pub fn part(target: &str, id: &str, number: u32, data: &[u8]) -> String {
    let request =
        put(&format!("{target}?partNumber={number}&uploadId={id}"), data).payload(Payload::Unsigned);
    request.expect(200).must("etag").to_owned()
}

pub fn complete(target: &str, id: &str, parts: &[(u32, &str)]) -> Request {
    let part = |(number, etag): &(u32, &str)| {
        format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>")
    };
    let parts: String = parts.iter().map(part).collect();
    post(
        &format!("{target}?uploadId={id}"),
        format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"),
    )
}
