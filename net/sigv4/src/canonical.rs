//! Builds the canonical request, the text that a signature covers, once from the raw bytes of a
//! request.
//!
//! Invariant: verifier and signer share this code, and it sees what was sent: the path is decoded
//! and encoded once (S3's rule), never normalised, so that the object key that is signed is the one
//! that is stored.

use stria_http::Query;
use stria_http::percent::{BadEscape, Keep, Plus, decode, encode};

/// Looks a header up by its name and gives every value, in the order sent, to the closure.
pub type Lookup<'a> = &'a dyn Fn(&str, &mut dyn FnMut(&[u8]));

/// The parts of a request that make up its canonical request.
pub struct Parts<'a> {
    pub method: &'a [u8],
    /// The path of the request, as sent.
    pub path: &'a [u8],
    /// The query string of the request, as sent; `X-Amz-Signature` is omitted.
    pub query: Query<'a>,
    /// Whether the values of a repeated parameter are sorted, as the specification demands.
    pub sorts_values: bool,
    /// Names of the signed headers: lower case, joined by `;`, in any order.
    pub signed_headers: &'a str,
    pub lookup: Lookup<'a>,
    pub payload_hash: &'a [u8],
}

/// Builds the canonical request in `out`.
///
/// # Errors
/// [`BadEscape`] when the path or the query cannot be decoded.
pub fn canonical_request(parts: &Parts<'_>, out: &mut Vec<u8>) -> Result<(), BadEscape> {
    out.clear();
    out.extend_from_slice(parts.method);
    out.push(b'\n');
    encode(&decode(parts.path, Plus::Literal)?, Keep::Slash, out);
    out.push(b'\n');
    canonical_query(parts.query, parts.sorts_values, out)?;
    out.push(b'\n');
    // Most clients send the names of the signed headers in order: then nothing has to be sorted.
    if header_names(parts.signed_headers).is_sorted() {
        signed_headers(header_names(parts.signed_headers), parts.signed_headers, parts.lookup, out);
    } else {
        let mut names: Vec<&str> = header_names(parts.signed_headers).collect();
        names.sort_unstable();
        signed_headers(names.iter().copied(), &names.join(";"), parts.lookup, out);
    }
    out.push(b'\n');
    out.extend_from_slice(parts.payload_hash);
    Ok(())
}

/// Splits a list of signed headers into its names. For such short texts it is several times faster
/// than `str::split`.
pub fn header_names(list: &str) -> impl Iterator<Item = &str> {
    let mut start = 0;
    list.as_bytes().split(|&b| b == b';').map(move |name| {
        let range = start..start + name.len();
        start = range.end + 1;
        &list[range]
    })
}

/// Appends the lines of the signed headers and, after an empty line, the `list` of their names.
fn signed_headers<'n>(
    names: impl Iterator<Item = &'n str>,
    list: &str,
    lookup: Lookup<'_>,
    out: &mut Vec<u8>,
) {
    names.for_each(|name| canonical_header(name, lookup, out));
    out.push(b'\n');
    out.extend_from_slice(list.as_bytes());
}

/// Appends the parameters of the query, sorted by encoded name, then by encoded value if
/// `sorts_values` is set.
fn canonical_query(query: Query<'_>, sorts_values: bool, out: &mut Vec<u8>) -> Result<(), BadEscape> {
    let mut pairs: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
    for pair in query.decoded() {
        let (name, value) = pair?;
        if name.eq_ignore_ascii_case(b"X-Amz-Signature") {
            continue;
        }
        let (mut encoded_name, mut encoded_value) =
            (Vec::with_capacity(name.len() + 8), Vec::with_capacity(value.len() + 8));
        encode(&name, Keep::Unreserved, &mut encoded_name);
        encode(&value, Keep::Unreserved, &mut encoded_value);
        pairs.push((encoded_name, encoded_value));
    }
    match sorts_values {
        true => pairs.sort_unstable(),
        false => pairs.sort_by(|a, b| a.0.cmp(&b.0)),
    }
    for (at, (name, value)) in pairs.iter().enumerate() {
        if at > 0 {
            out.push(b'&');
        }
        out.extend_from_slice(name);
        out.push(b'=');
        out.extend_from_slice(value);
    }
    Ok(())
}

/// Appends a header as `name:value,value\n`, each value trimmed, and several spaces in a row
/// replaced by one.
fn canonical_header(name: &str, lookup: Lookup<'_>, out: &mut Vec<u8>) {
    out.extend_from_slice(name.as_bytes());
    out.push(b':');
    let mut first = true;
    lookup(name, &mut |value: &[u8]| {
        if !std::mem::take(&mut first) {
            out.push(b',');
        }
        if !value.contains(&b' ') {
            return out.extend_from_slice(value.trim_ascii());
        }
        let mut space = false;
        for &byte in value.trim_ascii() {
            if byte != b' ' || !space {
                out.push(byte);
            }
            space = byte == b' ';
        }
    });
    out.push(b'\n');
}
