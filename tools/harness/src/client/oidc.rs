//! An OpenID Connect provider, and logins with its tokens.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    thread,
};

use jsonwebtoken::{Algorithm, EncodingKey, Header, encode, jwk::Jwk};
use serde_json::{Value, json};

use crate::{
    iam::{account, do_all, iam, trusting},
    *,
};

/// A key of the curve P-256 for these tests (PKCS#8).
const SIGNING_KEY: &str = "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQg/1r9hDKuIsORMsk1IvXnPabsG3LSoYvdSHxIFKqSQB2hRANCAASSdbO/fJYlRcamHs8e0EOqlNV/t3Lg4jaOx5vVmwJPBn6m3ceiyMAHKnIKMqu7Inftf6mSO6f7MluBrCL6H209";

fn signing_key() -> EncodingKey {
    EncodingKey::from_ec_der(&stria_http::base64::decode(SIGNING_KEY.as_bytes()).expect("base64"))
}

/// Starts a provider and returns its URL. The URL's path, `realm`, selects how it misbehaves.
pub fn start_provider(realm: &str) -> String {
    start_observed_provider(realm, || ())
}

/// Like [`start_provider`], and calls `asked` before it serves its keys.
fn start_observed_provider(realm: &str, asked: impl Fn() + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}/{realm}", listener.local_addr().expect("bound"));
    let mut jwk = Jwk::from_encoding_key(&signing_key(), Algorithm::ES256).expect("a key");
    jwk.common.key_id = Some("first".to_owned());
    let keys = json!({ "keys": vec![jwk; if realm == "many-keys" { 101 } else { 1 }] }).to_string();
    let issuer = if realm == "forger" { "x\nERROR forged" } else { &url };
    let discovery = json!({ "issuer": issuer, "jwks_uri": format!("{url}/keys") }).to_string();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let first = lines.next().unwrap_or_default();
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            let (status, body) = match first {
                line if line.contains("/redirect/keys") => ("302 Found\r\nlocation: /keys", ""),
                line if line.contains("/keys") => {
                    asked();
                    ("200 OK", &*keys)
                }
                _ => ("200 OK", &*discovery),
            };
            let length = body.len();
            let response =
                format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}");
            let _ = (&stream).write_all(response.as_bytes());
        }
    });
    url
}

/// Signs in at `provider` without a role, as a person who has the policy `readwrite`.
pub fn sign_in(port: u16, provider: &str) -> Response {
    Login { port, url: provider.to_owned(), role_arn: String::new() }.send(&json!({ "policy": "readwrite" }))
}

/// A provider with the client `app`, and a role that trusts it.
pub struct Login {
    pub port: u16,
    pub url: String,
    pub role_arn: String,
}

impl Login {
    pub fn new(port: u16, url: String, role: &str) -> Self {
        let (account, name) = (account(port), url.split_once("://").expect("a URL").1);
        let principal = format!(r#"{{"Federated":"arn:aws:iam::{account}:oidc-provider/{name}"}}"#);
        let trust = trusting(
            &principal,
            "sts:AssumeRoleWithWebIdentity",
            &format!(r#"{{"StringEquals":{{"{name}:aud":"app"}}}}"#),
        );
        let provider = format!("Action=CreateOpenIDConnectProvider&Url={url}&ClientIDList.member.1=app");
        do_all(
            port,
            &[&provider, &format!("Action=CreateRole&RoleName={role}&AssumeRolePolicyDocument={trust}")],
        );
        Self { port, url, role_arn: format!("arn:aws:iam::{account}:role/{role}") }
    }

    /// The parameters of a login with a token that has `claims` in addition to the usual ones.
    pub fn form(&self, claims: &Value) -> String {
        let mut all = json!({ "iss": self.url, "sub": "ann", "aud": "app", "exp": now() + 600 });
        all.as_object_mut().expect("an object").extend(claims.as_object().expect("an object").clone());
        let header = Header { kid: Some("first".to_owned()), ..Header::new(Algorithm::ES256) };
        let token = encode(&header, &all, &signing_key()).expect("a signature");
        format!(
            "Action=AssumeRoleWithWebIdentity&RoleArn={}&RoleSessionName=app&WebIdentityToken={token}",
            self.role_arn
        )
    }

    pub fn send(&self, claims: &Value) -> Response {
        iam(&self.form(claims)).send_anonymously_to(self.port)
    }
}

/// A role that trusts users of a provider of identities.
pub struct WebRole {
    pub port: u16,
    pub account: String,
    /// The provider's address, and the key that it signs with.
    pub provider: (String, EncodingKey),
}

impl WebRole {
    /// Describes a role that is not made yet. The provider calls `asked` before it gives its keys.
    pub fn new(port: u16, asked: impl Fn() + Send + 'static) -> Self {
        Self {
            port,
            account: account(port),
            provider: (start_observed_provider("realm", asked), signing_key()),
        }
    }

    /// The form that makes the role, for the user `ann` of the provider.
    pub fn create(&self) -> String {
        let name = self.provider.0.trim_start_matches("http://");
        let trust = trusting(
            &format!(r#"{{"Federated":"arn:aws:iam::{}:oidc-provider/{name}"}}"#, self.account),
            "sts:AssumeRoleWithWebIdentity",
            &format!(r#"{{"StringEquals":{{"{name}:sub":"ann"}}}}"#),
        );
        format!("Action=CreateRole&RoleName=web&AssumeRolePolicyDocument={trust}")
    }

    /// Makes the provider known, and then the role.
    pub fn make(&self) {
        let url = &self.provider.0;
        let know = format!("Action=CreateOpenIDConnectProvider&Url={url}&ClientIDList.member.1=app");
        do_all(self.port, &[&know, &self.create()]);
    }

    /// A token of the provider that is good for `seconds` from now on.
    pub fn token(&self, subject: &str, client: &str, seconds: i64) -> String {
        let (url, key) = &self.provider;
        let header = Header { kid: Some("first".to_owned()), ..Header::new(Algorithm::ES256) };
        let ends_s = now().saturating_add_signed(seconds);
        let claims = json!({ "iss": url, "sub": subject, "aud": client, "exp": ends_s, "iat": now() });
        encode(&header, &claims, key).expect("a signature")
    }

    /// Asks for credentials of the role with this token.
    pub fn ask(&self, token: &str) -> Response {
        let role = format!("arn:aws:iam::{}:role/web", self.account);
        let form = format!(
            "Action=AssumeRoleWithWebIdentity&RoleArn={role}&RoleSessionName=app&WebIdentityToken={token}"
        );
        iam(&form).send_anonymously_to(self.port)
    }
}
