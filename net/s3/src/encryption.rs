//! The headers by which requests ask for encryption at rest.
//!
//! Invariant: a request for encryption is understood whole or refused; a client's key never prints.
//! Runs on any core. Source: S3 user guide, "Protecting data with server-side encryption"; errors
//! as S3 returns them.

use stria_http::Head;

use crate::{
    checksum::{Algorithm, Hasher, base64},
    code::ErrorCode,
    error::S3Error,
};

const ALGORITHM: &str = "x-amz-server-side-encryption";
const KMS_KEY: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const KMS_BY_BUCKET: &str = "x-amz-server-side-encryption-bucket-key-enabled";
/// The header with the encryption context of SSE-KMS.
pub const KMS_CONTEXT: &str = "x-amz-server-side-encryption-context";

/// The kind of server-side encryption, by the owner of the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Encryption {
    /// The server keeps the key (SSE-S3).
    Server,
    /// A key service keeps the key (SSE-KMS).
    Kms {
        /// Name or ARN of the key; `None` for the account's own key.
        key: Option<Box<str>>,
        /// Whether the key service is to be asked once for a bucket rather than for each object.
        by_bucket: bool,
        /// The encryption context, decoded from base64. It should be a JSON object of strings.
        context: Option<Box<[u8]>>,
    },
    /// The client keeps the key (SSE-C).
    Client(ClientKey),
}

/// An encryption key that a client keeps and sends with each request (SSE-C).
#[derive(Clone, PartialEq, Eq)]
pub struct ClientKey {
    /// The key itself, for AES-256.
    pub key: [u8; 32],
    /// MD5 of the key in base64, as responses repeat it.
    pub md5: Box<str>,
}

impl std::fmt::Debug for ClientKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientKey(***)")
    }
}

/// Names of the three headers that carry a client's encryption key.
struct KeyHeaders {
    algorithm: &'static str,
    key: &'static str,
    md5: &'static str,
}

const OWN: KeyHeaders = KeyHeaders {
    algorithm: "x-amz-server-side-encryption-customer-algorithm",
    key: "x-amz-server-side-encryption-customer-key",
    md5: "x-amz-server-side-encryption-customer-key-md5",
};
const OF_SOURCE: KeyHeaders = KeyHeaders {
    algorithm: "x-amz-copy-source-server-side-encryption-customer-algorithm",
    key: "x-amz-copy-source-server-side-encryption-customer-key",
    md5: "x-amz-copy-source-server-side-encryption-customer-key-md5",
};

impl ClientKey {
    /// The client's key for the object that the request reads or writes; `None` when the request
    /// has none.
    ///
    /// # Errors
    /// `InvalidArgument` and `InvalidEncryptionAlgorithmError`, naming the header that is missing
    /// or wrong.
    pub fn parse(head: &Head) -> Result<Option<Self>, S3Error> {
        Self::of(head, &OWN)
    }

    /// The client's key for the source of a copy; `None` when the request has none.
    ///
    /// # Errors
    /// The errors of [`ClientKey::parse`].
    pub fn of_source(head: &Head) -> Result<Option<Self>, S3Error> {
        Self::of(head, &OF_SOURCE)
    }

    fn of(head: &Head, headers: &KeyHeaders) -> Result<Option<Self>, S3Error> {
        let [algorithm, key, md5] = [headers.algorithm, headers.key, headers.md5].map(|name| head.get(name));
        if algorithm.or(key).or(md5).is_none() {
            return Ok(None);
        }
        let lacks = |message, name| Err(S3Error::argument(message, name, b"null"));
        let Some(algorithm) = algorithm else {
            return lacks(
                "Requests specifying Server Side Encryption with Customer provided keys must provide a valid encryption algorithm.",
                headers.algorithm,
            );
        };
        if algorithm != b"AES256" {
            return Err(S3Error::from(ErrorCode::InvalidEncryptionAlgorithmError)
                .with("ArgumentName", headers.algorithm.as_bytes())
                .with("ArgumentValue", algorithm));
        }
        let Some(key) = key else {
            return lacks(
                "Requests specifying Server Side Encryption with Customer provided keys must provide an appropriate secret key.",
                headers.key,
            );
        };
        let Some(md5) = md5 else {
            return lacks(
                "Requests specifying Server Side Encryption with Customer provided keys must provide the client calculated MD5 of the secret key.",
                headers.md5,
            );
        };
        let Some(key) = base64::decode(key).and_then(|key| <[u8; 32]>::try_from(key).ok()) else {
            let message = "The secret key was invalid for the specified algorithm.";
            return Err(S3Error::argument(message, headers.key, b"***"));
        };
        let found = Hasher::of(Algorithm::Md5, &key).to_base64();
        if found.as_bytes() != md5 {
            let message = "The calculated MD5 hash of the key did not match the hash that was provided.";
            return Err(S3Error::argument(message, headers.md5, md5));
        }
        Ok(Some(Self { key, md5: found.into() }))
    }
}

/// Refuses headers that ask for encryption on a request that makes no new object, such as GetObject
/// or UploadPart.
///
/// # Errors
/// `InvalidArgument` when the request has such a header.
pub fn check_not_requested(head: &Head) -> Result<(), S3Error> {
    match [ALGORITHM, KMS_KEY, KMS_CONTEXT].into_iter().find_map(|name| Some((name, head.get(name)?))) {
        None => Ok(()),
        Some((name, value)) => {
            Err(S3Error::argument("The header is not supported for this operation.", name, value))
        }
    }
}

impl Encryption {
    /// The encryption that the headers of a write ask for; `None` when the bucket decides, because
    /// they ask for none.
    ///
    /// # Errors
    /// `InvalidArgument`, `InvalidEncryptionAlgorithmError`, `NotImplemented` for encryption in two
    /// layers.
    pub fn parse(head: &Head) -> Result<Option<Self>, S3Error> {
        let (client, algorithm) = (ClientKey::parse(head)?, head.get(ALGORITHM));
        let (key, context) = (head.get(KMS_KEY), head.get(KMS_CONTEXT));
        match (client, algorithm) {
            (Some(_), Some(algorithm)) => {
                let message = "Server Side Encryption with Customer provided key is incompatible with the encryption method specified";
                Err(S3Error::argument(message, ALGORITHM, algorithm))
            }
            (None, Some(b"aws:kms")) => {
                let key = key.map(|key| {
                    let text = std::str::from_utf8(key).ok().filter(|text| !text.is_empty());
                    text.map(Box::from).ok_or_else(|| S3Error::argument("Invalid key id.", KMS_KEY, key))
                });
                let by_bucket =
                    head.get(KMS_BY_BUCKET).is_some_and(|value| value.eq_ignore_ascii_case(b"true"));
                let context = context.map(|text| {
                    let decoded = base64::decode(text).map(Box::from);
                    decoded.ok_or_else(|| {
                        S3Error::argument("The encryption context must be base64.", KMS_CONTEXT, text)
                    })
                });
                Ok(Some(Self::Kms { key: key.transpose()?, by_bucket, context: context.transpose()? }))
            }
            _ if key.or(context).is_some() => {
                let message = "Server Side Encryption with AWS KMS managed key requires HTTP header x-amz-server-side-encryption : aws:kms";
                Err(S3Error::argument(message, ALGORITHM, algorithm.unwrap_or(b"null")))
            }
            (Some(client), None) => Ok(Some(Self::Client(client))),
            (None, None) => Ok(None),
            (None, Some(b"AES256")) => Ok(Some(Self::Server)),
            (None, Some(b"aws:kms:dsse")) => Err(S3Error::header_not_implemented(ALGORITHM)),
            (None, Some(other)) => {
                let message = "The encryption method specified is not supported";
                Err(S3Error::argument(message, ALGORITHM, other))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "MzJieXRlc2xvbmdzZWNyZXRrZXltdXN0cHJvdmlkZWQ=";
    const MD5: &str = "7PpPLAK26ONlVUGOWlusfg==";

    fn head(lines: &[(&str, &str)]) -> Head {
        let lines: String = lines.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let text = format!("PUT /b/k HTTP/1.1\r\nHost: h\r\n{lines}\r\n");
        stria_http::head::parse(text.as_bytes()).expect("good").expect("whole").0
    }

    #[test]
    fn incomplete_client_key_headers_are_rejected() {
        let whole = [(OWN.algorithm, "AES256"), (OWN.key, KEY), (OWN.md5, MD5)];
        let found = ClientKey::parse(&head(&whole)).expect("good").expect("there");
        assert_eq!((&found.key[..], &*found.md5), (&b"32byteslongsecretkeymustprovided"[..], MD5));
        assert!(!format!("{found:?}").contains("32"));
        assert_eq!(ClientKey::of_source(&head(&whole)), Ok(None));
        for left_out in 0..3 {
            let mut some = whole.to_vec();
            some.remove(left_out);
            let error = ClientKey::parse(&head(&some)).expect_err("half a key");
            assert_eq!(error.code, ErrorCode::InvalidArgument);
        }
        for (at, wrong) in [(0, "AES128"), (1, "c2hvcnQ="), (1, "%"), (2, KEY)] {
            let mut changed = whole;
            changed[at].1 = wrong;
            let error = ClientKey::parse(&head(&changed)).expect_err(wrong);
            assert!(!format!("{error:?}").contains("c2hvcnQ"), "a key is not repeated");
        }
    }

    #[test]
    fn encryption_headers_of_a_write_are_parsed() {
        let kms = |key: Option<&str>, by_bucket| {
            Some(Encryption::Kms { key: key.map(Box::from), by_bucket, context: None })
        };
        let parse = |lines: &[(&str, &str)]| Encryption::parse(&head(lines));
        assert_eq!(parse(&[]), Ok(None));
        assert_eq!(parse(&[(ALGORITHM, "AES256")]), Ok(Some(Encryption::Server)));
        assert_eq!(parse(&[(ALGORITHM, "aws:kms")]), Ok(kms(None, false)));
        let named = [(ALGORITHM, "aws:kms"), (KMS_KEY, "k"), (KMS_BY_BUCKET, "true")];
        assert_eq!(parse(&named), Ok(kms(Some("k"), true)));
        let both = [(ALGORITHM, "AES256"), (OWN.algorithm, "AES256"), (OWN.key, KEY), (OWN.md5, MD5)];
        for (wrong, code) in [
            (&both[..], ErrorCode::InvalidArgument),
            (&[(KMS_CONTEXT, "e30=")], ErrorCode::InvalidArgument),
            (&[(ALGORITHM, "aws:kms"), (KMS_CONTEXT, "{}")], ErrorCode::InvalidArgument),
            (&[(KMS_KEY, "k")], ErrorCode::InvalidArgument),
            (&[(ALGORITHM, "AES256"), (KMS_KEY, "k")], ErrorCode::InvalidArgument),
            (&[(ALGORITHM, "aws:kms:dsse")], ErrorCode::NotImplemented),
            (&[(ALGORITHM, "aes256")], ErrorCode::InvalidArgument),
        ] {
            assert_eq!(parse(wrong).map_err(|error| error.code), Err(code), "{wrong:?}");
        }
    }
}
