//! The messages of a response, in AWS's event stream encoding.
//!
//! A message is its total length, the length of its headers and a CRC-32 of these two, followed by
//! the headers, the payload and a CRC-32 of everything before. Integers are big-endian. Source: the
//! AWS S3 API reference, "SelectObjectContent Response".

use stria_s3::S3Error;

/// The type tag of a header whose value is a string.
const STRING_HEADER: u8 = 7;
const PRELUDE_BYTES: usize = 12;
const CRC_BYTES: usize = 4;

/// The work that a query has done so far, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanStats {
    /// Bytes read from the object.
    pub scanned: u64,
    /// Bytes of input after decompression.
    pub processed: u64,
    /// Bytes of records sent to the client.
    pub returned: u64,
}

/// Encodes a Records message.
#[must_use]
pub fn records(payload: &[u8]) -> Vec<u8> {
    event("Records", Some("application/octet-stream"), payload)
}

/// Encodes a Cont message, which keeps an idle connection open.
#[must_use]
pub fn continuation() -> Vec<u8> {
    event("Cont", None, &[])
}

/// Encodes a Progress message.
#[must_use]
pub fn progress(stats: ScanStats) -> Vec<u8> {
    report("Progress", stats)
}

/// Encodes the Stats and End messages, which complete a response.
#[must_use]
pub fn end(stats: ScanStats) -> Vec<u8> {
    [report("Stats", stats), event("End", None, &[])].concat()
}

/// Encodes an error message, which ends a response that has already begun.
#[must_use]
pub fn error(error: &S3Error) -> Vec<u8> {
    let headers =
        [(":error-code", error.code.name()), (":error-message", error.message()), (":message-type", "error")];
    message(&headers, &[])
}

fn report(name: &str, ScanStats { scanned, processed, returned }: ScanStats) -> Vec<u8> {
    let xml = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?><{name}><BytesScanned>{scanned}</BytesScanned>\
         <BytesProcessed>{processed}</BytesProcessed><BytesReturned>{returned}</BytesReturned></{name}>"
    );
    event(name, Some("text/xml"), xml.as_bytes())
}

fn event(name: &str, content_type: Option<&str>, payload: &[u8]) -> Vec<u8> {
    let mut headers = vec![(":message-type", "event"), (":event-type", name)];
    headers.extend(content_type.map(|value| (":content-type", value)));
    message(&headers, payload)
}

fn message(headers: &[(&str, &str)], payload: &[u8]) -> Vec<u8> {
    let header_bytes: usize = headers.iter().map(|(name, value)| 4 + name.len() + value.len()).sum();
    let total_bytes = PRELUDE_BYTES + header_bytes + payload.len() + CRC_BYTES;
    let mut out = Vec::with_capacity(total_bytes);
    out.extend((total_bytes as u32).to_be_bytes());
    out.extend((header_bytes as u32).to_be_bytes());
    append_crc(&mut out);
    for (name, value) in headers {
        out.push(name.len() as u8);
        out.extend_from_slice(name.as_bytes());
        out.push(STRING_HEADER);
        out.extend((value.len() as u16).to_be_bytes());
        out.extend_from_slice(value.as_bytes());
    }
    out.extend_from_slice(payload);
    append_crc(&mut out);
    out
}

fn append_crc(out: &mut Vec<u8>) {
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, out) as u32;
    out.extend(crc.to_be_bytes());
}
