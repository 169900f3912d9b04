//! Wraps all data keys and stored secrets with the active versions of their keys.
//!
//! Old versions are fenced first, so no row can get one behind the scan. Each PG is then surveyed
//! and rewrapped until a whole survey finds nothing, and only that survey counts as evidence. The
//! work is idempotent, so an interrupted rewrap is simply run again. A version that its key service
//! refuses keeps its rows and stays fenced, without holding up the others. The rewrap runs on the
//! accepting core.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

use stria_base::{BucketId, PgId};
use stria_engine::{
    EngineError,
    rewrap::{KeyVersion, RewrapRow},
    rewrite::RowLocator,
    survey::SealedRow,
};
use stria_env::sync::join_all;
use stria_gateway::{
    auth::request::Request,
    conn::failure::Failure,
    context::{CoreState, kms::Kms, remotes::RemoteSecrets},
    handlers::remotes,
    identity::{keyring::Keyring, transport::link_access_key},
};
use stria_meta::{
    Snapshot,
    services::{RewrapChange, ServiceChange},
};
use stria_placement::Feature;
use stria_s3::{ErrorCode, S3Error};
use stria_sse::{KeyEnvelope, KeyId};

use super::survey::{Survey, has_kept_its_pgs};

/// The number of PGs that are rewrapped at the same time.
const CONCURRENT_PGS: usize = 4;
/// The number of surveys of one PG. Two suffice unless rows keep moving.
const ROUNDS_MAX: usize = 8;
/// The number of secrets in one metadata command.
const SECRETS_PER_COMMAND: usize = 64;
/// The number of survey pages that a status may read.
const STATUS_PAGES_MAX: usize = 4096;

/// The work of a finished rewrap.
pub(super) struct Rewrapped {
    pub(super) rows: u64,
    pub(super) secrets: usize,
}

/// The key versions of which a row could not be rewrapped, with the row's bucket and the cause.
type FailedVersions = RefCell<BTreeMap<KeyVersion, (BucketId, S3Error)>>;

pub(super) async fn change(request: &Request<'_>, change: RewrapChange) -> Result<(), S3Error> {
    remotes::change(request, ServiceChange::Rewrap(change)).await
}

/// The root keys that this node has and no longer uses for new data.
pub(super) fn old_roots(keyring: &Keyring) -> impl Iterator<Item = KeyVersion> {
    keyring.roots.ids().filter(|id| Some(*id) != keyring.current()).map(|id| id.0)
}

/// Runs a whole rewrap.
pub(super) async fn run(request: &Request<'_>) -> Result<Rewrapped, Failure> {
    let (state, services) = (request.state, request.state.snapshot.borrow().services.clone());
    let external = services
        .kms_keys
        .values()
        .flat_map(|key| key.versions.iter().rev().skip(1))
        .map(|version| version.id);
    change(request, RewrapChange::Fence(external.chain(old_roots(&state.shared.keyring)).collect())).await?;
    let secrets = reseal_secrets(request).await?;
    let snapshot = state.snapshot.borrow().clone();
    let (epoch, mut rows) = (snapshot.services.old_keys.epoch, 0);
    if snapshot.services.old_keys.versions.is_empty() {
        return Ok(Rewrapped { rows, secrets });
    }
    let failed = FailedVersions::default();
    for bucket in snapshot.buckets.values() {
        for pgs in Vec::from_iter(state.pgs_of(bucket)).chunks(CONCURRENT_PGS) {
            for result in
                join_all(pgs.iter().map(|pg| rewrap_pg(state, *pg, bucket.bucket_id(), epoch, &failed))).await
            {
                rows += result?;
            }
        }
        if !has_kept_its_pgs(bucket, &state.snapshot.borrow()) {
            return Err(EngineError::Resharding.into());
        }
    }
    if (0..state.shared.pg_count).any(|pg| state.snapshot.borrow().cluster.is_recovered(PgId(pg))) {
        let message =
            "Recovered placement groups may yet get old rows back. Finish the disaster recovery first.";
        return Err(S3Error::new(ErrorCode::OperationAborted, message).into());
    }
    let failed = failed.into_inner();
    change(request, RewrapChange::Finish(epoch, failed.keys().copied().collect())).await?;
    if failed.is_empty() {
        return Ok(Rewrapped { rows, secrets });
    }
    let mut message = String::new();
    for (id, (bucket_id, cause)) in failed {
        let name = snapshot.buckets.iter().find(|(_, it)| it.bucket_id() == bucket_id).map(|(name, _)| name);
        let (name, cause) =
            (name.map_or("", |name| name), cause.message.as_deref().unwrap_or(cause.code.name()));
        message += &format!("Cannot rewrap key version {} in the bucket {name}: {cause} ", KeyId(id));
    }
    Err(S3Error::new(ErrorCode::OperationAborted, message + "All other versions are rewrapped.").into())
}

/// Rewraps the rows of a bucket in one PG, and returns their number.
async fn rewrap_pg(
    state: &CoreState,
    pg: PgId,
    bucket: BucketId,
    fence_epoch: u64,
    failed: &FailedVersions,
) -> Result<u64, Failure> {
    let mut rewrapped = 0;
    for _ in 0..ROUNDS_MAX {
        let (mut survey, mut is_clean) = (Survey::new(state, pg, bucket, fence_epoch), true);
        while let Some(mut page) = survey.next_page().await? {
            page.fenced.retain(|it| {
                KeyEnvelope::key_id(&it.seal).is_none_or(|id| !failed.borrow().contains_key(&id.0))
            });
            is_clean &= page.fenced.is_empty();
            // The parts of an upload precede it in the survey, and must be done before it.
            let (parts, others): (Vec<_>, _) = page
                .fenced
                .into_iter()
                .partition(|it| stria_engine::keys::part_of(bucket, &it.row).is_some());
            for rows in [parts, others] {
                for result in
                    join_all(rows.into_iter().map(|row| rewrap_row(state, pg, bucket, row, failed))).await
                {
                    rewrapped += u64::from(result?);
                }
            }
        }
        if is_clean || state.snapshot.borrow().states.of(bucket) == stria_base::BucketState::Gone {
            return Ok(rewrapped);
        }
    }
    Err(EngineError::ConcurrentUpdate.into())
}

/// Returns false if the row has changed or is gone, or its key version has failed.
async fn rewrap_row(
    state: &CoreState,
    pg: PgId,
    bucket: BucketId,
    SealedRow { row, seal: expected }: SealedRow,
    failed: &FailedVersions,
) -> Result<bool, Failure> {
    let old = KeyEnvelope::decode(&expected).ok_or(EngineError::UnreadableRow)?;
    let rewrapped = async {
        Kms(state).rewrap(&old, bucket, &Kms(state).renewed(old.method.clone(), bucket).await?).await
    };
    let seal = match rewrapped.await {
        Ok(seal) => seal,
        Err(cause) => {
            let id = KeyEnvelope::key_id(&expected).ok_or(EngineError::UnreadableRow)?;
            failed.borrow_mut().insert(id.0, (bucket, cause));
            return Ok(false);
        }
    };
    match state.gateway.call(pg, RewrapRow { row: RowLocator { pg, bucket, row }, expected, seal }).await {
        Err(EngineError::ConcurrentUpdate | EngineError::NoSuchBucket) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}

/// A secret in the control plane, which a root key encrypts.
enum StoredSecret<'a> {
    /// The name under which it is encrypted, and its ciphertext.
    Named(String, &'a str),
    Ledger(&'a stria_meta::services::LedgerKey),
}

impl<'a> StoredSecret<'a> {
    fn all(snapshot: &'a Snapshot) -> impl Iterator<Item = Self> {
        let services = &snapshot.services;
        let keys = snapshot
            .accounts
            .all()
            .flat_map(|account| account.keys.values())
            .map(|key| Self::Named(key.id.clone(), &key.sealed));
        let remotes =
            services.remotes.values().map(|it| Self::Named(RemoteSecrets::secret_name(&it.name), &it.sealed));
        let members = services.sites.iter().flat_map(|sites| &sites.mesh.members);
        let links = members.map(|(name, site)| Self::Named(link_access_key(*name), &site.sealed));
        let ledgers = stria_meta::services::ledgers(snapshot).map(|(_, ledger)| Self::Ledger(&ledger.key));
        keys.chain(remotes).chain(links).chain(ledgers)
    }

    fn sealed(&self) -> &'a str {
        match self {
            Self::Named(_, sealed) => sealed,
            Self::Ledger(key) => &key.sealed,
        }
    }

    fn resealed(&self, keyring: &Keyring) -> Option<String> {
        match self {
            Self::Named(name, sealed) => keyring.seal_secret(name, &keyring.open_secret(name, sealed)?),
            Self::Ledger(key) => keyring.reseal_ledger_key(key),
        }
    }
}

/// Encrypts the stored secrets with the current root key, and returns how many had another.
pub(super) async fn reseal_secrets(request: &Request<'_>) -> Result<usize, S3Error> {
    let (keyring, snapshot) = (&request.state.shared.keyring, request.state.snapshot.borrow().clone());
    let old = BTreeSet::from_iter(old_roots(keyring).map(KeyId));
    let stale = Vec::from_iter(
        StoredSecret::all(&snapshot)
            .filter(|it| Keyring::root_of(it.sealed()).is_some_and(|root| old.contains(&root))),
    );
    for secrets in stale.chunks(SECRETS_PER_COMMAND) {
        let resealed =
            secrets.iter().filter_map(|secret| Some((secret.sealed().to_owned(), secret.resealed(keyring)?)));
        change(request, RewrapChange::Reseal(resealed.collect())).await?;
    }
    Ok(stale.len())
}

/// The number of stored secrets under each root key.
pub(super) fn count_secrets(snapshot: &Snapshot) -> BTreeMap<KeyVersion, u64> {
    let mut counts = BTreeMap::new();
    StoredSecret::all(snapshot)
        .filter_map(|it| Keyring::root_of(it.sealed()))
        .for_each(|root| *counts.entry(root.0).or_default() += 1);
    counts
}

/// The number of rows and secrets under each key version; `None` if the store is too large to count
/// them for a status, or a PG is unavailable.
pub(super) async fn count_rows(state: &CoreState) -> Option<BTreeMap<KeyVersion, u64>> {
    let snapshot = Some(state.snapshot.borrow().clone()).filter(|it| it.cluster.allows(Feature::Tiering))?;
    let (mut counts, mut pages_left) = (count_secrets(&snapshot), STATUS_PAGES_MAX);
    for bucket in snapshot.buckets.values() {
        for pg in state.pgs_of(bucket) {
            let mut survey = Survey::new(state, pg, bucket.bucket_id(), 0);
            while let Some(page) = survey.next_page().await.ok()? {
                page.keys.into_iter().for_each(|(id, rows)| *counts.entry(id).or_default() += rows);
                pages_left = pages_left.checked_sub(1)?;
            }
        }
    }
    Some(counts)
}
