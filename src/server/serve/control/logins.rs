//! Talks to the provider and the directory of company logins, and keeps their users up to date.

use std::{net::IpAddr, rc::Rc, sync::Arc, time::Duration};

use stria_accounts::{
    Change, External, Kind,
    directory::{DirectoryEntry, DirectoryQuery},
};
use stria_api::server::AuthorizationGrant;
use stria_config::logins::LoginConfig;
use stria_iam::LDAP_PROVIDER;
use stria_identity::login::{
    admission::LoginAdmission,
    ldap::{Directory, DirectoryError},
    oidc::{Verifier, redeem_code},
};
use stria_meta::{Command, ControlError};
use stria_peer::clock;

use crate::serve::Host;

/// The clients of providers and of the directory.
pub(super) struct Logins {
    pub verifier: Verifier,
    pub directory: Option<Directory>,
    config: LoginConfig,
    admission: LoginAdmission,
}

impl Logins {
    pub fn new(config: &LoginConfig) -> Arc<Self> {
        let admission = LoginAdmission::default();
        Arc::new(Self {
            verifier: Verifier::new(admission.clone()),
            directory: config.ldap.clone().map(|ldap| Directory::new(ldap, admission.clone())),
            config: config.clone(),
            admission,
        })
    }

    /// Returns the ID token for `grant`, or `None` if the provider refuses. The outer `None` means
    /// that too many are in progress.
    pub async fn redeem(&self, client: IpAddr, grant: AuthorizationGrant) -> Option<Option<String>> {
        let (_slot, oidc) = (self.admission.admit(client).await?, self.config.oidc.clone()?);
        let token = tokio::task::spawn_blocking(move || redeem_code(&oidc, &grant)).await.ok()?;
        // The message may quote the provider's response.
        Some(
            token
                .inspect_err(|error| tracing::warn!("failed to redeem an authorization code: {error:.500}"))
                .ok(),
        )
    }

    /// Returns the entry of the directory that `query` names. A user counts as confirmed now.
    pub async fn find_entry(&self, query: &DirectoryQuery) -> Result<Option<DirectoryEntry>, DirectoryError> {
        let Some(directory) = &self.directory else { return Ok(None) };
        let mut entry = directory.find_entry(query).await?;
        if let Some(DirectoryEntry::User(user)) = &mut entry {
            user.confirmed_ms = clock::now_ms();
        }
        Ok(entry)
    }

    /// Checks all users of the directory once per period. Returns at once if there is no directory.
    pub async fn keep_in_sync(self: Arc<Self>, host: Rc<Host>) {
        let Some((directory, config)) = self.directory.as_ref().zip(self.config.ldap.as_ref()) else {
            return;
        };
        loop {
            tokio::time::sleep(config.sync_period).await;
            let outcome = sync(&host, directory, self.config.lifetime).await;
            if let Err(error) = &outcome {
                tracing::warn!(%error, "failed to check some users of the LDAP directory");
            }
            host.directory_error.send_replace(outcome.err());
        }
    }
}

/// Updates all users of the directory. One whose own check or update fails is suspended, because
/// the directory may have taken rights away. An outage of the whole directory suspends no user.
async fn sync(host: &Host, directory: &Directory, lifetime: Duration) -> Result<(), String> {
    let Some(writer) = host.writer() else { return Ok(()) };
    let snapshot = writer.snapshot();
    // Linked sites get their users from the primary.
    if snapshot.services.sites.as_ref().is_some_and(|sites| !sites.is_primary()) {
        return Ok(());
    }
    let mut outcome = Ok(());
    for account in snapshot.accounts.all() {
        let commit = async |change| {
            let command = stria_accounts::Command { account: account.record.id.clone(), change };
            writer.commit(Command::Account(command.into())).await
        };
        for user in account.all(Kind::User) {
            let known = user.external.as_deref().filter(|it| it.identity.provider == LDAP_PROVIDER);
            let Some(known) = known else { continue };
            let error = match check(directory, known, lifetime).await {
                Ok(None) => continue,
                Ok(Some(update)) => {
                    if update.is_gone && !known.is_gone {
                        tracing::info!(user = user.name, "the directory no longer has a user");
                    }
                    match commit(Change::SetExternal(user.id.clone(), Box::new(update))).await {
                        Ok(_) => continue,
                        Err(ControlError::Refused(refusal)) => refusal.to_string(),
                        Err(error) => return Err(format!("cannot update {}: {error}", user.name)),
                    }
                }
                Err(error @ DirectoryError::Unreachable(_)) => return Err(error.to_string()),
                Err(error) => error.to_string(),
            };
            tracing::warn!(
                user = user.name,
                error,
                "failed to update a user of the directory; suspending it"
            );
            if let Some(suspension) = user.suspension(known)
                && let Err(error) = commit(suspension).await
            {
                tracing::warn!(user = user.name, %error, "failed to suspend a user of the directory");
            }
            outcome = Err(format!("{} is suspended: {error}", user.name));
            host.directory_error.send_replace(outcome.clone().err());
        }
    }
    outcome
}

/// Returns the new record of a user of the directory, if it needs one.
async fn check(
    directory: &Directory,
    known: &External,
    lifetime: Duration,
) -> Result<Option<External>, DirectoryError> {
    let name = known.identity.values("ldap:username").first().map_or("", String::as_str);
    let mut found = directory.find(name).await;
    // A directory that has just stopped is unreachable for the second attempt.
    if found.as_ref().is_err_and(|error| !matches!(error, DirectoryError::Unreachable(_))) && !known.is_gone {
        found = directory.find(name).await;
    }
    let found = match found {
        Err(DirectoryError::Ambiguous) => None,
        found => found?.filter(|found| found.subject == known.subject),
    };
    let lifetime_ms = lifetime.as_millis() as u64;
    let update = match found {
        Some(found) => External { confirmed_ms: clock::now_ms(), ..found },
        None => External { is_gone: true, ..known.clone() },
    };
    Ok(known.is_outdated_by(&update, lifetime_ms).then_some(update))
}
