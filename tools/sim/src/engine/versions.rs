//! A bucket with versions: puts, delete markers, deletions of versions, suspension, listings, each
//! against a model.
//!
//! Invariant: while a client changes a key, no other client does, so the versions of the key are
//! known in advance, except for the id of the newest; a change that a crash interrupts has happened
//! completely or not at all. A burst of changes shares commits, and a crash keeps a prefix of it
//! that includes every change that has got a response. Run on simulated cores.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use stria_base::BucketId;
use stria_engine::{
    Call, EngineError, Reply,
    calls::{DeleteVersion, PutObject, PutVersion},
    list::{ListKind, ListQuery},
    object::{Version, VersionId, VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_env::sync::join_all;

use crate::{
    engine::KEYS,
    engine::clients::{EngineBoot, Object, meta_of},
    oplog,
};

/// The bucket with versions.
pub const BUCKET: BucketId = BucketId(9);
/// Number of keys that clients use in the bucket with versions.
const KEYS_USED: u64 = 5;

/// A version as the model knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelVersion {
    /// The version's id, once the engine has given it one and the client knows it.
    id: Option<VersionId>,
    is_null: bool,
    /// The object of this version; `None` when the version is a delete marker.
    object: Option<Object>,
}

/// A version as it is listed: its id, whether it is the null version, whether it is a delete
/// marker.
type Listed = (VersionId, bool, bool);

/// The expected state of the bucket.
#[derive(Default)]
pub struct VersionModel {
    /// The versions of each key, newest first.
    keys: BTreeMap<usize, Vec<ModelVersion>>,
    /// For keys that are being changed, the versions that each unacknowledged change leaves.
    in_flight: BTreeMap<usize, Vec<Vec<ModelVersion>>>,
    /// How many changes of each key have begun. A listing takes several steps, and counts only for
    /// keys that no change has touched meanwhile.
    begun: BTreeMap<usize, u64>,
    /// Keys that were written while versioning was enabled or suspended.
    versioned: BTreeSet<usize>,
    /// The id of each version that was acknowledged, with its key, even if it has been deleted.
    issued: BTreeSet<(usize, VersionId)>,
}

impl VersionModel {
    fn versions(&self, key: usize) -> Vec<ModelVersion> {
        self.keys.get(&key).cloned().unwrap_or_default()
    }

    /// Checks that the id of a new version is new. A repeated deletion would otherwise remove it.
    fn issue(&mut self, key: usize, version: Option<Version>) {
        let is_new = version.is_none_or(|version| self.issued.insert((key, version.id)));
        assert!(is_new, "{version:?} of {:?} has the id of an earlier version", KEYS[key]);
    }
}

fn is_listed_as(kept: &[ModelVersion], listed: &[Listed]) -> bool {
    let same = |(kept, (id, is_null, is_marker)): (&ModelVersion, &Listed)| {
        kept.id.is_none_or(|known| known == *id)
            && kept.is_null == *is_null
            && kept.object.is_none() == *is_marker
    };
    kept.len() == listed.len() && kept.iter().zip(listed).all(same)
}

/// The versions of a key after an object, or a delete marker, was added to them.
fn with_newest(
    mut versions: Vec<ModelVersion>,
    object: Option<Object>,
    mode: Versioning,
) -> Vec<ModelVersion> {
    let is_null = mode != Versioning::Enabled;
    if is_null {
        versions.retain(|kept| !kept.is_null);
    }
    versions.insert(0, ModelVersion { id: None, is_null, object });
    versions
}

impl EngineBoot {
    /// Does one random operation on the bucket.
    pub(crate) async fn version_step(&self, shard: u16) {
        let (key, what) = self.rng(|rng| (rng.below(KEYS_USED) as usize, rng.below(12)));
        if what == 9 {
            self.check_version_listing().await;
            return;
        }
        let versions = {
            let mut model = self.model.borrow_mut();
            if model.versions.in_flight.contains_key(&key) {
                return;
            }
            let now = model.versions.versions(key);
            model.versions.in_flight.insert(key, Vec::new());
            *model.versions.begun.entry(key).or_insert(0) += 1;
            now
        };
        oplog::record(self.world().now_ns(), "version call", [u64::from(shard), BUCKET.0, key as u64, what]);
        match what {
            0..=3 => self.put_new_version(key, versions).await,
            4 => self.put_delete_marker(key, versions).await,
            5..=6 => self.delete_one_version(key, versions).await,
            10.. => self.change_in_burst(key, versions).await,
            _ => self.look_at_versions(key, &versions).await,
        }
        self.model.borrow_mut().versions.in_flight.remove(&key);
    }

    fn mode(&self, key: usize) -> Versioning {
        let is_versioned = self.model.borrow().versions.versioned.contains(&key);
        let mode = self.rng(|rng| match rng.below(4) {
            0 => Versioning::Suspended,
            1 if !is_versioned => Versioning::Off,
            _ => Versioning::Enabled,
        });
        if mode != Versioning::Off {
            self.model.borrow_mut().versions.versioned.insert(key);
        }
        mode
    }

    fn announce_versions(&self, key: usize, after: &[ModelVersion]) {
        self.model.borrow_mut().versions.in_flight.insert(key, vec![after.to_vec()]);
    }

    fn acknowledge_versions(&self, key: usize, after: Vec<ModelVersion>, events: u64) {
        let mut model = self.model.borrow_mut();
        model.versions.keys.insert(key, after);
        model.acked += 1;
        model.events += events;
    }

    async fn put_new_version(&self, key: usize, versions: Vec<ModelVersion>) {
        let locator = self.locator(BUCKET, key);
        let pg = locator.pg;
        let bytes = self.random_bytes();
        let (id, number) = (self.next_id(), self.next_id());
        let object = Object { id, parts: vec![(0, number, bytes)], upload: None };
        let meta = meta_of(&object);
        let body = self.new_body(pg, number, bytes).await;
        let (mode, condition) = (self.mode(key), WriteCondition::Always);
        let mut after = with_newest(versions, Some(object), mode);
        self.announce_versions(key, &after);
        let done = if mode == Versioning::Off {
            self.call(pg, PutObject { locator, meta, body, condition, reservation: None }).await
        } else {
            self.call(pg, PutVersion { locator, meta, body, condition, mode, reservation: None }).await
        };
        let written = done.unwrap_or_else(|error| panic!("putting a version of {:?}: {error}", KEYS[key]));
        assert_eq!(written.version.is_none_or(|version| version.is_null), mode != Versioning::Enabled);
        self.model.borrow_mut().versions.issue(key, written.version);
        after[0].id = written.version.map(|version| version.id);
        self.acknowledge_versions(key, after, 1);
    }

    async fn put_delete_marker(&self, key: usize, versions: Vec<ModelVersion>) {
        let locator = self.locator(BUCKET, key);
        let pg = locator.pg;
        let mode = match self.mode(key) {
            Versioning::Off => return,
            mode => mode,
        };
        let mut after = with_newest(versions, None, mode);
        self.announce_versions(key, &after);
        let version = VersionSelector::Current;
        let call = DeleteVersion {
            locator,
            condition: WriteCondition::Always,
            version,
            mode,
            bypass: false,
            owner: Box::default(),
        };
        let deleted = self.call(pg, call).await;
        let deleted = deleted.unwrap_or_else(|error| panic!("marking {:?}: {error}", KEYS[key]));
        assert!(deleted.is_delete_marker, "{deleted:?}");
        self.model.borrow_mut().versions.issue(key, deleted.version);
        after[0].id = deleted.version.map(|version| version.id);
        self.acknowledge_versions(key, after, 1);
    }

    async fn delete_one_version(&self, key: usize, mut versions: Vec<ModelVersion>) {
        let locator = self.locator(BUCKET, key);
        let pg = locator.pg;
        let nth = self.rng(|rng| rng.below(versions.len() as u64 + 1)) as usize;
        let gone = (nth < versions.len()).then(|| versions.remove(nth));
        let version = match &gone {
            Some(ModelVersion { is_null: false, id: Some(id), .. }) => VersionSelector::Id(*id),
            Some(_) => VersionSelector::Null,
            None => VersionSelector::Id(VersionId(1)),
        };
        self.announce_versions(key, &versions);
        let mode = Versioning::Enabled;
        let call = DeleteVersion {
            locator,
            condition: WriteCondition::Always,
            version,
            mode,
            bypass: false,
            owner: Box::default(),
        };
        let deleted = self.call(pg, call).await;
        let deleted =
            deleted.unwrap_or_else(|error| panic!("deleting a version of {:?}: {error}", KEYS[key]));
        assert_eq!(deleted.existed, gone.is_some(), "whether {version:?} of {:?} existed", KEYS[key]);
        assert_eq!(deleted.is_delete_marker, gone.as_ref().is_some_and(|kept| kept.object.is_none()));
        self.acknowledge_versions(key, versions, u64::from(gone.is_some()));
    }

    /// Starts several changes of a key on its owner shard. None waits for the earlier ones.
    async fn change_in_burst(&self, key: usize, versions: Vec<ModelVersion>) {
        self.model.borrow_mut().versions.versioned.insert(key);
        let mut calls = Vec::new();
        let mut states = vec![versions];
        for nth in 0..self.rng(|rng| rng.between(2, 7)) as usize {
            let (call, after) = self.random_change(key, &states[0], states[nth].clone()).await;
            calls.push(call);
            states.push(after);
        }
        let owner = self.locator(BUCKET, key).pg.owner(self.drive.shards());
        if self.world().failed().is_some() {
            return;
        }
        let connected = self.world().visit(owner).await;
        self.model.borrow_mut().versions.in_flight.insert(key, states[1..].to_vec());
        let changes = calls.into_iter().enumerate().map(async |(nth, call)| {
            let is_removal = states[nth + 1].len() < states[nth].len();
            let adds = !matches!(&call, Call::DeleteVersion(it) if it.version != VersionSelector::Current);
            let added = match call.run(&self.engines[usize::from(owner.0)]).await {
                Reply::PutVersion(Ok(written)) => written.version,
                Reply::DeleteVersion(Ok(deleted)) if adds => deleted.version,
                Reply::DeleteVersion(Ok(deleted)) if deleted.existed == is_removal => None,
                reply => panic!("change {nth} of a burst on {:?}: {reply:?}", KEYS[key]),
            };
            let mut model = self.model.borrow_mut();
            model.versions.issue(key, added);
            model.acked += 1;
            model.events += u64::from(adds || is_removal);
            let later = &states[nth + 2..];
            if later.len() < model.versions.in_flight[&key].len() {
                model.versions.in_flight.insert(key, later.to_vec());
                model.versions.keys.insert(key, states[nth + 1].clone());
            }
        });
        join_all(changes).await;
        drop(connected);
        let listed = self.list_versions().await.0.remove(&key).unwrap_or_default();
        self.adopt_listed(key, &listed).await;
    }

    /// Returns a change of a burst, and the versions that it makes of `versions`. Deletions pick
    /// among the `initial` versions, so that some find their version deleted already.
    async fn random_change(
        &self,
        key: usize,
        initial: &[ModelVersion],
        mut versions: Vec<ModelVersion>,
    ) -> (Call, Vec<ModelVersion>) {
        let locator = self.locator(BUCKET, key);
        let mode = self.mode(key);
        let condition = WriteCondition::Always;
        let version = match self.rng(|rng| rng.below(6)) as usize {
            0 | 1 => {
                let bytes = self.random_bytes();
                let number = self.next_id();
                let object = Object { id: self.next_id(), parts: vec![(0, number, bytes)], upload: None };
                let body = self.new_body(locator.pg, number, bytes).await;
                let put =
                    PutVersion { locator, meta: meta_of(&object), body, condition, mode, reservation: None };
                return (put.into(), with_newest(versions, Some(object), mode));
            }
            2 => VersionSelector::Current,
            3 => VersionSelector::Null,
            choice => {
                let id = initial.get(choice - 4).filter(|kept| !kept.is_null).and_then(|kept| kept.id);
                id.map_or(VersionSelector::Null, VersionSelector::Id)
            }
        };
        match version {
            VersionSelector::Current => versions = with_newest(versions, None, mode),
            VersionSelector::Null => versions.retain(|kept| !kept.is_null),
            VersionSelector::Id(id) => versions.retain(|kept| kept.id != Some(id)),
        }
        let delete =
            DeleteVersion { locator, condition, version, mode, bypass: false, owner: Box::default() };
        (delete.into(), versions)
    }

    /// Looks up every version of a key, by its id or as the null version, and the current one, and
    /// checks them.
    async fn look_at_versions(&self, key: usize, versions: &[ModelVersion]) {
        self.check_version(key, VersionSelector::Current, versions.first()).await;
        for kept in versions {
            match (kept.is_null, kept.id) {
                (true, _) => self.check_version(key, VersionSelector::Null, Some(kept)).await,
                (false, Some(id)) => self.check_version(key, VersionSelector::Id(id), Some(kept)).await,
                (false, None) => {}
            }
        }
    }

    /// Whether the `listed` versions of a key are `versions`. A listing does not tell versions with
    /// unknown ids apart, so the contents are compared too.
    async fn has_versions(&self, key: usize, versions: &[ModelVersion], listed: &[Listed]) -> bool {
        if !is_listed_as(versions, listed) {
            return false;
        }
        for (kept, (id, ..)) in versions.iter().zip(listed).filter(|(kept, _)| kept.id.is_none()) {
            let version = if kept.is_null { VersionSelector::Null } else { VersionSelector::Id(*id) };
            if self.lookup_version(BUCKET, key, version).await.ok() != kept.object {
                return false;
            }
        }
        true
    }

    /// Checks that a key has its acknowledged versions, or those that an unacknowledged change
    /// would have left. The model then takes these, with their `listed` ids.
    async fn adopt_listed(&self, key: usize, listed: &[Listed]) {
        let mut candidates = self.model.borrow().versions.in_flight.get(&key).cloned().unwrap_or_default();
        candidates.push(self.model.borrow().versions.versions(key));
        for candidate in &candidates {
            if self.has_versions(key, candidate, listed).await {
                let mut there = candidate.clone();
                for (kept, (id, ..)) in there.iter_mut().zip(listed).filter(|(kept, _)| !kept.is_null) {
                    kept.id = Some(*id);
                }
                self.look_at_versions(key, &there).await;
                self.model.borrow_mut().versions.keys.insert(key, there);
                return;
            }
        }
        panic!("{:?} is listed as {listed:?}, promised one of {candidates:?}", KEYS[key]);
    }

    async fn check_version(&self, key: usize, version: VersionSelector, kept: Option<&ModelVersion>) {
        let found = self.lookup_version(BUCKET, key, version).await;
        let right = match (&found, kept.map(|kept| &kept.object)) {
            (Ok(found), Some(Some(object))) => found == object,
            (Err(EngineError::IsDeleteMarker { .. }), Some(None)) => true,
            (Err(EngineError::NoSuchKey), None) => true,
            _ => false,
        };
        assert!(right, "{version:?} of {:?}: found {found:?}, promised {kept:?}", KEYS[key]);
    }

    /// Lists the versions of the bucket over all shards, page by page. Returns them by key, and the
    /// keys of which another version than the first was marked as the latest, or none, which may
    /// happen when a key changes between two pages.
    async fn list_versions(&self) -> (BTreeMap<usize, Vec<Listed>>, BTreeSet<usize>) {
        let mut odd = BTreeSet::new();
        let entries_max = self.rng(|rng| rng.between(1, 9)) as usize;
        let mut found: BTreeMap<usize, Vec<Listed>> = BTreeMap::new();
        for page in self.list_all(BUCKET, ListQuery::new(ListKind::Versions, entries_max)).await {
            for entry in page.entries() {
                let key = KEYS.iter().position(|key| key.as_bytes() == entry.key).expect("a key of ours");
                let (id, head) = entry.version().expect("nothing is rolled up");
                let versions = found.entry(key).or_default();
                if entry.is_latest() != versions.is_empty() {
                    odd.insert(key);
                }
                versions.push((id, head.is_null, head.is_delete_marker));
            }
        }
        (found, odd)
    }

    async fn check_version_listing(&self) {
        let still = |boot: &Self| {
            let model = &boot.model.borrow().versions;
            let is_still = |key: &usize| !model.in_flight.contains_key(key);
            let begun = |key: usize| model.begun.get(&key).copied().unwrap_or(0);
            let kept = |key| (key, (model.versions(key), begun(key)));
            (0..KEYS_USED as usize).filter(is_still).map(kept).collect()
        };
        let before: BTreeMap<usize, (Vec<ModelVersion>, u64)> = still(self);
        let (found, odd) = self.list_versions().await;
        let after: BTreeMap<usize, (Vec<ModelVersion>, u64)> = still(self);
        for (key, (versions, _)) in before.iter().filter(|(key, versions)| after.get(key) == Some(versions)) {
            let listed = found.get(key).map_or(&[][..], Vec::as_slice);
            assert!(!odd.contains(key), "not the first of {:?} is called the latest", KEYS[*key]);
            assert!(is_listed_as(versions, listed), "{:?} is listed as {listed:?}: {versions:?}", KEYS[*key]);
        }
    }

    /// Checks after a restart that each key has its acknowledged versions, or those that an
    /// interrupted change would have left.
    pub(crate) async fn check_versions_after_restart(self: Rc<Self>) {
        let (found, odd) = self.list_versions().await;
        assert!(odd.is_empty(), "not the first is called the latest of {odd:?}");
        for key in 0..KEYS_USED as usize {
            self.adopt_listed(key, found.get(&key).map_or(&[][..], Vec::as_slice)).await;
        }
        self.model.borrow_mut().versions.in_flight.clear();
    }
}
