//! Requests of S3 Select, and a decoder of its event stream.

use stria_s3::checksum::{Algorithm, Hasher};

use crate::{Request, Response, post};

pub fn select_with(target: &str, sql: &str, input: &str, more: &str) -> Request {
    let xml = format!(
        "<SelectObjectContentRequest><Expression>{sql}</Expression><ExpressionType>SQL</ExpressionType>\
         <InputSerialization>{input}</InputSerialization><OutputSerialization><CSV/></OutputSerialization>\
         {more}</SelectObjectContentRequest>"
    );
    post(&format!("{target}?select&select-type=2"), xml)
}

pub fn select(target: &str, sql: &str, input: &str) -> Request {
    select_with(target, sql, input, "")
}

/// Decodes an event stream and verifies its checksums. Returns the event type or error code of each
/// message, with its payload.
pub fn messages(mut stream: &[u8]) -> Vec<(String, String)> {
    let number = |bytes: &[u8]| bytes.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("UTF-8");
    let mut messages = Vec::new();
    while !stream.is_empty() {
        let message;
        (message, stream) = stream.split_at(number(&stream[..4]));
        for end in [8, message.len() - 4] {
            assert_eq!(
                Hasher::of(Algorithm::Crc32, &message[..end]).digest.as_bytes(),
                &message[end..end + 4]
            );
        }
        let (mut headers, payload) = message[12..message.len() - 4].split_at(number(&message[4..8]));
        while let [length, rest @ ..] = headers {
            let (name, rest) = rest.split_at(usize::from(*length));
            let value;
            (value, headers) = rest[3..].split_at(number(&rest[1..3]));
            if name == b":event-type" || name == b":error-code" {
                messages.push((text(value), text(payload)));
            }
        }
    }
    messages
}

/// Returns the records of a query that succeeded, or the error code of one that failed, however
/// late.
#[track_caller]
pub fn outcome(response: &Response) -> Result<String, String> {
    if response.status != 200 {
        assert_eq!(response.status, 400, "{}", response.text());
        return Err(response.element("Code").expect("an error"));
    }
    let messages = messages(&response.body);
    let (last, _) = messages.last().expect("a message");
    let records = messages.iter().filter(|(kind, _)| kind == "Records").map(|(_, payload)| payload.as_str());
    if last == "End" { Ok(records.collect()) } else { Err(last.clone()) }
}
