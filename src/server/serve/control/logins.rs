//! Talks to the provider and the directory of company logins, and keeps their users up to date.

use std::{rc::Rc, sync::Arc, time::Duration};

use stria_accounts::{
    Change, Entity, External, Kind,
    directory::{DirectoryEntry, DirectoryQuery},
};
use stria_api::server::AuthorizationGrant;
use stria_config::logins::LoginConfig;
use stria_iam::LDAP_PROVIDER;
use stria_identity::login::{
    ldap::{Directory, DirectoryError},
    oidc::{Verifier, redeem_code},
};
use stria_meta::Command;
use stria_peer::clock;
use tokio::sync::Semaphore;

use crate::serve::Host;

/// The most codes that are redeemed at a time. Each takes a thread.
const REDEMPTIONS_MAX: usize = 8;

/// The clients of providers and of the directory.
pub(super) struct Logins {
    pub verifier: Verifier,
    pub directory: Option<Directory>,
    config: LoginConfig,
    redemptions: Semaphore,
}

impl Logins {
    pub fn new(config: &LoginConfig) -> Arc<Self> {
        Arc::new(Self {
            verifier: Verifier::default(),
            directory: config.ldap.clone().map(Directory::new),
            config: config.clone(),
            redemptions: Semaphore::new(REDEMPTIONS_MAX),
        })
    }

    /// Returns the ID token for `grant`, or `None` if the provider refuses. The outer `None` means
    /// that too many are in progress.
    pub async fn redeem(&self, grant: AuthorizationGrant) -> Option<Option<String>> {
        let (_permit, oidc) = (self.redemptions.try_acquire().ok()?, self.config.oidc.clone()?);
        let token = tokio::task::spawn_blocking(move || redeem_code(&oidc, &grant)).await.ok()?;
        Some(token.inspect_err(|error| tracing::warn!(error, "failed to redeem an authorization code")).ok())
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
                tracing::warn!(%error, "failed to check some users of the LDAP directory; they keep their groups");
            }
            host.directory_error.send_replace(outcome.err().map(|error| error.to_string()));
        }
    }
}

async fn sync(host: &Host, directory: &Directory, lifetime: Duration) -> Result<(), DirectoryError> {
    let Some(writer) = host.writer() else { return Ok(()) };
    let snapshot = writer.snapshot();
    // Linked sites get their users from the primary.
    if snapshot.services.sites.as_ref().is_some_and(|sites| !sites.is_primary()) {
        return Ok(());
    }
    let mut outcome = Ok(());
    for account in snapshot.accounts.all() {
        for user in account.all(Kind::User) {
            let update = match check(directory, user, lifetime).await {
                Ok(Some(update)) => update,
                Ok(None) => continue,
                Err(error @ DirectoryError::Unreachable(_)) => return Err(error),
                // One user's entry must not keep the others from being checked.
                Err(error) => {
                    tracing::warn!(user = user.name, %error, "failed to check a user of the directory");
                    host.directory_error.send_replace(Some(error.to_string()));
                    outcome = Err(error);
                    continue;
                }
            };
            let (is_gone, change) = (update.is_gone, Change::SetExternal(user.id.clone(), Box::new(update)));
            let command = stria_accounts::Command { account: account.record.id.clone(), change };
            match writer.commit(Command::Account(command.into())).await {
                Ok(_) if is_gone => tracing::info!(user = user.name, "the directory no longer has a user"),
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(user = user.name, %error, "failed to update a user of the directory")
                }
            }
        }
    }
    outcome
}

/// Returns the new record of a user of the directory, if it needs one.
async fn check(
    directory: &Directory,
    user: &Entity,
    lifetime: Duration,
) -> Result<Option<External>, DirectoryError> {
    let Some(known) = user.external.as_deref().filter(|it| it.identity.provider == LDAP_PROVIDER) else {
        return Ok(None);
    };
    let name = known.identity.values("ldap:username").first().map_or("", String::as_str);
    let found = match directory.find(name, None).await {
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
