//! Compiles the outbox rules of buckets, and pins the destinations of their configurations.

use std::{collections::BTreeSet, sync::Arc};

use stria_bucket::{
    Settings,
    outbox::{BucketRules, Destination, NotificationTarget, ReplicationTarget, ScanGenerations},
    replication::ReplicationRule,
};

use super::{BucketServices, Services};
use crate::{Bucket, BucketProperty, Snapshot};

/// The buckets of this store that the configuration `config` writes to.
fn local_destinations<'s>(settings: &'s Settings, config: &str) -> Vec<&'s String> {
    match config.split_once('/').unwrap_or((config, "")) {
        ("replication", _) => {
            settings.replication.iter().filter(|it| it.remote.is_none()).map(|it| &it.bucket).collect()
        }
        ("logging", _) => settings.logging.iter().map(|logging| &logging.bucket).collect(),
        ("inventory", id) => settings.inventories.get(id).iter().map(|inventory| &inventory.bucket).collect(),
        _ => Vec::new(),
    }
}

fn notification_targets(services: &Services, bucket: &Bucket) -> Vec<NotificationTarget> {
    let mut targets: Vec<NotificationTarget> = Vec::new();
    for rule in &bucket.settings.notifications {
        let Some(remote) = services.remote(&bucket.owner, &rule.remote) else { continue };
        match targets.iter_mut().find(|target| target.remote == remote.id) {
            Some(target) => target.rules.push(rule.clone()),
            None => targets.push(NotificationTarget {
                remote: remote.id,
                blocks_when_full: remote.blocks_when_full,
                rules: vec![rule.clone()],
            }),
        }
    }
    targets
}

fn rule_targets(services: &Services, bucket: &Bucket) -> Vec<ReplicationTarget> {
    let destination = |rule: &ReplicationRule| {
        Some(match &rule.remote {
            Some(name) => {
                Destination::RemoteBucket(services.remote(&bucket.owner, name)?.id, rule.bucket.clone())
            }
            None => Destination::LocalBucket(
                bucket.services.pinned_bucket("replication", &rule.bucket)?,
                rule.bucket.clone(),
            ),
        })
    };
    let mut targets: Vec<ReplicationTarget> = Vec::new();
    for rule in &bucket.settings.replication {
        let Some(destination) = destination(rule) else { continue };
        match targets.iter_mut().find(|target| target.destination == destination) {
            Some(target) => target.rules.push(rule.clone()),
            None => targets.push(ReplicationTarget {
                destination,
                rules: vec![rule.clone()],
                scans: bucket.services.scans,
            }),
        }
    }
    targets
}

fn site_targets(services: &Services, bucket: &Bucket) -> Vec<ReplicationTarget> {
    let Some(sites) = services.sites.as_ref().filter(|_| bucket.services.is_replicated_between_sites())
    else {
        return Vec::new();
    };
    // A new bucket is scanned too. A gateway may learn of it before the shard that commits a write
    // has its rules, and such a write gets no job.
    let began_epoch = bucket.services.created_epoch.max(bucket.services.replicated_epoch);
    let scans = ScanGenerations { existing: 0, resync: sites.resync_epoch.max(began_epoch) };
    let target = |name| ReplicationTarget { destination: Destination::Site(name), rules: Vec::new(), scans };
    sites.peers().map(|(name, _)| target(name)).collect()
}

fn compile(services: &Services, bucket: &Bucket) -> Option<BucketRules> {
    let has_remote_home = !services.is_home_of(bucket);
    let (mut notifications, mut replication) = (Vec::new(), site_targets(services, bucket));
    // The rules of a bucket that several sites have run once, at its home.
    if !has_remote_home {
        notifications = notification_targets(services, bucket);
        replication.extend(rule_targets(services, bucket));
    }
    let change_feed = bucket.services.change_feed;
    (!notifications.is_empty() || !replication.is_empty() || change_feed.is_some()).then(|| BucketRules {
        bucket: bucket.name.clone(),
        owner: bucket.owner.clone(),
        region: bucket.region.clone(),
        pgs: bucket.pgs,
        notifications,
        change_feed,
        replication,
        has_remote_home,
    })
}

impl Services {
    /// The remotes that the rules of `bucket` name and that this store lacks. Such a rule does
    /// nothing while this site is the bucket's home.
    #[must_use]
    pub fn missing_remotes<'b>(&self, bucket: &'b Bucket) -> BTreeSet<&'b str> {
        let of_events = bucket.settings.notifications.iter().map(|rule| &*rule.remote);
        let of_replicas = bucket.settings.replication.iter().filter_map(|rule| rule.remote.as_deref());
        of_events.chain(of_replicas).filter(|name| self.remote(&bucket.owner, name).is_none()).collect()
    }
}

impl Snapshot {
    /// The buckets whose rules should run at this site, each with a remote that they lack.
    pub fn rules_without_remote(&self) -> impl Iterator<Item = (&Bucket, &str)> {
        let with_rules = self.buckets_with(BucketProperty::RemoteRules, "");
        let own = with_rules.map(Arc::as_ref).filter(|bucket| self.services.is_home_of(bucket));
        own.flat_map(|bucket| {
            self.services.missing_remotes(bucket).into_iter().map(move |name| (bucket, name))
        })
    }

    /// Updates the outbox rules of one bucket.
    pub(crate) fn compile_outbox_rules(&mut self, bucket: &Bucket) {
        let (id, rules) = (bucket.bucket_id(), compile(&self.services, bucket));
        if self.outbox.get(&id).map(Arc::as_ref) != rules.as_ref() {
            let outbox = Arc::make_mut(&mut self.outbox);
            match rules {
                Some(rules) => outbox.insert(id, Arc::new(rules)),
                None => outbox.remove(&id),
            };
        }
    }

    pub(super) fn compile_all_outbox_rules(&mut self) {
        self.buckets.clone().values().for_each(|bucket| self.compile_outbox_rules(bucket));
    }

    /// Pins the destinations of a configuration that has just been set, and requests the scan that
    /// it asks for.
    pub(crate) fn note_config_change(
        &self,
        services: &mut BucketServices,
        settings: &Settings,
        config: &str,
    ) {
        services.pinned.retain(|key, _| key.split_once('>').is_none_or(|(of, _)| of != config));
        for bucket in
            local_destinations(settings, config).into_iter().filter_map(|name| self.buckets.get(name))
        {
            services.pinned.insert(format!("{config}>{}", bucket.name), bucket.id);
        }
        // Putting the rules again does not resume them, because tools do that on every run.
        services.is_lifecycle_paused &= settings.lifecycle.is_some();
        if config == "replication" {
            let has_existing = settings.replication.iter().any(|rule| rule.has_existing_objects);
            // A bucket without rules can be resharded, which separates versions from their jobs.
            if has_existing || settings.replication.is_empty() {
                services.scans.existing = self.epoch;
            }
            services.scans.resync = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use stria_base::SiteName;

    use super::*;
    use crate::{
        Command,
        services::{ServiceChange, Site, SiteChange, SiteMesh, SitePosition},
    };

    /// Regression: a write that was committed before its shard had the rules was never replicated.
    #[test]
    fn a_new_bucket_of_a_site_is_scanned() {
        let site = Site::default();
        let [east, west] = ["east", "west"].map(|name| SiteName::parse(name).expect("a valid name"));
        let mesh = SiteMesh {
            position: SitePosition { term: 1, primary: east, version: 0 },
            members: [(east, site.clone()), (west, site)].into(),
            removed: Default::default(),
            ledgers: Default::default(),
            resyncs: 0,
            operator_account: String::new(),
            operator_id: String::new(),
        };
        let found = Command::Service(Box::new(ServiceChange::Sites(SiteChange::Found(mesh, String::new()))));
        let mut state = Snapshot::default();
        for command in [found, Command::create("a", "o")] {
            state = state.apply(&command, |_, _, _, _| {}).expect("a valid command");
        }
        let rules = &state.outbox[&state.buckets["a"].bucket_id()];
        assert_eq!(rules.replication[0].scans.resync, state.epoch);
    }
}
