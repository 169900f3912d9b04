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

/// The names of the environment variables for another store.
pub struct Variables {
    access_key: &'static str,
    secret_key: &'static str,
    session_token: &'static str,
    region: &'static str,
}

const VARIABLES: Variables = Variables {
    access_key: "REMOTE_ACCESS_KEY",
    secret_key: "REMOTE_SECRET_KEY",
    session_token: "REMOTE_SESSION_TOKEN",
    region: "REMOTE_REGION",
};

/// The former variables of `stria migrate`.
pub const MIGRATE_VARIABLES: Variables = Variables {
    access_key: "MIGRATE_ACCESS_KEY",
    secret_key: "MIGRATE_SECRET_KEY",
    session_token: "MIGRATE_SESSION_TOKEN",
    ..VARIABLES
};

/// The former variables of `stria backup` and `stria restore`.
pub const BACKUP_VARIABLES: Variables = Variables {
    access_key: "BACKUP_ACCESS_KEY_ID",
    secret_key: "BACKUP_SECRET_ACCESS_KEY",
    session_token: "BACKUP_SESSION_TOKEN",
    region: "BACKUP_REGION",
};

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
        if self.remote_access_key.is_none() && variable(VARIABLES.session_token).is_some() {
            let hint = "use a permanent key, and unset REMOTE_SESSION_TOKEN";
            return Err(format!("the server cannot use temporary credentials\nhint: {hint}"));
        }
        self.resolve(&VARIABLES)
    }

    fn resolve(&self, names: &Variables) -> Result<KeyPair, String> {
        let given = self.of_flags()?;
        Ok(KeyPair {
            access_key: given.access_key.or_else(|| variable(names.access_key)),
            secret_key: given.secret_key.or_else(|| variable(names.secret_key)),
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
        self.remote_region.clone().or_else(|| variable(VARIABLES.region))
    }

    /// Returns a client that keeps up to `connections` open. The `former` variables of a command
    /// take precedence as a set, so that two keys are never mixed.
    pub fn client(&self, url: &str, former: &Variables, connections: usize) -> Result<S3Client, String> {
        let has_former = [former.access_key, former.secret_key, former.session_token]
            .iter()
            .any(|it| variable(it).is_some());
        let names = if has_former { former } else { &VARIABLES };
        let region = self.remote_region.clone().or_else(|| variable(former.region)).or_else(|| self.region());
        Ok(S3Client {
            agent: agent(REQUEST_TIMEOUT, connections),
            endpoint: http_url(url),
            region: region.unwrap_or_else(|| "us-east-1".to_owned()),
            credentials: self.key.resolve(names)?.complete(url)?,
            session_token: variable(names.session_token),
        })
    }
}
