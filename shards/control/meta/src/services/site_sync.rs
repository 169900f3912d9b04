//! Applies the shared state of another site, or a delta of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{BucketServices, ServiceError, SharedBucket, SharedDelta, SharedState};
use crate::state::{BUCKET_FORMAT, Bucket, BucketRecord, Compile, MetaError, Snapshot};

impl Snapshot {
    pub(super) fn apply_shared_state(
        &mut self,
        state: &SharedState,
        compile: Compile,
    ) -> Result<(), MetaError> {
        let texts: Vec<_> = state.accounts.iter().map(|(key, record)| (key, record.to_string())).collect();
        let accounts =
            self.accounts.replaced_by(texts.iter().map(|(key, text)| (key.as_str(), text.as_bytes())));
        let accounts =
            accounts.map_err(|_| MetaError::Invalid("the accounts of another site are unreadable"))?;
        if accounts != *self.accounts {
            self.accounts = Arc::new(accounts);
        }
        let known = self.buckets.clone();
        self.apply_mesh_and_buckets(state, known.keys().collect(), compile)
    }

    pub(super) fn apply_shared_delta(
        &mut self,
        delta: &SharedDelta,
        compile: Compile,
    ) -> Result<(), MetaError> {
        let state = &delta.written;
        let written =
            state.accounts.iter().map(|(key, record)| (key.clone(), Some(record.to_string().into_bytes())));
        let records =
            Vec::from_iter(written.chain(delta.removed_records.iter().map(|key| (key.clone(), None))));
        if !records.is_empty() {
            let misfit =
                |_| ServiceError::Conflict("The changes of another site do not fit the accounts here.");
            self.accounts = Arc::new(self.accounts.patched(&records).map_err(misfit)?);
        }
        let mesh = &self.sites_mut()?.mesh;
        let affects_all_rules = mesh.resyncs != state.mesh.resyncs || mesh.members != state.mesh.members;
        let names = state.buckets.iter().map(|bucket| &bucket.name).chain(&delta.removed_buckets);
        self.apply_mesh_and_buckets(state, names.collect(), compile)?;
        if affects_all_rules {
            self.compile_all_outbox_rules();
        }
        Ok(())
    }

    /// Adopts the mesh and buckets of `state`, and stops sharing those of `names` that it lacks.
    fn apply_mesh_and_buckets(
        &mut self,
        state: &SharedState,
        names: BTreeSet<&String>,
        compile: Compile,
    ) -> Result<(), MetaError> {
        let (epoch, sites) = (self.epoch, self.sites_mut()?);
        let is_same_term = sites.mesh.position.is_same_term(state.mesh.position);
        // After a forced promotion, the counters of two primaries may be equal by chance.
        if sites.mesh.resyncs != state.mesh.resyncs || !is_same_term && sites.is_primary() {
            sites.resync_epoch = epoch;
        }
        (sites.mesh, sites.handover) = (state.mesh.clone(), None);
        sites.is_removed = !sites.mesh.members.contains_key(&sites.local);
        let shared: BTreeMap<_, _> = state.buckets.iter().map(|bucket| (&bucket.name, bucket)).collect();
        let old = self.buckets.clone();
        let named = names.into_iter().filter_map(|name| old.get(name));
        for bucket in named.filter(|bucket| bucket.services.placement.is_some()) {
            if shared.get(&bucket.name).is_some_and(|shared| shared.created_ms == bucket.created_ms) {
                continue;
            }
            // A bucket is deleted only after this site has confirmed that it is empty. Any other
            // bucket that the primary does not know keeps its objects, and is no longer shared.
            if bucket.is_deleting {
                self.end_deletion(&bucket.name, bucket.bucket_id(), is_same_term)?;
            }
            if let Some(kept) = self.buckets.get(&bucket.name).cloned() {
                tracing::warn!(bucket = %kept.name, "the primary site does not know this bucket; keeping it here");
                self.place(&kept, None, compile);
            }
        }
        state.buckets.iter().try_for_each(|bucket| apply_shared_bucket(self, bucket, compile))?;
        let new = self.buckets.clone();
        for bucket in shared.into_keys().filter_map(|name| new.get(name)) {
            pin_changed_configs(self, bucket, old.get(&bucket.name).filter(|old| old.id == bucket.id));
        }
        Ok(())
    }
}

fn apply_shared_bucket(
    state: &mut Snapshot,
    shared: &SharedBucket,
    compile: Compile,
) -> Result<(), MetaError> {
    let SharedBucket {
        authors,
        name,
        created_ms,
        owner,
        region,
        pgs,
        configs,
        creator,
        quota,
        is_deleting,
        placement,
    } = shared.clone();
    let local = state.buckets.get(&name).cloned();
    let mut record = BucketRecord {
        format: BUCKET_FORMAT,
        id: local.as_ref().map_or(state.next_bucket_id, |local| local.id),
        pgs: local.as_ref().map_or(pgs, |local| local.pgs),
        reshard: local.as_ref().and_then(|local| local.reshard.clone()),
        services: BucketServices { created_epoch: state.epoch, ..BucketServices::default() },
        name,
        created_ms,
        owner,
        region,
        configs,
        creator,
        quota,
        is_deleting,
    };
    local.iter().for_each(|local| record.services = local.services.clone());
    let was_replicated = record.services.is_replicated_between_sites();
    (record.services.placement, record.services.authors) = (Some(placement), authors);
    match local {
        None if !pgs.is_power_of_two() => {
            return Err(MetaError::Invalid("a bucket has an invalid PG count"));
        }
        None => state.create_bucket(record, compile)?,
        // This site keeps a bucket of its own under that name.
        Some(local) if local.created_ms != created_ms || *local.record() == record => {}
        Some(_) => {
            if record.services.is_replicated_between_sites() && !was_replicated {
                record.services.replicated_epoch = state.epoch;
            }
            state.put_bucket(Bucket::new(record, compile));
        }
    }
    Ok(())
}

fn pin_changed_configs(state: &mut Snapshot, bucket: &Bucket, old: Option<&Arc<Bucket>>) {
    let mut services = bucket.services.clone();
    for (config, text) in &bucket.configs {
        if old.is_none_or(|old| old.configs.get(config) != Some(text)) {
            state.note_config_change(&mut services, &bucket.settings, config);
        }
    }
    if services != bucket.services {
        state.put_bucket(bucket.with_record(BucketRecord { services, ..bucket.record().clone() }));
    }
}
