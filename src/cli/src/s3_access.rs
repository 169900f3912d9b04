//! Finds the endpoint and the credentials for commands that use the S3 port.
//!
//! Flags take precedence over the environment, and the environment over the default data directory.
//! `--data` is such a flag: it overrides variables that were exported for another server.

use std::path::Path;

use clap::{Arg, ArgMatches};
use serde_json::Value;
use stria_api::client;
use stria_base::Secret;
use stria_datadir::{DataDir, DataDirError, read_credentials};

/// The endpoint of a local server with default options.
const ENDPOINT: &str = "http://127.0.0.1:9000";

/// Returns the flags `--endpoint`, `--access-key`, `--secret-key` and `--data`.
pub(super) fn flags() -> [Arg; 4] {
    [
        (
            "endpoint",
            "URL",
            "URL of the server's S3 port [default: the server that uses --data, or http://127.0.0.1:9000] [env: AWS_ENDPOINT_URL, STRIA_LISTEN]",
        ),
        ("access-key", "KEY", "Sign requests with this access key [env: AWS_ACCESS_KEY_ID]"),
        ("secret-key", "SECRET", "Its secret [env: AWS_SECRET_ACCESS_KEY]"),
        (
            "data",
            "DIR",
            "Without --access-key, use the root credentials in this data directory [default: stria-data] [env: STRIA_DATA]",
        ),
    ]
    .map(|(name, value, help)| Arg::new(name).long(name).value_name(value).help(help))
}

/// Credentials, and where they came from.
pub(super) struct Signing {
    pub access_key: String,
    pub secret_key: Secret,
    pub session_token: Option<String>,
    pub source: &'static str,
}

/// The flags and environment variables of a command that has the [`flags`].
pub(super) struct S3Access<'a> {
    flags: &'a ArgMatches,
    env: &'a dyn Fn(&str) -> Option<String>,
}

impl<'a> S3Access<'a> {
    pub fn new(flags: &'a ArgMatches, env: &'a dyn Fn(&str) -> Option<String>) -> Self {
        Self { flags, env }
    }

    fn flag(&self, name: &str) -> Option<String> {
        self.flags.get_one::<String>(name).cloned()
    }

    /// Returns an environment variable, unless it is empty.
    pub fn variable(&self, name: &str) -> Option<String> {
        (self.env)(name).filter(|value| !value.is_empty())
    }

    fn data_directory(&self) -> String {
        self.flag("data").or_else(|| self.variable("STRIA_DATA")).unwrap_or_else(|| "stria-data".to_owned())
    }

    /// Returns the first credentials found. An incomplete pair is an error, because falling back
    /// would run the command as root instead of as the intended user.
    pub fn credentials(&self) -> Result<Signing, String> {
        let has_key_flags = self.flag("access-key").or_else(|| self.flag("secret-key")).is_some();
        if !has_key_flags
            && self.flag("data").is_some()
            && let Ok(Some(root)) = self.stored_credentials()
        {
            return Ok(root);
        }
        let secret = self.flag("secret-key").or_else(|| self.variable("AWS_SECRET_ACCESS_KEY"));
        let (access_key, session_token, source) = match self.flag("access-key") {
            Some(access_key) => (Some(access_key), None, "--access-key"),
            None => (
                self.variable("AWS_ACCESS_KEY_ID"),
                self.variable("AWS_SESSION_TOKEN"),
                "the variable AWS_ACCESS_KEY_ID",
            ),
        };
        match (access_key, secret) {
            (Some(access_key), Some(secret_key)) => {
                return Ok(Signing { access_key, secret_key: Secret(secret_key), session_token, source });
            }
            (Some(_), None) => {
                return Err(format!(
                    "the access key from {source} has no secret key\nhint: pass --secret-key or set AWS_SECRET_ACCESS_KEY"
                ));
            }
            (None, Some(_)) => {
                let text = "a secret key is set, but no access key\nhint: pass --access-key or set AWS_ACCESS_KEY_ID";
                return Err(text.to_owned());
            }
            (None, None) => {}
        }
        self.stored_credentials()?.ok_or_else(|| {
            let data = self.data_directory();
            format!(
                "no credentials: {data} has no credentials.json\nhint: pass --access-key and --secret-key, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or set --data to the server's data directory"
            )
        })
    }

    /// Returns the root credentials in the data directory, if it has any.
    fn stored_credentials(&self) -> Result<Option<Signing>, String> {
        let kept = read_credentials(Path::new(&self.data_directory())).map_err(|error| error.to_string())?;
        Ok(kept.map(|kept| Signing {
            access_key: kept.access_key,
            secret_key: kept.secret_key,
            session_token: None,
            source: "credentials.json of the data directory",
        }))
    }

    /// Returns the URL of the server, without a slash at its end.
    pub fn endpoint(&self) -> String {
        let exported = self.variable("AWS_ENDPOINT_URL").filter(|_| self.flag("data").is_none());
        let given = self.flag("endpoint").or(exported);
        let listen = || {
            let scheme = if self.variable("STRIA_TLS_CERT").is_some() { "https" } else { "http" };
            self.variable("STRIA_LISTEN").map(|address| format!("{scheme}://{address}"))
        };
        let found = given.or_else(|| server_of(Path::new(&self.data_directory()))).or_else(listen);
        normalize_url(found.as_deref().unwrap_or(ENDPOINT))
    }
}

/// Adds a missing scheme, and removes a slash at the end.
pub(super) fn normalize_url(url: &str) -> String {
    let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
    // A server that listens on all addresses is on this one, too.
    let url = url.replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:");
    url.trim_end_matches('/').to_owned()
}

/// Returns the S3 endpoint of the server that has locked a data directory, if there is one and it
/// reports its endpoint.
fn server_of(data: &Path) -> Option<String> {
    // `DataDir::hold` would make a directory that is not there.
    let is_store = data.join("store.json").exists();
    let held = is_store.then(|| DataDir::hold(data))?;
    let Err(DataDirError::Held { pid, admin: Some(admin), .. }) = held else { return None };
    let health: Value = serde_json::from_str(&client::call(admin, "GET", "/health").ok()?).ok()?;
    let is_holder = health["pid"].as_u64() == pid.map(u64::from);
    health["s3"].as_str().filter(|_| is_holder).map(str::to_owned)
}
