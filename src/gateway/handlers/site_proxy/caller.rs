//! Carries the authenticated caller of a proxied request to the site that serves it.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use stria_accounts::{Identity, TemporaryKey};
use stria_http::Head;
use stria_identity::{Identities, sessions::token_of, transport::TransportKey};
use stria_s3::{ErrorCode, S3Error};
use stria_sigv4::PayloadMode;

use crate::{
    auth::{conditions::SignatureKeys, request::Request, services::authenticate_site},
    context::CoreState,
};

/// The header with the encrypted [`Caller`]. A request that has it must be signed by a site.
pub const CALLER: &str = "x-stria-caller";
/// Carries `Content-Encoding`, because the site's own signature does not allow `aws-chunked`.
pub(super) const CONTENT_ENCODING: &str = "x-stria-content-encoding";

/// Everything that the first site knows about a client.
#[derive(Serialize, Deserialize)]
pub(super) struct Caller {
    /// The access key; `None` for an anonymous request.
    access_key: Option<String>,
    /// Whether that key is the first site's root key, which the far end replaces with its own.
    is_operator: bool,
    /// The temporary credentials, because a session token is valid only where it was issued.
    session: Option<TemporaryKey>,
    address: Option<IpAddr>,
    tls_version: Option<String>,
    /// The value of `x-amz-content-sha256` for the forwarded body.
    payload: String,
    signature: Option<SignatureKeys>,
}

impl Caller {
    /// Returns the value of the header [`CALLER`] for `request`.
    pub(super) fn seal(request: &Request<'_>, key: &TransportKey) -> String {
        let session =
            token_of(request.head).and_then(|token| request.state.shared.keyring.open_session(&token));
        let caller = Self {
            access_key: request.principal().map(|principal| principal.access_key.to_string()),
            is_operator: request.principal().is_some_and(|principal| principal.is_operator),
            session,
            address: request.peer,
            tls_version: request.tls_version.map(str::to_owned),
            payload: match request.payload {
                PayloadMode::Hex(digest) => const_hex::encode(digest),
                PayloadMode::Unsigned => "UNSIGNED-PAYLOAD".into(),
                _ => "STREAMING-UNSIGNED-PAYLOAD-TRAILER".into(),
            },
            signature: SignatureKeys::of(request),
        };
        key.seal(CALLER, &serde_json::to_string(&caller).expect("a caller has text keys"))
    }
}

/// A request from another site, as its client would have sent it here.
pub struct ProxiedRequest {
    /// The head without the site's signature. It still has the header [`CALLER`].
    pub head: Head,
    caller: Caller,
}

impl ProxiedRequest {
    /// Verifies the site's signature, and restores the client's request.
    ///
    /// # Errors
    /// `AccessDenied` unless a site has signed the request.
    pub fn admit(state: &CoreState, sent: &Head) -> Result<Self, S3Error> {
        let site = authenticate_site(state, sent)?.ok_or(ErrorCode::AccessDenied)?;
        let text =
            site.transport.open(CALLER, &String::from_utf8_lossy(sent.get(CALLER).unwrap_or_default()));
        let mut caller: Caller =
            text.and_then(|text| serde_json::from_str(&text).ok()).ok_or(ErrorCode::AccessDenied)?;
        let operator = state.shared.identities.operator();
        match &mut caller.session {
            Some(session) if caller.is_operator => {
                session.parent = operator.principal.access_key.to_string();
                session.of = stria_accounts::SessionKind::Holder { secret_mark: operator.secret_mark() };
            }
            // The first site has checked the parent key, which may exist only there.
            Some(TemporaryKey { of: stria_accounts::SessionKind::Role { parent_mark, .. }, .. }) => {
                *parent_mark = None;
            }
            None if caller.is_operator => caller.access_key = Some(operator.principal.access_key.to_string()),
            _ => {}
        }
        let token = caller.session.as_ref().and_then(|session| state.shared.keyring.seal_session(session));
        let replaced: [&[u8]; 3] = [b"authorization", b"x-amz-content-sha256", b"x-amz-security-token"];
        let kept =
            sent.headers().filter(|(name, _)| !replaced.iter().any(|it| name.eq_ignore_ascii_case(it)));
        let kept = kept.map(|(name, value)| match name.eq_ignore_ascii_case(CONTENT_ENCODING.as_bytes()) {
            true => (&b"content-encoding"[..], value),
            false => (name, value),
        });
        let added = [(replaced[1], Some(&caller.payload)), (replaced[2], token.as_ref())];
        let added = added.into_iter().filter_map(|(name, value)| Some((name, value?.as_bytes())));
        let mut bytes =
            [sent.method_bytes(), b" ", sent.path(), b"?", sent.query(), b" HTTP/1.1\r\n"].concat();
        kept.chain(added).for_each(|(name, value)| bytes.extend([name, b": ", value, b"\r\n"].concat()));
        bytes.extend(b"\r\n");
        let (head, _) =
            stria_http::head::parse(&bytes).ok().flatten().ok_or(ErrorCode::RequestHeaderSectionTooLarge)?;
        Ok(Self { head, caller })
    }

    /// The caller's identity at this site; `None` for an anonymous request.
    ///
    /// # Errors
    /// `InvalidAccessKeyId` if this site does not know the key.
    pub fn signer<'i>(&self, identities: &'i Identities) -> Result<Option<&'i Identity>, S3Error> {
        let known = |key: &String| identities.by_access_key(key).ok_or(ErrorCode::InvalidAccessKeyId.into());
        self.caller.access_key.as_ref().map(known).transpose()
    }

    /// The condition keys of the client's signature, if the first site has verified one.
    #[must_use]
    pub fn signature(&self) -> Option<&SignatureKeys> {
        self.caller.signature.as_ref()
    }

    /// The client's address and TLS version.
    #[must_use]
    pub fn connection(&self) -> (Option<IpAddr>, Option<&'static str>) {
        let tls_version =
            self.caller.tls_version.as_deref().map(|it| if it == "1.2" { "1.2" } else { "1.3" });
        (self.caller.address, tls_version)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_proxied_caller_keeps_its_schema() {
        let schema = stria_schema::Schema::default().with::<super::Caller>(super::CALLER);
        expect_test::expect_file!["caller_schema.txt"].assert_eq(&schema.to_string());
    }
}
