//! The client's side of signature version 4: signs heads, URLs and streaming bodies. For remotes,
//! the command line and tests.
//!
//! Invariant: signer and verifier share the canonical form, so they can only be wrong together;
//! tests with the examples of the AWS documentation would find that. Runs on any thread.

use aws_lc_rs::digest;
use stria_http::Query;
use stria_http::date::format_basic;
use stria_http::percent::{BadEscape, Keep, encode};

use crate::aws_chunked::{Chain, trailer_line};
use crate::canonical::{Parts, canonical_request};
use crate::crypto::{Hex, SigningKey};
use crate::verify::write_string_to_sign;
use crate::{ALGORITHM, TERMINATOR};

/// The credentials to sign with, and the scope to sign for.
#[derive(Clone, Copy)]
pub struct Signer<'a> {
    /// The access key.
    pub access_key: &'a str,
    /// The secret of the access key.
    pub secret: &'a str,
    /// The region for which the request is signed.
    pub region: &'a str,
    /// The service for which the request is signed, `s3`.
    pub service: &'a str,
    /// The session token of a temporary access key; `None` for a permanent one.
    pub session_token: Option<&'a str>,
}

/// The head of a request that is to be signed.
#[derive(Debug)]
pub struct Request<'a> {
    /// HTTP method in upper case.
    pub method: &'a str,
    /// The path as it will be sent, percent-encoded.
    pub path: &'a str,
    /// The query string as it will be sent, without `?`.
    pub query: &'a str,
    /// Names, in lower case, and values of the headers; `host` must be among them. All are signed.
    pub headers: Vec<(String, String)>,
}

/// The fields of a [`Request`] other than its headers.
#[derive(Clone, Copy, Debug)]
pub struct RequestLine<'a> {
    /// HTTP method in upper case.
    pub method: &'a str,
    /// The path as it will be sent, percent-encoded.
    pub path: &'a str,
    /// The query string as it will be sent, without `?`.
    pub query: &'a str,
}

/// The signature of a request's head, and the key that made it. The signatures of a streaming body
/// continue from both.
#[derive(Clone, Debug)]
pub struct Seed {
    /// The signature of the head, in hex.
    pub signature: Hex,
    /// The key that signs the chunks of the body.
    pub signing_key: SigningKey,
    /// The scope of the signature: `date/region/service/aws4_request`.
    pub scope: String,
    /// The date of the request, as `20130524T000000Z`.
    pub amz_date: [u8; 16],
}

fn ascii(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("hex digits and dates are ASCII")
}

impl Signer<'_> {
    fn scope(&self, amz_date: &[u8; 16]) -> String {
        format!("{}/{}/{}/{TERMINATOR}", ascii(&amz_date[..8]), self.region, self.service)
    }

    fn seed(
        &self,
        line: RequestLine<'_>,
        headers: &[(String, impl AsRef<[u8]>)],
        hash: &str,
        unix_s: u64,
    ) -> Result<Seed, BadEscape> {
        let amz_date = format_basic(unix_s);
        let scope = self.scope(&amz_date);
        let (mut canonical, mut string_to_sign) = (Vec::new(), Vec::new());
        let names = signed_headers(headers);
        let parts = Parts {
            sorts_values: true,
            method: line.method.as_bytes(),
            path: line.path.as_bytes(),
            query: Query::new(line.query.as_bytes()),
            signed_headers: &names,
            lookup: &|name, each| {
                let same = headers.iter().filter(|(header, _)| header == name);
                same.for_each(|(_, value)| each(value.as_ref()));
            },
            payload_hash: hash.as_bytes(),
        };
        canonical_request(&parts, &mut canonical)?;
        write_string_to_sign(&amz_date, &scope, &canonical, &mut string_to_sign);
        let signing_key =
            SigningKey::derive(self.secret.as_bytes(), ascii(&amz_date[..8]), self.region, self.service);
        let signature = signing_key.sign_hex(&[&string_to_sign]);
        Ok(Seed { signature, signing_key, scope, amz_date })
    }

    /// Adds `x-amz-date`, `x-amz-content-sha256` and `authorization` to the request's headers.
    /// `payload_hash` is the hex SHA-256 of the body or one of the words of [`crate::PayloadMode`].
    ///
    /// # Errors
    /// [`BadEscape`] when path or query cannot be decoded.
    pub fn sign(
        &self,
        request: &mut Request<'_>,
        payload_hash: &str,
        unix_s: u64,
    ) -> Result<Seed, BadEscape> {
        let line = RequestLine { method: request.method, path: request.path, query: request.query };
        self.sign_headers(line, &mut request.headers, payload_hash, unix_s)
    }

    /// Like [`Signer::sign`], for header values that need not be UTF-8.
    ///
    /// # Errors
    /// [`BadEscape`] when path or query cannot be decoded.
    pub fn sign_headers<V: AsRef<[u8]> + From<String>>(
        &self,
        line: RequestLine<'_>,
        headers: &mut Vec<(String, V)>,
        payload_hash: &str,
        unix_s: u64,
    ) -> Result<Seed, BadEscape> {
        let amz_date = format_basic(unix_s);
        headers.push(("x-amz-date".into(), ascii(&amz_date).to_owned().into()));
        headers.push(("x-amz-content-sha256".into(), payload_hash.to_owned().into()));
        if let Some(token) = self.session_token {
            headers.push(("x-amz-security-token".into(), token.to_owned().into()));
        }
        let seed = self.seed(line, headers, payload_hash, unix_s)?;
        let value = format!(
            "{ALGORITHM} Credential={}/{}, SignedHeaders={}, Signature={}",
            self.access_key,
            seed.scope,
            signed_headers(headers),
            ascii(&seed.signature)
        );
        headers.push(("authorization".into(), value.into()));
        Ok(seed)
    }

    /// The query string of a presigned URL for `request`, valid for `expires_s` from `unix_s`.
    ///
    /// # Errors
    /// [`BadEscape`] when path or query cannot be decoded.
    pub fn presign(&self, request: &Request<'_>, expires_s: u64, unix_s: u64) -> Result<String, BadEscape> {
        let amz_date = format_basic(unix_s);
        let escaped = |text: &str| {
            let mut out = Vec::new();
            encode(text.as_bytes(), Keep::Unreserved, &mut out);
            String::from_utf8(out).expect("escapes are ASCII")
        };
        let mut query = request.query.to_owned();
        if !query.is_empty() {
            query.push('&');
        }
        query.push_str(&format!(
            "X-Amz-Algorithm={ALGORITHM}&X-Amz-Credential={}&X-Amz-Date={}&X-Amz-Expires={expires_s}&X-Amz-SignedHeaders={}",
            escaped(&format!("{}/{}", self.access_key, self.scope(&amz_date))),
            ascii(&amz_date),
            escaped(&signed_headers(&request.headers)),
        ));
        if let Some(token) = self.session_token {
            query.push_str(&format!("&X-Amz-Security-Token={}", escaped(token)));
        }
        let line = RequestLine { method: request.method, path: request.path, query: &query };
        let seed = self.seed(line, &request.headers, "UNSIGNED-PAYLOAD", unix_s)?;
        query.push_str(&format!("&X-Amz-Signature={}", ascii(&seed.signature)));
        Ok(query)
    }
}

fn signed_headers<V>(headers: &[(String, V)]) -> String {
    let mut names: Vec<&str> = headers.iter().map(|(name, _)| name.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    names.join(";")
}

/// Writes an aws-chunked body.
#[derive(Debug)]
pub struct StreamEncoder {
    chain: Option<Chain>,
}

impl StreamEncoder {
    /// Makes an encoder that signs the chunks, in a chain that starts at the head's signature.
    #[must_use]
    pub fn signed(seed: &Seed) -> Self {
        let chain = Chain::new(seed.signing_key.clone(), &seed.amz_date, &seed.scope, seed.signature);
        Self { chain: Some(chain) }
    }

    /// Makes an encoder that does not sign the chunks.
    #[must_use]
    pub fn unsigned() -> Self {
        Self { chain: None }
    }

    fn header(&mut self, payload: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(format!("{:x}", payload.len()).as_bytes());
        if let Some(chain) = &mut self.chain {
            let digest = digest::digest(&digest::SHA256, payload);
            out.extend_from_slice(b";chunk-signature=");
            out.extend_from_slice(&chain.next_chunk(digest.as_ref()));
        }
        out.extend_from_slice(b"\r\n");
    }

    /// Appends one chunk to `out`.
    ///
    /// # Panics
    /// When `payload` is empty, which would end the body.
    pub fn chunk(&mut self, payload: &[u8], out: &mut Vec<u8>) {
        assert!(!payload.is_empty(), "an empty chunk ends the body");
        self.header(payload, out);
        out.extend_from_slice(payload);
        out.extend_from_slice(b"\r\n");
    }

    /// Appends the end of a body without a trailer section.
    pub fn finish(mut self, out: &mut Vec<u8>) {
        self.header(b"", out);
        out.extend_from_slice(b"\r\n");
    }

    /// Appends the end of a body with a trailer section, which is signed if the chunks are.
    pub fn finish_with_trailers(mut self, trailers: &[(&str, &str)], out: &mut Vec<u8>) {
        self.header(b"", out);
        let mut canonical = Vec::new();
        for (name, value) in trailers {
            trailer_line(name.as_bytes(), value.as_bytes(), &mut canonical);
            out.extend_from_slice(format!("{name}:{value}\r\n").as_bytes());
        }
        if let Some(chain) = &mut self.chain {
            out.extend_from_slice(b"x-amz-trailer-signature:");
            out.extend_from_slice(&chain.next_trailer(&canonical));
            out.extend_from_slice(b"\r\n");
        }
        out.extend_from_slice(b"\r\n");
    }
}
