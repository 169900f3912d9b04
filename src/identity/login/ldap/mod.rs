//! Finds users and their groups in an LDAP directory, and checks passwords with a bind.
//!
//! The LDAP library panics on malformed responses and buffers responses of any size, so it runs in
//! confined children (`client`). A child handles one exchange at a time, within limits on its
//! time, its memory and the size of its result (`process`). A bad response thus fails only its own
//! exchange. Runs on the control thread.

mod client;
mod process;

use std::{net::IpAddr, time::Duration};

use serde::{Deserialize, Serialize};
use stria_accounts::{
    External,
    directory::{DirectoryEntry, DirectoryQuery},
};
use stria_base::Secret;
use stria_config::logins::LdapConfig;
use tokio::{
    sync::{Mutex, Semaphore},
    time::{Instant, sleep_until},
};

pub use self::process::{SUBCOMMAND, serve_parent};
use self::{
    client::{DirectoryRequest, DirectorySettings},
    process::ClientProcess,
};
use super::{admission::LoginAdmission, guesses::GuessLimits};

/// The time for a whole login or check.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A wrong name or password is refused after a multiple of this time. The directory may take longer
/// for a name that it knows.
const REFUSAL_STEP: Duration = Duration::from_millis(250);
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
    /// Too many logins are in progress, or have failed recently.
    #[error("too many logins are in progress or have failed")]
    Busy,
}

/// The outcome of one exchange with the directory.
type DirectoryResponse = Result<Option<DirectoryEntry>, DirectoryError>;

/// A client of the directory.
pub struct Directory {
    settings: DirectorySettings,
    idle: Mutex<Vec<ClientProcess>>,
    admission: LoginAdmission,
    guesses: GuessLimits,
    lookups: Semaphore,
}

impl Directory {
    /// Creates the client. Its processes start when they are needed.
    #[must_use]
    pub fn new(config: LdapConfig, admission: LoginAdmission) -> Self {
        Self {
            settings: config.into(),
            idle: Mutex::default(),
            admission,
            guesses: GuessLimits::default(),
            lookups: Semaphore::new(LOOKUPS_MAX),
        }
    }

    /// Returns the user with this login name, if `password` is its password. Its `confirmed_ms`
    /// is 0. `client` is the address that the login comes from.
    ///
    /// # Errors
    /// See [`DirectoryError`].
    pub async fn log_in(
        &self,
        client: IpAddr,
        name: &str,
        password: &Secret,
    ) -> Result<Option<External>, DirectoryError> {
        // A bind without a password is anonymous, and succeeds for any name.
        if password.0.is_empty() {
            return Ok(None);
        }
        let slot = self.admission.admit(client).await.ok_or(DirectoryError::Busy)?;
        let started = Instant::now();
        let mut guess = self.guesses.begin(client, name, started).ok_or(DirectoryError::Busy)?;
        let request = DirectoryRequest::Login { name: name.to_owned(), password: password.0.clone() };
        let mut has_tried = false;
        let may_bind = |person: &str| {
            has_tried = guess.is_allowed_for(person);
            has_tried
        };
        let user = self.exchange(&request, may_bind).await.and_then(as_user);
        drop(slot);
        match &user {
            Ok(Some(_)) => guess.succeed(),
            Ok(None) => {
                guess.fail();
                let steps = started.elapsed().div_duration_f64(REFUSAL_STEP).ceil();
                sleep_until(started + REFUSAL_STEP.mul_f64(steps)).await;
            }
            // The directory may answer a wrong password with an error, or very late.
            Err(_) if has_tried => guess.fail(),
            Err(_) => {}
        }
        user
    }

    /// Returns the user with this login name. Its `confirmed_ms` is 0.
    ///
    /// # Errors
    /// See [`DirectoryError`].
    pub async fn find(&self, name: &str) -> Result<Option<External>, DirectoryError> {
        self.exchange(&DirectoryRequest::User(name.to_owned()), |_| false).await.and_then(as_user)
    }

    /// Returns the entry that `query` names, if a login could lead to it.
    ///
    /// # Errors
    /// See [`DirectoryError`].
    pub async fn find_entry(&self, query: &DirectoryQuery) -> Result<Option<DirectoryEntry>, DirectoryError> {
        let _permit = self.lookups.acquire().await;
        self.exchange(&DirectoryRequest::Entry(query.clone()), |_| false).await
    }

    async fn exchange(
        &self,
        request: &DirectoryRequest,
        may_bind: impl FnMut(&str) -> bool,
    ) -> DirectoryResponse {
        let process = match self.take_idle_process().await {
            Some(process) => process,
            None => ClientProcess::start(&self.settings).await.map_err(|error| {
                DirectoryError::Unreachable(format!("cannot start the LDAP client: {error}"))
            })?,
        };
        let (response, process) = process.call(request, may_bind).await;
        let mut idle = self.idle.lock().await;
        if idle.len() < IDLE_PROCESSES_MAX {
            idle.extend(process);
        }
        response
    }

    async fn take_idle_process(&self) -> Option<ClientProcess> {
        let mut idle = self.idle.lock().await;
        idle.retain_mut(ClientProcess::is_running);
        idle.pop()
    }
}

fn as_user(entry: Option<DirectoryEntry>) -> Result<Option<External>, DirectoryError> {
    match entry {
        Some(DirectoryEntry::User(user)) => Ok(Some(user)),
        Some(DirectoryEntry::Group(_)) => Err(DirectoryError::Malformed),
        None => Ok(None),
    }
}
