//! The errors of the [client](crate::client), with their remedies.

use stria_client::{RequestError, retry::Transient};

use crate::routes::Port;

const ADMIN_SIGNATURE: &str =
    "root's signature, or that of a user with stria:ViewCluster or stria:ManageCluster";

/// A request to a Stria server failed.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.explain())]
pub struct ApiError {
    /// The failure.
    #[source]
    pub cause: Box<RequestError>,
    pub(crate) port: Port,
    /// The origin of the credentials, if there are any.
    pub(crate) origin: Option<&'static str>,
}

/// A command reports at once that a server is down or silent. So it does with an error of the admin
/// port, which describes a lasting state such as a start.
impl Transient for ApiError {
    fn is_transient(&self) -> bool {
        self.cause.is_interrupted()
            || self.port == Port::S3 && self.status().is_some() && self.cause.is_transient()
    }
}

impl ApiError {
    /// Returns the HTTP status, if the server has responded with an error.
    #[must_use]
    pub fn status(&self) -> Option<u16> {
        if let RequestError::Refused { status, .. } = *self.cause { Some(status) } else { None }
    }

    fn explain(&self) -> String {
        let (name, flag) = match self.port {
            Port::Admin => ("admin", "--admin-listen"),
            Port::S3 => ("S3", "--endpoint"),
        };
        match (&*self.cause, self.origin) {
            (RequestError::Connection { endpoint, error }, _) => {
                unreachable_message(endpoint, &error.to_string(), flag)
            }
            (RequestError::Refused { code, message, .. }, Some(origin)) if !code.is_empty() => {
                refused_message(code, message, origin)
            }
            (RequestError::Refused { status: 403, endpoint, .. }, None) if self.port == Port::Admin => {
                format!(
                    "{endpoint} requires {ADMIN_SIGNATURE}\nhint: on its machine, pass --data; or pass --access-key and --secret-key"
                )
            }
            (RequestError::Refused { status: 403, message, .. }, Some(origin))
                if self.port == Port::Admin && !message.contains("hint:") =>
            {
                format!(
                    "{message}\nhint: these credentials came from {origin}; most commands require {ADMIN_SIGNATURE}"
                )
            }
            (RequestError::Refused { message, .. }, _) if !message.is_empty() => message.clone(),
            (cause, _) => format!("{cause}\nhint: check that {flag} is the {name} port of a Stria server"),
        }
    }
}

/// `flag` is the option that names the port.
fn unreachable_message(endpoint: &str, error: &str, flag: &str) -> String {
    let is_about = |words: &str| error.contains(words);
    match endpoint.strip_prefix("https://") {
        Some(address) if is_about("corrupt message") && flag == "--endpoint" => {
            format!("{endpoint} does not use HTTPS\nhint: use --endpoint http://{address}")
        }
        Some(_) if is_about("not valid for name") => format!(
            "the certificate of {endpoint} is for another name: {error}\nhint: use that name in {flag}"
        ),
        Some(_) if is_about("CaUsedAsEndEntity") => format!(
            "the certificate of {endpoint} is a CA certificate, not a server certificate\nhint: create it with basicConstraints CA:FALSE"
        ),
        Some(_) if is_about("certificate") => format!(
            "this machine does not trust the certificate of {endpoint}: {error}\nhint: set SSL_CERT_FILE to the certificate of its issuer"
        ),
        _ => format!(
            "cannot reach a server at {endpoint}: {error}\nhint: start one with `stria serve`, or set {flag}"
        ),
    }
}

/// Whether an external key service refused the server. The error code is the same as when the
/// server refuses the caller, so only the message tells them apart.
fn is_from_key_service(message: &str) -> bool {
    message.contains("The key service refuses") || message.contains(" of the key service: ")
}

/// `source` says where the credentials came from.
fn refused_message(code: &str, message: &str, source: &str) -> String {
    match code {
        "InvalidAccessKeyId" | "InvalidClientTokenId" => format!(
            "the server does not know the access key from {source}: it may be removed, disabled, or from another server\nhint: pass another with --access-key and --secret-key"
        ),
        "SignatureDoesNotMatch" => {
            format!("the secret key from {source} does not match its access key")
        }
        "AccessDenied" if is_from_key_service(message) => format!(
            "{}\nhint: check that the remote's token or access key may encrypt and decrypt with that key",
            message.trim_end_matches('.')
        ),
        "AccessDenied" => format!(
            "{}\nhint: these credentials came from {source}; to act as root, pass root's --access-key and --secret-key",
            message.trim_end_matches('.')
        ),
        "NotImplemented" | "InvalidAction" => {
            format!("the server does not support this operation: {message}")
        }
        _ => message.to_owned(),
    }
}
