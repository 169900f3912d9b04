//! Finds users and their groups in an LDAP directory, and checks passwords with a bind.
//!
//! The LDAP library panics on malformed responses and buffers responses of any size, so it runs in
//! child processes (`client`). A child handles one exchange at a time, within limits on its
//! time, its memory and the size of its result (`process`). A bad response thus fails only its own
//! exchange. Runs on the control thread.

mod client;
mod process;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use stria_accounts::{
    External,
    directory::{DirectoryEntry, DirectoryQuery},
};
use stria_base::Secret;
use stria_config::logins::LdapConfig;
use tokio::sync::{Mutex, Semaphore};

pub use self::process::{SUBCOMMAND, serve_parent};
use self::{
    client::{DirectoryRequest, DirectorySettings},
    process::ClientProcess,
};

/// The time for a whole login or check.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The most logins at a time. Anonymous callers must not flood the directory.
const LOGINS_MAX: usize = 16;
/// The most lookups of administrators at a time. Further ones wait.
const LOOKUPS_MAX: usize = 2;
/// The most child processes that are kept for later exchanges.
const IDLE_PROCESSES_MAX: usize = 4;

/// The directory has given no verdict.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum DirectoryError {
    /// Connecting, or binding as the searching account, failed. That affects all users alike.
    #[error("cannot connect to the directory: {0}")]
    Unreachable(String),
    /// A request failed.
    #[error("{0}")]
    Failed(String),
    /// The child process has crashed.
    #[error("the LDAP client has ended, probably because the directory's response is malformed")]
    Malformed,
    /// The response exceeds the limit on the child's memory or on its result.
    #[error("the directory's response is too large")]
    TooLarge,
    /// It did not respond in time.
    #[error("the directory did not respond within {TIMEOUT:?}")]
    Timeout,
    /// Several entries match one login name.
    #[error("--ldap-user-filter matches several entries")]
    Ambiguous,
    /// Too many logins are in progress.
    #[error("too many logins are in progress")]
    Busy,
}

/// The outcome of one exchange with the directory.
type DirectoryResponse = Result<Option<DirectoryEntry>, DirectoryError>;

/// A client of the directory.
pub struct Directory {
    settings: DirectorySettings,
    idle: Mutex<Vec<ClientProcess>>,
    logins: Semaphore,
    lookups: Semaphore,
}

impl Directory {
    /// Creates the client. Its processes start when they are needed.
    #[must_use]
    pub fn new(config: LdapConfig) -> Self {
        Self {
            settings: config.into(),
            idle: Mutex::default(),
            logins: Semaphore::new(LOGINS_MAX),
            lookups: Semaphore::new(LOOKUPS_MAX),
        }
    }

    /// Returns the user with this login name, if there is one and `password` is its password or
    /// `None`. Its `confirmed_ms` is 0.
    ///
    /// # Errors
    /// See [`DirectoryError`].
    pub async fn find(
        &self,
        name: &str,
        password: Option<&Secret>,
    ) -> Result<Option<External>, DirectoryError> {
        // A bind without a password is anonymous, and succeeds for any name.
        if password.is_some_and(|password| password.0.is_empty()) {
            return Ok(None);
        }
        let _permit =
            password.map(|_| self.logins.try_acquire()).transpose().map_err(|_| DirectoryError::Busy)?;
        let password = password.map(|password| password.0.clone());
        match self.exchange(&DirectoryRequest::User { name: name.to_owned(), password }).await? {
            Some(DirectoryEntry::User(user)) => Ok(Some(user)),
            Some(DirectoryEntry::Group(_)) => Err(DirectoryError::Malformed),
            None => Ok(None),
        }
    }

    /// Returns the entry that `query` names, if a login could lead to it.
    ///
    /// # Errors
    /// See [`DirectoryError`].
    pub async fn find_entry(&self, query: &DirectoryQuery) -> Result<Option<DirectoryEntry>, DirectoryError> {
        let _permit = self.lookups.acquire().await;
        self.exchange(&DirectoryRequest::Entry(query.clone())).await
    }

    async fn exchange(&self, request: &DirectoryRequest) -> DirectoryResponse {
        let mut process = match self.take_idle_process().await {
            Some(process) => process,
            None => ClientProcess::start(&self.settings).await.map_err(|error| {
                DirectoryError::Unreachable(format!("cannot start the LDAP client: {error}"))
            })?,
        };
        // An error or a cancellation ends the process, so no later exchange gets its response.
        let entry = process.call(request).await?;
        let mut idle = self.idle.lock().await;
        if idle.len() < IDLE_PROCESSES_MAX {
            idle.push(process);
        }
        Ok(entry)
    }

    async fn take_idle_process(&self) -> Option<ClientProcess> {
        let mut idle = self.idle.lock().await;
        idle.retain_mut(ClientProcess::is_running);
        idle.pop()
    }
}
