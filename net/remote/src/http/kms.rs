//! Encrypts and decrypts small secrets with a key that an external service holds.
//!
//! Sources: the HTTP API of Vault's transit secrets engine, which OpenBao shares, and the actions
//! Encrypt and Decrypt of the AWS KMS API reference.

use std::time::Duration;

use serde_json::{Value, json};
use stria_http::{base64, percent::Keep};
use tokio::sync::OwnedSemaphorePermit;
use zeroize::Zeroizing;

use super::{HttpClient, HttpRequest, REPLY_BYTES_MAX, RequestBody, build, describe, escape};
use crate::{RemoteError, RemoteKind};

/// Clients wait for these requests, so they time out sooner than background work.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The errors of AWS KMS with the status 400 that say nothing about the key.
const TRANSIENT_ERRORS: [&str; 4] =
    ["DependencyTimeoutException", "KeyUnavailableException", "KMSInternalException", "ThrottlingException"];

/// The remaining life of a Vault token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenLease {
    /// The time until the token expires.
    pub ttl: Duration,
    /// Whether no renewal can extend it, because it is not renewable or has reached its maximum.
    pub is_final: bool,
}

impl HttpClient {
    pub async fn encrypt(
        &self,
        key: &str,
        plaintext: &[u8],
        slot: OwnedSemaphorePermit,
    ) -> Result<String, RemoteError> {
        let plaintext = base64::encode(plaintext);
        if self.kind == RemoteKind::Vault {
            let response = self.call_transit("encrypt", key, json!({ "plaintext": plaintext }), slot).await?;
            return text(&response["data"]["ciphertext"]).map(str::to_owned);
        }
        let response =
            self.call_aws("Encrypt", json!({ "KeyId": key, "Plaintext": plaintext }), slot).await?;
        text(&response["CiphertextBlob"]).map(str::to_owned)
    }

    pub async fn decrypt(
        &self,
        key: &str,
        ciphertext: &str,
        slot: OwnedSemaphorePermit,
    ) -> Result<Zeroizing<Vec<u8>>, RemoteError> {
        let plaintext = if self.kind == RemoteKind::Vault {
            let request = json!({ "ciphertext": ciphertext });
            self.call_transit("decrypt", key, request, slot)
                .await?
                .pointer_mut("/data/plaintext")
                .map(Value::take)
        } else {
            let request = json!({ "KeyId": key, "CiphertextBlob": ciphertext });
            self.call_aws("Decrypt", request, slot).await?.get_mut("Plaintext").map(Value::take)
        };
        let decoded = base64::decode(text(&plaintext.unwrap_or_default())?.as_bytes());
        decoded.map(Zeroizing::new).ok_or_else(unexpected_response)
    }

    /// Checks that the service accepts the credentials.
    pub async fn check_key_service(&self, slot: OwnedSemaphorePermit) -> Result<(), RemoteError> {
        if self.kind == RemoteKind::Vault {
            return self
                .call_vault("GET", "auth/token/lookup-self", RequestBody::Empty, slot)
                .await
                .map(drop);
        }
        match self.call_aws("ListKeys", json!({ "Limit": 1 }), slot).await {
            // The caller is known, and needs no right to list keys.
            Err(error) if error.message.ends_with("AccessDeniedException") => Ok(()),
            result => result.map(drop),
        }
    }

    /// Returns the token's lease without renewing it; `None` if it never expires, for AWS KMS, and
    /// if a login replaces it.
    pub async fn look_up_token(&self, slot: OwnedSemaphorePermit) -> Result<Option<TokenLease>, RemoteError> {
        if self.kind != RemoteKind::Vault || self.has_login() {
            return Ok(None);
        }
        let response = self.call_vault("GET", "auth/token/lookup-self", RequestBody::Empty, slot).await?;
        let token = &response["data"];
        let lease = TokenLease { ttl: seconds(&token["ttl"])?, is_final: token["renewable"] != true };
        Ok((!token["expire_time"].is_null()).then_some(lease))
    }

    /// Extends a renewable token by its original TTL.
    pub async fn renew_token(&self, slot: OwnedSemaphorePermit) -> Result<TokenLease, RemoteError> {
        let body = RequestBody::Bytes("{}".into());
        let response = self.call_vault("POST", "auth/token/renew-self", body, slot).await?;
        // Vault reports only in a warning that it has capped the TTL at the token's maximum.
        let mut warnings = response["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let is_final = warnings.any(|warning| warning.contains("capped"));
        Ok(TokenLease { ttl: seconds(&response["auth"]["lease_duration"])?, is_final })
    }

    async fn call_transit(
        &self,
        verb: &str,
        key: &str,
        request: Value,
        slot: OwnedSemaphorePermit,
    ) -> Result<Value, RemoteError> {
        let mount = escape(self.destination.as_bytes(), Keep::Slash);
        let path = format!("{mount}/{verb}/{}", escape(key.as_bytes(), Keep::Unreserved));
        self.call_vault("POST", &path, RequestBody::Bytes(request.to_string().into()), slot).await
    }

    async fn call_vault(
        &self,
        method: &str,
        path: &str,
        body: RequestBody,
        slot: OwnedSemaphorePermit,
    ) -> Result<Value, RemoteError> {
        let mut headers = self.common_headers();
        headers.push(("x-vault-token".into(), self.credentials().await?.secret.as_bytes().into()));
        self.exchange(build(method, &format!("/v1/{path}"), headers, body)?, slot).await
    }

    async fn call_aws(
        &self,
        action: &str,
        request: Value,
        slot: OwnedSemaphorePermit,
    ) -> Result<Value, RemoteError> {
        let headers = vec![
            ("content-type".into(), "application/x-amz-json-1.1".into()),
            ("x-amz-target".into(), format!("TrentService.{action}").into()),
        ];
        let body = RequestBody::Bytes(request.to_string().into());
        self.exchange(
            self.signed(HttpRequest { headers, body, ..HttpRequest::new("POST", "/") }).await?,
            slot,
        )
        .await
    }

    /// Sends a request. The error is `Refused` if the service denies the use of the key.
    async fn exchange(
        &self,
        request: hyper::Request<RequestBody>,
        slot: OwnedSemaphorePermit,
    ) -> Result<Value, RemoteError> {
        let response = self.pool.send(request, true, TIMEOUT, slot).await?;
        let status = response.status;
        let document: Value =
            serde_json::from_slice(&response.body.collect(REPLY_BYTES_MAX).await?).unwrap_or_default();
        let code = document["__type"].as_str().and_then(|name| name.rsplit('#').next());
        let code =
            code.filter(|code| code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        match status {
            200 if document.is_object() => Ok(document),
            200 => Err(unexpected_response()),
            400 | 401 | 403 | 404 if !code.is_some_and(|code| TRANSIENT_ERRORS.contains(&code)) => {
                Err(RemoteError::refused(describe(status, code)))
            }
            _ => Err(RemoteError::rejected(describe(status, code))),
        }
    }
}

fn text(value: &Value) -> Result<&str, RemoteError> {
    value.as_str().ok_or_else(unexpected_response)
}

fn seconds(value: &Value) -> Result<Duration, RemoteError> {
    value.as_u64().map(Duration::from_secs).ok_or_else(unexpected_response)
}

fn unexpected_response() -> RemoteError {
    RemoteError::rejected("the remote does not respond like a key service")
}
