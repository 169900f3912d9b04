//! Signs the requests of a client that sends many of them, such as a load generator.
//!
//! Unlike [`Signer`], it derives the signing key once per day and reuses its buffers. It shares the
//! canonical form with the verifier.

use stria_base::Secret;
use stria_http::{Query, date::format_basic, percent::BadEscape};

use crate::{
    ALGORITHM, TERMINATOR,
    canonical::{Parts, canonical_request},
    crypto::SigningKey,
    sign::Signer,
    verify::write_string_to_sign,
};

const SECONDS_PER_DAY: u64 = 86_400;

/// The signing key and the credential scope of one day.
#[derive(Clone, Debug)]
struct DailyKey {
    /// Days since the Unix epoch.
    day: u64,
    key: SigningKey,
    scope: String,
}

/// Writes the signed headers of requests for one set of credentials.
#[derive(Clone, Debug)]
pub struct HeadSigner {
    access_key: String,
    secret: Secret,
    session_token: Option<Secret>,
    region: String,
    service: String,
    daily: Option<DailyKey>,
    names: String,
    canonical: Vec<u8>,
    string_to_sign: Vec<u8>,
}

impl HeadSigner {
    /// Copies the credentials and the scope of `signer`.
    #[must_use]
    pub fn new(signer: &Signer<'_>) -> Self {
        Self {
            access_key: signer.access_key.to_owned(),
            secret: Secret(signer.secret.to_owned()),
            session_token: signer.session_token.map(|token| Secret(token.to_owned())),
            region: signer.region.to_owned(),
            service: signer.service.to_owned(),
            daily: None,
            names: String::new(),
            canonical: Vec::new(),
            string_to_sign: Vec::new(),
        }
    }

    /// Appends header lines to `out`: `headers`, the `x-amz-` headers of the signature, and
    /// `authorization`.
    ///
    /// `target` is the percent-encoded path and query. `headers` has distinct names in lower case,
    /// `host` among them. `payload_hash` is as in [`Signer::sign`].
    ///
    /// # Errors
    /// [`BadEscape`] when `target` cannot be decoded.
    pub fn write_headers(
        &mut self,
        (method, target): (&str, &str),
        headers: &[(&str, &str)],
        payload_hash: &str,
        unix_s: u64,
        out: &mut Vec<u8>,
    ) -> Result<(), BadEscape> {
        let amz_date = format_basic(unix_s);
        let date = std::str::from_utf8(&amz_date).expect("a date is ASCII");
        let token = self.session_token.as_ref().map(|token| ("x-amz-security-token", token.0.as_str()));
        let mut all = Vec::with_capacity(headers.len() + 3);
        all.extend_from_slice(headers);
        all.extend([("x-amz-content-sha256", payload_hash), ("x-amz-date", date)].into_iter().chain(token));
        all.sort_unstable();
        self.names.clear();
        for (name, value) in &all {
            self.names.extend([name, ";"]);
            append(out, &[name, ": ", value, "\r\n"]);
        }
        self.names.pop();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let parts = Parts {
            method: method.as_bytes(),
            path: path.as_bytes(),
            query: Query::new(query.as_bytes()),
            sorts_values: true,
            signed_headers: &self.names,
            lookup: &|name, each| {
                all.iter().filter(|header| header.0 == name).for_each(|header| each(header.1.as_bytes()));
            },
            payload_hash: payload_hash.as_bytes(),
        };
        canonical_request(&parts, &mut self.canonical)?;

        let day = unix_s / SECONDS_PER_DAY;
        self.daily.take_if(|daily| daily.day != day);
        let daily = self.daily.get_or_insert_with(|| DailyKey {
            day,
            key: SigningKey::derive(self.secret.0.as_bytes(), &date[..8], &self.region, &self.service),
            scope: format!("{}/{}/{}/{TERMINATOR}", &date[..8], self.region, self.service),
        });
        write_string_to_sign(&amz_date, &daily.scope, &self.canonical, &mut self.string_to_sign);
        append(out, &["authorization: ", ALGORITHM, " Credential=", &self.access_key, "/", &daily.scope]);
        append(out, &[", SignedHeaders=", &self.names, ", Signature="]);
        out.extend_from_slice(&daily.key.sign_hex(&[&self.string_to_sign]));
        out.extend_from_slice(b"\r\n");
        Ok(())
    }
}

fn append(out: &mut Vec<u8>, texts: &[&str]) {
    texts.iter().for_each(|text| out.extend_from_slice(text.as_bytes()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sign::Request;

    #[test]
    fn signatures_equal_those_of_the_plain_signer_across_midnight() {
        let signer =
            Signer { access_key: "AK", secret: "SK", region: "r", service: "s3", session_token: Some("T") };
        let (mut head_signer, headers) = (HeadSigner::new(&signer), [("host", "h"), ("content-md5", "m")]);
        for unix_s in [SECONDS_PER_DAY - 2, SECONDS_PER_DAY - 1, SECONDS_PER_DAY] {
            let owned = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
            let mut request = Request { method: "PUT", path: "/b/%C3%A4", query: "z=1&a", headers: owned };
            signer.sign(&mut request, "UNSIGNED-PAYLOAD", unix_s).unwrap();
            let mut out = Vec::new();
            let line = ("PUT", "/b/%C3%A4?z=1&a");
            head_signer.write_headers(line, &headers, "UNSIGNED-PAYLOAD", unix_s, &mut out).unwrap();
            let out = String::from_utf8(out).unwrap();
            assert_eq!(out.lines().count(), request.headers.len());
            for (name, value) in &request.headers {
                assert!(out.contains(&format!("{name}: {value}\r\n")), "{name} in {out}");
            }
        }
    }
}
