//! Wraps all data keys and stored secrets with the active versions of their keys.
//!
//! Old versions are fenced first, so no row can get one behind the scan. [`stria_services::rewrap`]
//! then works through each PG. The work is idempotent, so an interrupted rewrap is simply run
//! again. A version that its key service refuses keeps its rows and stays fenced, without holding
//! up the others. The rewrap runs on the accepting core.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
};

use stria_base::{BucketId, PgId, Throttle};
use stria_engine::{EngineError, rewrap::KeyVersion};
use stria_env::{
    Env,
    sync::{Either, join_all, race},
};
use stria_gateway::{
    auth::request::Request,
    conn::failure::Failure,
    context::{CoreState, kms::Kms, remotes::RemoteSecrets},
    handlers::remotes,
};
use stria_identity::{keyring::Keyring, site_key::SITE_KEY_NAME};
use stria_meta::{
    Snapshot,
    services::{KmsKey, OldKeyState, RewrapChange, ServiceChange, check_no_bucket_names_key},
};
use stria_placement::drives_without_root_key;
use stria_s3::{ErrorCode, S3Error};
use stria_services::{BucketScan, rewrap::KeyService};
use stria_sse::{KeyEnvelope, KeyId};

use super::{abandoned::ABANDONED_AFTER_NS, has_kept_its_pgs};

/// The number of PGs that are rewrapped at the same time.
const CONCURRENT_PGS: usize = 4;
/// The number of secrets in one metadata command.
const SECRETS_PER_COMMAND: usize = 64;
/// The number of survey pages that a status may read.
const STATUS_PAGES_MAX: usize = 4096;

/// The work of a finished rewrap.
pub(super) struct Rewrapped {
    pub(super) rows: u64,
    pub(super) secrets: usize,
}

/// The root keys and the external keys of the store.
struct StoreKeys<'a> {
    state: &'a CoreState,
    /// The key versions of which a row could not be rewrapped, with the row's bucket and the cause.
    failed: RefCell<BTreeMap<KeyVersion, (BucketId, S3Error)>>,
}

impl KeyService for StoreKeys<'_> {
    async fn rewrap(&self, bucket: BucketId, version: KeyVersion, old: KeyEnvelope) -> Option<Box<[u8]>> {
        let kms = Kms(self.state);
        let rewrapped =
            async { kms.rewrap(&old, bucket, &kms.renewed(old.method.clone(), bucket).await?).await };
        rewrapped.await.map_err(|cause| self.failed.borrow_mut().insert(version, (bucket, cause))).ok()
    }

    fn has_failed(&self, version: KeyVersion) -> bool {
        self.failed.borrow().contains_key(&version)
    }
}

pub(super) async fn change(request: &Request<'_>, change: RewrapChange) -> Result<(), S3Error> {
    remotes::change(request, ServiceChange::Rewrap(change)).await
}

/// The root keys that this host has and no longer uses for new data.
pub(super) fn old_roots(keyring: &Keyring) -> impl Iterator<Item = KeyVersion> {
    keyring.roots.ids().take_while(|id| Some(*id) != keyring.current()).map(|id| id.0)
}

/// Refuses a step of a rotation while a new root key has not reached all drives.
pub(super) fn check_no_root_is_pending(state: &CoreState) -> Result<(), S3Error> {
    let snapshot = state.snapshot.borrow().clone();
    let is_new = |id: &KeyId| snapshot.services.old_keys.state(id.0) != Some(OldKeyState::Retired);
    let Some(id) = state.shared.keyring.roots.pending().filter(is_new).last() else { return Ok(()) };
    let (id, drives) = (id.to_string(), &snapshot.cluster.drives);
    let describe = |id| drives[&id].name.describe(id);
    let drives = Vec::from_iter(drives_without_root_key(drives, &id).map(describe)).join(", ");
    let message = format!(
        "The root key {id} is not in use yet, because these drives have not started with it: {drives}. Append it to their key files and restart their hosts, or remove the drives from the cluster."
    );
    Err(S3Error::new(ErrorCode::InvalidRequest, message))
}

/// Runs a whole rewrap.
pub(super) async fn run(request: &Request<'_>) -> Result<Rewrapped, Failure> {
    check_no_root_is_pending(request.state)?;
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
    let keys = StoreKeys { state, failed: RefCell::default() };
    for bucket in snapshot.buckets.values() {
        for pgs in Vec::from_iter(state.pgs_of(bucket)).chunks(CONCURRENT_PGS) {
            for result in
                join_all(pgs.iter().map(|pg| rewrap_pg(&keys, *pg, bucket.bucket_id(), epoch))).await
            {
                rows += result?;
            }
        }
        if !has_kept_its_pgs(bucket, &state.snapshot.borrow()) {
            return Err(EngineError::Resharding.into());
        }
    }
    check_no_pg_is_recovered(state)?;
    let failed = keys.failed.into_inner();
    change(request, RewrapChange::Finish(epoch, failed.keys().copied().collect())).await?;
    if failed.is_empty() {
        return Ok(Rewrapped { rows, secrets });
    }
    let names = BTreeMap::from_iter(snapshot.buckets.values().map(|it| (it.bucket_id(), &*it.name)));
    let mut message = String::new();
    for (id, (bucket_id, cause)) in failed {
        let name = names.get(&bucket_id).copied().unwrap_or_default();
        let cause = cause.message.as_deref().unwrap_or(cause.code.name());
        message += &format!("Cannot rewrap key version {} in the bucket {name}: {cause} ", KeyId(id));
    }
    Err(S3Error::new(ErrorCode::OperationAborted, message + "All other versions are rewrapped.").into())
}

fn check_no_pg_is_recovered(state: &CoreState) -> Result<(), S3Error> {
    if (0..state.shared.pg_count).any(|pg| state.snapshot.borrow().cluster.is_recovered(PgId(pg))) {
        let message =
            "Recovered placement groups may yet get old rows back. Finish the disaster recovery first.";
        return Err(S3Error::new(ErrorCode::OperationAborted, message));
    }
    Ok(())
}

/// Removes an external key, unless a row or the settings of a bucket use it.
///
/// Only a scan under a fence proves that no row does. The fence stops writes with the key, so the
/// checks run without it first. If the key stays, the fence of its active version is lifted, also
/// one that an interrupted removal has left.
pub(super) async fn remove_key(request: &Request<'_>, name: &str, key: &KmsKey) -> Result<(), Failure> {
    let snapshot = || request.state.snapshot.borrow().clone();
    let fenced =
        || BTreeSet::from_iter(snapshot().services.old_keys.versions.keys().map(|id| id.to_be_bytes()));
    let versions = BTreeSet::from_iter(key.versions.iter().map(|version| version.id));
    let removed = async {
        check_no_bucket_names_key(&snapshot(), name).map_err(|error| remotes::refusal(&error.into()))?;
        check_unused(request.state, name, &versions, 0).await?;
        change(request, RewrapChange::Fence(&fenced() | &versions)).await?;
        let epoch = snapshot().services.old_keys.epoch;
        match race(check_unused(request.state, name, &versions, epoch), renew_fence(request.state)).await {
            Either::First(checked) => checked?,
            Either::Second(never) => match never {},
        }
        change(request, RewrapChange::RemoveKey(epoch, name.to_owned(), versions))
            .await
            .map_err(Failure::from)
    }
    .await;
    let mut others = fenced();
    if removed.is_err() && key.versions.last().is_some_and(|active| others.remove(&active.id)) {
        change(request, RewrapChange::Fence(others)).await?;
    }
    removed
}

/// Keeps the fence of a removal from being lifted as abandoned, until it is dropped.
async fn renew_fence(state: &CoreState) -> Infallible {
    loop {
        // If too many renewals fail, the fence is lifted, and the removal fails at its end.
        let _ = state.propose(ServiceChange::Rewrap(RewrapChange::Renew).into()).await;
        state.env.sleep(ABANDONED_AFTER_NS / 6).await;
    }
}

/// Fails if a row has one of the `versions` of the key `name`.
async fn check_unused(
    state: &CoreState,
    name: &str,
    versions: &BTreeSet<KeyVersion>,
    fence_epoch: u64,
) -> Result<(), Failure> {
    let (snapshot, guard) = (state.snapshot.borrow().clone(), || check_running(state));
    for bucket in snapshot.buckets.values() {
        for pg in state.pgs_of(bucket) {
            let scan =
                BucketScan::new(&state.gateway, (pg, bucket.bucket_id()), Throttle::time_share(100), &guard);
            let mut survey = scan.survey(fence_epoch);
            while let Some(page) = survey.next_page().await? {
                if page.keys.into_iter().any(|(id, _)| versions.contains(&id)) {
                    let message = format!(
                        "Objects, noncurrent versions or uploads in the bucket {} use key {name}.",
                        bucket.name
                    );
                    return Err(S3Error::new(ErrorCode::InvalidRequest, message).into());
                }
            }
        }
        if !has_kept_its_pgs(bucket, &state.snapshot.borrow()) {
            return Err(EngineError::Resharding.into());
        }
    }
    Ok(check_no_pg_is_recovered(state)?)
}

fn check_running(state: &CoreState) -> Result<(), EngineError> {
    if state.stopping.get() { Err(EngineError::Unreachable) } else { Ok(()) }
}

/// Rewraps the rows of a bucket in one PG, and returns their number.
async fn rewrap_pg(
    keys: &StoreKeys<'_>,
    pg: PgId,
    bucket: BucketId,
    fence_epoch: u64,
) -> Result<u64, EngineError> {
    let (state, guard) = (keys.state, || check_running(keys.state));
    let scan = BucketScan::new(&state.gateway, (pg, bucket), Throttle::time_share(100), &guard);
    match stria_services::rewrap::rewrap_pg(&scan, fence_epoch, keys).await {
        // The rows of a deleted bucket cannot be changed, and nothing reads them.
        Err(_) if state.snapshot.borrow().states.of(bucket) == stria_base::BucketState::Gone => Ok(0),
        result => result,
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
        let site_key =
            services.sites.iter().map(|sites| Self::Named(SITE_KEY_NAME.into(), &sites.sealed_key));
        let ledgers = stria_meta::services::ledgers(snapshot).map(|(_, ledger)| Self::Ledger(&ledger.key));
        keys.chain(remotes).chain(site_key).chain(ledgers)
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
    let snapshot = state.snapshot.borrow().clone();
    let (mut counts, mut pages_left) = (count_secrets(&snapshot), STATUS_PAGES_MAX);
    for bucket in snapshot.buckets.values() {
        for pg in state.pgs_of(bucket) {
            let guard = || check_running(state);
            let scan =
                BucketScan::new(&state.gateway, (pg, bucket.bucket_id()), Throttle::time_share(100), &guard);
            let mut survey = scan.survey(0);
            while let Some(page) = survey.next_page().await.ok()? {
                page.keys.into_iter().for_each(|(id, rows)| *counts.entry(id).or_default() += rows);
                pages_left = pages_left.checked_sub(1)?;
            }
        }
    }
    Some(counts)
}
