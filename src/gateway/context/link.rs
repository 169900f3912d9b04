//! The link between sites: forwards shared commands to the primary site, and fetches its state.
//!
//! Requests go to `/-/v1/site/` on the other site's S3 port, signed with their link key.
//! `stria_meta::services` describes the shared state. Secrets in it are re-encrypted at both ends.

use serde_json::Value;
use stria_api::{
    link::{EmptinessQuery, ForwardedCommand, KnownState, NewerState},
    routes::{ApplyCommand, Call, CheckEmpty, FetchSharedState},
};
use stria_base::{MIB, SiteName};
use stria_identity::transport::TransportKey;
use stria_meta::{
    Command, ControlError, Snapshot,
    services::{SharedState, SiteChange, SitePosition, Sites, shared_delta, shared_digest},
};
use stria_remote::{HttpRequest, RemoteError, RequestBody};
use stria_s3::{ErrorCode, S3Error, config::settings::compile};

use super::{
    Changed, CoreState,
    remotes::{Lane, Remotes, local_error},
};

/// The largest message between sites. The control plane accepts no larger command.
pub const MESSAGE_BYTES_MAX: usize = 8 * MIB as usize;
/// The number of deltas that a site tries before it asks for the whole state.
const DELTA_ATTEMPTS: usize = 4;
/// The name under which the digest of a shared state is encrypted.
const DIGEST_NAME: &str = "site:digest";

/// The bucket that a shared command changes, with its local id if the command has one.
pub fn bucket_of(command: &mut Command) -> Option<(&str, Option<&mut stria_base::BucketId>)> {
    match command {
        Command::SetConfig { bucket, id, .. } | Command::SetQuota { bucket, id, .. } => {
            Some((bucket, Some(id)))
        }
        Command::Service(change) => match &**change {
            stria_meta::services::ServiceChange::Sites(SiteChange::Place(bucket, _)) => Some((bucket, None)),
            _ => None,
        },
        _ => None,
    }
}

/// Calls `reseal` with the id and the encrypted secret of every access key in `value`.
fn reseal_keys(value: &mut Value, reseal: &dyn Fn(&str, &str) -> String) {
    let is_key = value["is_active"].is_boolean();
    if let (true, Some(id), Some(sealed)) = (is_key, value["id"].as_str(), value["sealed"].as_str()) {
        value["sealed"] = reseal(id, sealed).into();
    }
    match value {
        Value::Array(values) => values.iter_mut().for_each(|value| reseal_keys(value, reseal)),
        Value::Object(fields) => fields.values_mut().for_each(|value| reseal_keys(value, reseal)),
        _ => {}
    }
}

fn reseal_state(state: &mut SharedState, reseal: &dyn Fn(&str, &str) -> String) {
    state.accounts.values_mut().for_each(|record| reseal_keys(record, reseal));
}

/// The error for a request that needs a site which does not respond.
pub fn site_unavailable(site: SiteName, error: &RemoteError) -> S3Error {
    S3Error::new(ErrorCode::ServiceUnavailable, format!("Site {site} is unavailable: {error}."))
}

/// One core's link to the other sites.
#[derive(Clone, Copy)]
pub struct SiteLink<'a>(pub &'a CoreState);

impl SiteLink<'_> {
    /// Re-encrypts a stored secret for transport. One that cannot be decrypted stays unusable.
    fn export_secret(self, key: &TransportKey, id: &str, sealed: &str) -> String {
        self.0.shared.keyring.open_secret(id, sealed).map(|secret| key.seal(id, &secret)).unwrap_or_default()
    }

    /// Re-encrypts a received secret for storage. An unchanged secret keeps its ciphertext.
    fn import_secret(self, key: &TransportKey, id: &str, sealed: &str) -> String {
        let (keyring, snapshot) = (&self.0.shared.keyring, self.0.snapshot.borrow());
        let Some(secret) = key.open(id, sealed) else { return String::new() };
        let stored = snapshot.accounts.key(id).map(|key| &key.sealed);
        let unchanged =
            stored.filter(|stored| keyring.open_secret(id, stored).is_some_and(|it| it == secret));
        unchanged.cloned().or_else(|| keyring.seal_secret(id, &secret)).unwrap_or_default()
    }

    /// Returns the shared state for a site that knows `key`; `None` if this store has no sites.
    #[must_use]
    pub fn export_state(self, key: &TransportKey) -> Option<SharedState> {
        let mut state = self.0.snapshot.borrow().shared_state()?;
        reseal_state(&mut state, &|id, sealed| self.export_secret(key, id, sealed));
        Some(state)
    }

    /// Returns the changes since `known` if possible, or else the whole state; `None` if this site
    /// has nothing newer.
    #[must_use]
    pub fn export_newer(self, key: &TransportKey, known: &KnownState) -> Option<NewerState> {
        if self.position() <= known.position {
            return None;
        }
        let delta = known.sealed_digest.as_ref().and_then(|sealed| {
            let digest = key.open(DIGEST_NAME, sealed)?.parse().ok()?;
            shared_delta(&self.0.snapshot.borrow(), known.position, digest)
        });
        let Some(mut delta) = delta else { return self.export_state(key).map(NewerState::Whole) };
        reseal_state(&mut delta.written, &|id, sealed| self.export_secret(key, id, sealed));
        Some(NewerState::Delta(delta))
    }

    /// Prepares a state from another site for this store.
    #[must_use]
    pub fn import_state(self, key: &TransportKey, mut state: SharedState) -> SharedState {
        reseal_state(&mut state, &|id, sealed| self.import_secret(key, id, sealed));
        state.buckets.iter_mut().for_each(|bucket| bucket.pgs = self.0.default_bucket_pgs());
        state
    }

    /// Decodes a command from another site for this store.
    #[must_use]
    pub fn import_command(self, key: &TransportKey, mut command: Value) -> Option<Command> {
        reseal_keys(&mut command, &|id, sealed| self.import_secret(key, id, sealed));
        Command::from_json(&command).ok()
    }

    /// The transport key of this site's requests to `site`.
    ///
    /// # Errors
    /// If that site is no longer a member.
    pub async fn transport_key(self, site: SiteName) -> Result<TransportKey, RemoteError> {
        let endpoint = Remotes(self.0).site(site, Lane::Control).await?;
        Ok(TransportKey::of_secret(endpoint.config.secret.as_deref().map_or("", String::as_str)))
    }

    /// Calls the route `C` at another site.
    ///
    /// # Errors
    /// If the site is unreachable or responds with an error.
    pub async fn call<C: Call>(
        self,
        site: SiteName,
        message: &C::Request,
    ) -> Result<C::Response, RemoteError> {
        let endpoint = Remotes(self.0).site(site, Lane::Control).await?;
        let body = RequestBody::Bytes(serde_json::to_vec(message).expect("messages have text keys").into());
        let request = HttpRequest { body, ..HttpRequest::new(C::METHOD, C::path(&[])) };
        let response = Remotes(self.0).fetch(&endpoint, request, MESSAGE_BYTES_MAX).await?;
        match response.status {
            200 => {
                serde_json::from_slice(&response.body).map_err(|_| local_error("the response is malformed"))
            }
            _ if response.error_code().as_deref() == Some(ErrorCode::SiteRemoved.name()) => {
                self.note_own_removal(site).await;
                Err(local_error("this site has been removed"))
            }
            _ => Err(local_error(&response.describe())),
        }
    }

    /// Makes this site refuse writes, which could no longer reach the others. If that cannot be
    /// committed, the next poll tries again.
    async fn note_own_removal(self, by: SiteName) {
        let is_first = self
            .0
            .snapshot
            .borrow()
            .services
            .sites
            .as_ref()
            .is_some_and(|sites| !sites.is_removed && sites.mesh.members.contains_key(&by));
        if is_first && matches!(self.0.propose_locally(SiteChange::NoteOwnRemoval.into()).await, Ok(Ok(_))) {
            tracing::warn!(
                %by,
                "this site has been removed and refuses writes; `stria site promote --force` lets it continue alone"
            );
        }
    }

    /// The position of this site's shared state.
    #[must_use]
    pub fn position(self) -> SitePosition {
        self.0.snapshot.borrow().services.sites.as_ref().map(|sites| sites.mesh.position).unwrap_or_default()
    }

    /// Fetches the shared state of `site` and applies it, if it is newer than ours.
    ///
    /// # Errors
    /// If the site is unreachable, or the state cannot be committed.
    pub async fn sync_with(self, site: SiteName) -> Result<(), RemoteError> {
        let key = self.transport_key(site).await?;
        let mut target = None;
        // A delta has no effect if a concurrent call has moved this site on from its base.
        for attempt in 0..=DELTA_ATTEMPTS {
            let digest = shared_digest(&self.0.snapshot.borrow());
            let sealed_digest =
                (attempt < DELTA_ATTEMPTS).then(|| key.seal(DIGEST_NAME, &digest.to_string()));
            let known = KnownState { position: self.position(), sealed_digest };
            let (position, change) = match self.call::<FetchSharedState>(site, &known).await? {
                None => return Ok(()),
                Some(NewerState::Whole(state)) => {
                    tracing::debug!(%site, "fetched the whole shared state");
                    (state.mesh.position, SiteChange::Sync(self.import_state(&key, state)))
                }
                Some(NewerState::Delta(mut delta)) => {
                    delta.written = self.import_state(&key, delta.written);
                    (delta.written.mesh.position, SiteChange::Patch(delta))
                }
            };
            let is_delta = matches!(change, SiteChange::Patch(_));
            let needed = *target.get_or_insert(position);
            match self.0.propose_locally(change.into()).await {
                Ok(Ok(_)) if !is_delta || self.position() >= needed => return Ok(()),
                Ok(Ok(_)) => {}
                Ok(Err(ControlError::Refused(_))) if is_delta => {}
                Ok(Err(error)) => return Err(local_error(&error.to_string())),
                Err(error) => return Err(local_error(error.message())),
            }
        }
        Err(local_error("the site has not sent its whole state"))
    }

    /// Has the primary site apply a shared command, and returns once this site has the result.
    pub(super) async fn forward(self, sites: &Sites, mut command: Command) -> Result<Changed, S3Error> {
        let primary = sites.mesh.position.primary;
        if sites.is_read_only() && !matches!(command, Command::Service(_)) {
            return Err(ErrorCode::SiteReadOnly.into());
        }
        let created_ms = bucket_of(&mut command).and_then(|(name, _)| Some(self.0.bucket(name)?.created_ms));
        let exchange = async {
            let key = self.transport_key(primary).await?;
            let mut encoded = command.to_json().map_err(|_| local_error("the command is too large"))?;
            reseal_keys(&mut encoded, &|id, sealed| self.export_secret(&key, id, sealed));
            let message = ForwardedCommand { command: encoded, created_ms };
            let result = self.call::<ApplyCommand>(primary, &message).await?;
            self.sync_with(primary).await.map(|()| result)
        };
        let result = exchange.await.map_err(|error| site_unavailable(primary, &error))?;
        let snapshot: std::sync::Arc<Snapshot> = self.0.snapshot.borrow().clone();
        if result.is_applied {
            return Ok(Ok(snapshot));
        }
        // This site now has the state in which the primary has rejected the command.
        Ok(Err(snapshot
            .apply_locally(&command, compile)
            .err()
            .map_or(ControlError::Unavailable, ControlError::Refused)))
    }

    /// Whether a shared bucket is empty at all other sites.
    ///
    /// # Errors
    /// `ServiceUnavailable` if one of them does not answer.
    pub async fn is_empty_at_peers(self, bucket: &str, is_final: bool) -> Result<bool, S3Error> {
        let query = EmptinessQuery { bucket: bucket.to_owned(), position: self.position(), is_final };
        for (site, _) in self.0.peer_statuses() {
            if !self.call::<CheckEmpty>(site, &query).await.map_err(|error| site_unavailable(site, &error))? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
