//! The key and the URL of another store, which `migrate`, `backup`, `restore`, `remote add` and
//! `site add` take in the same way.

use clap::Args;
use stria_base::{Credentials, Secret};
use stria_client::{REQUEST_TIMEOUT, S3Client, agent::agent};

use crate::{
    flags::read_file,
    target::{normalize_url, variable},
};

const HEADING: &str = "Remote";
const SESSION_TOKEN_VARIABLE: &str = "REMOTE_SESSION_TOKEN";

/// Returns the HTTP URL of a store. The prefix `s3+` may be omitted.
pub fn http_url(url: &str) -> String {
    normalize_url(url.strip_prefix("s3+").unwrap_or(url))
}

/// An access key and its secret, as far as they are given.
pub struct KeyPair {
    pub access_key: Option<String>,
    pub secret_key: Option<String>,
}

impl KeyPair {
    /// # Errors
    /// If either half is missing.
    pub fn complete(self, url: &str) -> Result<Credentials, String> {
        let (Some(access_key), Some(secret)) = (self.access_key, self.secret_key) else {
            return Err(format!(
                "no credentials for {url}\nhint: set REMOTE_ACCESS_KEY and REMOTE_SECRET_KEY, or pass --remote-access-key and --remote-secret-file"
            ));
        };
        Ok(Credentials { access_key, secret_key: Secret(secret) })
    }
}

/// The flags with the key of another store.
#[derive(Args)]
pub struct RemoteKey {
    /// Access key of the other store [env: REMOTE_ACCESS_KEY]
    #[arg(long, value_name = "KEY", help_heading = HEADING)]
    remote_access_key: Option<String>,
    /// Its secret [env: REMOTE_SECRET_KEY]
    #[arg(long, value_name = "SECRET", help_heading = HEADING)]
    remote_secret_key: Option<String>,
    /// Read the secret from this file, which keeps it out of the process list
    #[arg(long, value_name = "FILE", conflicts_with = "remote_secret_key", help_heading = HEADING)]
    remote_secret_file: Option<String>,
}

impl RemoteKey {
    /// Returns the key in the flags alone.
    pub fn of_flags(&self) -> Result<KeyPair, String> {
        let file = self.remote_secret_file.as_deref().map(read_file).transpose()?;
        let from_file = file.map(|text| text.trim_end_matches(['\r', '\n']).to_owned());
        let secret_key = from_file.or_else(|| self.remote_secret_key.clone());
        Ok(KeyPair { access_key: self.remote_access_key.clone(), secret_key })
    }

    /// Returns the key in the flags or the variables, for a server, which takes no session token.
    pub fn for_server(&self) -> Result<KeyPair, String> {
        if self.remote_access_key.is_none() && variable(SESSION_TOKEN_VARIABLE).is_some() {
            let hint = "use a permanent key, and unset REMOTE_SESSION_TOKEN";
            return Err(format!("the server cannot use temporary credentials\nhint: {hint}"));
        }
        self.resolve()
    }

    fn resolve(&self) -> Result<KeyPair, String> {
        let given = self.of_flags()?;
        Ok(KeyPair {
            access_key: given.access_key.or_else(|| variable("REMOTE_ACCESS_KEY")),
            secret_key: given.secret_key.or_else(|| variable("REMOTE_SECRET_KEY")),
        })
    }
}

/// The flags with the key and the region of another store.
#[derive(Args)]
pub struct RemoteStore {
    #[command(flatten)]
    pub key: RemoteKey,
    /// Its region [default: us-east-1] [env: REMOTE_REGION]
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    pub remote_region: Option<String>,
}

impl RemoteStore {
    /// Returns whether any of the flags is given.
    pub fn is_given(&self) -> bool {
        let RemoteKey { remote_access_key, remote_secret_key, remote_secret_file } = &self.key;
        [remote_access_key, remote_secret_key, remote_secret_file, &self.remote_region]
            .iter()
            .any(|flag| flag.is_some())
    }

    /// Returns the region in the flag or the variable.
    pub fn region(&self) -> Option<String> {
        self.remote_region.clone().or_else(|| variable("REMOTE_REGION"))
    }

    /// Returns a client that keeps up to `connections` open.
    pub fn client(&self, url: &str, connections: usize) -> Result<S3Client, String> {
        Ok(S3Client {
            agent: agent(REQUEST_TIMEOUT, connections),
            endpoint: http_url(url),
            region: self.region().unwrap_or_else(|| "us-east-1".to_owned()),
            credentials: self.key.resolve()?.complete(url)?,
            session_token: variable(SESSION_TOKEN_VARIABLE),
        })
    }
}
