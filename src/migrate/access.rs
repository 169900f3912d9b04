//! Compares what anonymous callers may read from a bucket in both stores.
//!
//! The same policy can mean different things in two stores, and settings outside the bucket can
//! override it. The decisions are therefore compared with real requests, all of which only read.

use std::{collections::BTreeMap, sync::Mutex};

use stria_iam::Policy;

use crate::{
    bucket::BucketMigration,
    client::{Request, RequestError, probe},
    listing::ListedVersion,
    lock,
    settings::{BucketSettings, public_access_block},
};

/// The number of samples among the keys that match the same resources of the policy.
const SAMPLES_PER_CLASS: usize = 4;
const CLASSES_MAX: usize = 256;

/// A version that both stores have.
struct Sample {
    key: String,
    /// Its ids at the source and at the destination.
    ids: [String; 2],
}

/// A few versions for each combination of the resources in a bucket's policy.
#[derive(Default)]
pub(crate) struct Samples {
    bucket: String,
    /// The policy at the source.
    pub policy: Option<Policy>,
    classes: Mutex<BTreeMap<(bool, Vec<bool>), Vec<Sample>>>,
}

impl Samples {
    pub fn new(bucket: &str, policy: Option<Policy>) -> Self {
        Self { bucket: bucket.to_owned(), policy, classes: Mutex::default() }
    }

    pub fn offer(&self, key: &str, original: &ListedVersion, copy: &ListedVersion) {
        let Some(policy) = self.policy.as_ref().filter(|_| !original.is_delete_marker) else { return };
        let class = (original.is_latest, policy.resource_matches(&format!("{}/{key}", self.bucket)));
        let mut classes = lock(&self.classes);
        if classes.len() < CLASSES_MAX || classes.contains_key(&class) {
            let samples = classes.entry(class).or_default();
            if samples.len() < SAMPLES_PER_CLASS {
                samples.push(Sample { key: key.to_owned(), ids: [original.id.clone(), copy.id.clone()] });
            }
        }
    }

    /// Returns descriptions of reads, each with its request for the source and the destination.
    fn reads(&self) -> BTreeMap<String, [Request; 2]> {
        let mut reads = BTreeMap::new();
        let mut add = |what: String, request: &dyn Fn(usize) -> Request| {
            reads.insert(what, [0, 1].map(|store| request(store).anonymous()));
        };
        let (bucket, mut prefixes) = (format!("/{}", self.bucket), vec![""]);
        let classes = lock(&self.classes);
        for Sample { key, ids } in classes.values().flatten() {
            let object = |method| Request::new(method, &format!("{bucket}/{key}"));
            add(format!("read {key}"), &|_| object("HEAD"));
            add(format!("read {key} by version"), &|store| object("HEAD").query("versionId", &ids[store]));
            add(format!("read the tags of {key}"), &|_| object("GET").query("tagging", ""));
            prefixes.push(key.rfind('/').map_or("", |slash| &key[..=slash]));
        }
        let listings =
            [("objects", "list-type", "2"), ("versions", "versions", ""), ("uploads", "uploads", "")];
        for prefix in prefixes {
            for (items, name, value) in listings {
                let listing = Request::new("GET", &bucket).query(name, value).query("prefix", prefix);
                add(format!("list the {items} below /{prefix}"), &|_| {
                    listing.clone().query("delimiter", "/")
                });
            }
        }
        reads
    }
}

impl BucketMigration<'_> {
    /// Reports each read that only one store allows. If that is the destination, the bucket's
    /// public access is blocked.
    pub(crate) fn compare_access(&self) -> Result<(), RequestError> {
        let Some(policy) = &self.samples.policy else { return Ok(()) };
        let (migration, name) = (self.migration, self.source.name);
        if policy.opens_management(name) {
            let text =
                "lets anonymous callers manage the policy, notifications or replication; Stria refuses that";
            migration.problem(format!("{name} (management)"), text);
        }
        let mut is_exposed = false;
        for (what, [original, copy]) in self.samples.reads() {
            let before = probe(self.source.store, &original)?.status;
            let after = probe(self.destination.store, &copy)?.status;
            let subject = format!("{name} (access to {what})");
            if after.is_success() && matches!(before.as_u16(), 401 | 403) {
                is_exposed = true;
                migration
                    .problem(subject, "the policy gives it to anonymous callers only at the destination");
            } else if before.is_success() && after == 403 {
                migration.problem(subject, "anonymous callers have it only at the source");
            }
        }
        if is_exposed && !migration.options.is_read_only {
            self.destination.set("publicAccessBlock", public_access_block(true))?;
            migration.problem(format!("{name} (policy)"), "is withheld by a public access block");
        }
        Ok(())
    }
}
