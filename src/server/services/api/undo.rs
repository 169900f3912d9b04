//! `GET undo/BUCKET`: plans the rollback of a bucket, which `stria undo` and the console carry out.
//!
//! The state of a key at a time is its newest version that had been written and not yet removed by
//! then. For a replica or an import, the sender's date counts outside of an undelete window, so
//! that migrated history can be rolled back too. In three cases the state may not be the one that
//! the operator means, and the step has a doubt:
//!
//! - The version arrived after that time, which no undelete window covers. Nothing tells migrated
//!   history from a wrong migration or a forged date.
//! - A `null` version was written after that time, which no undelete window covers. It has replaced
//!   the previous one, if there was one, without a trace. The key may thus have existed, and stays.
//! - A damaged snapshot lacks the key, which stays for the same reason.

use std::sync::Arc;

use stria_api::snapshots::{UndoPlan, UndoStep};
use stria_base::{Versioning, date::format_iso_ms, history::AsOf};
use stria_gateway::{
    auth::{self, request::Request, required_access},
    conn::{failure::Failure, version_id::print_version},
};
use stria_meta::{
    Bucket,
    services::{SiteMode, SnapshotState},
};
use stria_s3::{ErrorCode, S3Error};

use super::{
    diff::{KeyState, compare},
    has_flag,
    history::find_snapshot,
    parameter, seconds_parameter,
};
use crate::services::reports::check_stored_here;

/// The evidence that a past state gives about a key that it lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    /// The key did not exist.
    Complete,
    /// The key did not exist, unless a `null` version has replaced it.
    VersionsOnly,
    /// The key may have been lost in a disaster.
    Damaged,
}

/// The parameters that the plan and the steps of a rollback share.
pub(super) struct Rollback {
    /// `None` only for a step that names a live version.
    pub(super) as_of: Option<AsOf>,
    coverage: Coverage,
    pub(super) destination: Arc<Bucket>,
    pub(super) is_in_place: bool,
    /// Whether the rollback may read history, and not only the versions of the bucket.
    pub(super) uses_history: bool,
    /// Whether tags and grants that may give more access must not be restored.
    pub(super) guards_access: bool,
}

impl Rollback {
    /// Parses the parameters, and checks that the buckets allow the rollback of the keys with
    /// `prefix`.
    pub(super) fn of(request: &Request<'_>, prefix: Option<&str>) -> Result<Self, S3Error> {
        let bucket = request.bucket()?;
        // Even the refusals below tell something about the history.
        if parameter(request, "to")?.or(parameter(request, "snapshot")?).is_some() {
            auth::check_listing(request, bucket, required_access::LIST_HISTORY, prefix)?;
        }
        let (as_of, coverage) = past_state(request, bucket)?;
        let into = parameter(request, "into")?.filter(|name| *name != bucket.name);
        let destination = into.as_ref().map_or(Ok(bucket.clone()), |name| request.bucket_named(name))?;
        check_stored_here(request.state, bucket)?;
        check_is_writable_here(request, &destination)?;
        let uses_history = matches!(as_of, Some(AsOf::Snapshot(_))) || bucket.history().window.is_some();
        let guards_access = (uses_history || into.is_some()) && !has_flag(request, "allow-wider-access");
        let rollback =
            Self { as_of, coverage, destination, is_in_place: into.is_none(), uses_history, guards_access };
        let may_be_shared =
            rollback.destination.settings.policy.is_some() || rollback.destination.owner != bucket.owner;
        if guards_access && !rollback.is_in_place && may_be_shared {
            return Err(wider_access("The destination has a bucket policy or another owner"));
        }
        Ok(rollback)
    }

    /// Returns the step for a key, given its state `then` and `now`. Returns `None` if it is known
    /// to be as it was.
    fn step(&self, key: String, then: KeyState, now: KeyState) -> Option<UndoStep> {
        let to_ms = if let Some(AsOf::Time(to_ms)) = self.as_of { to_ms } else { u64::MAX };
        let has_later_null = now.null.is_some_and(|null| {
            null.head.modified_ms > to_ms && then.newest.is_none_or(|then| then.id < null.id)
        });
        let is_new = self.is_in_place && then.object().is_none() && now.object().is_some();
        let gap = match self.coverage {
            Coverage::VersionsOnly if has_later_null => {
                Some("a write without versioning may have destroyed the version of that time")
            }
            Coverage::Damaged if is_new => Some("the snapshot is damaged, and may have had this key"),
            _ => None,
        };
        let late = then.newest.filter(|then| then.stored_ms > to_ms).map(|late| {
            format!("version {} is dated before that time, but arrived later", print_version(late.version()))
        });
        let restored =
            then.object().filter(|then| !self.is_in_place || now.newest.is_none_or(|now| !now.is_same(then)));
        let (deletes, doubt) = (is_new && gap.is_none(), gap.map(str::to_owned).or(late));
        (restored.is_some() || deletes || doubt.is_some()).then(|| UndoStep {
            key,
            version_id: restored.map(|it| print_version(it.version())),
            size: restored.map_or(0, |it| it.head.size),
            deletes,
            doubt,
        })
    }
}

/// Returns the state that the parameter `to` or `snapshot` names.
fn past_state(request: &Request<'_>, bucket: &Bucket) -> Result<(Option<AsOf>, Coverage), S3Error> {
    let to_s = seconds_parameter(request, "to")?;
    if let Some(name) = parameter(request, "snapshot")? {
        if to_s.is_some() {
            return Err(S3Error::new(ErrorCode::InvalidArgument, "Give either a time or a snapshot."));
        }
        let snapshot = find_snapshot(bucket, &name)?;
        let coverage =
            if snapshot.state == SnapshotState::Damaged { Coverage::Damaged } else { Coverage::Complete };
        return Ok((Some(AsOf::Snapshot(snapshot.id)), coverage));
    }
    // The state is that at the end of the second. A timestamp has 48 bits for milliseconds.
    let to_ms = to_s.map(|to_s| to_s.min(1 << 37) * 1000 + 999);
    let start_ms = bucket.history().window.map(|window| window.start_ms(request.state.now_ms()));
    let message = match start_ms {
        Some(start_ms) if to_ms >= Some(start_ms) => return Ok((to_ms.map(AsOf::Time), Coverage::Complete)),
        _ if bucket.settings.versioning == Versioning::Enabled => {
            return Ok((to_ms.map(AsOf::Time), Coverage::VersionsOnly));
        }
        Some(start_ms) => format!(
            "The bucket's undelete window reaches back only to {}, and its versioning is not enabled.",
            String::from_utf8_lossy(&format_iso_ms(start_ms))
        ),
        None => "The bucket has no undelete window, and its versioning is not enabled.".to_owned(),
    };
    Err(S3Error::new(ErrorCode::InvalidBucketState, message))
}

fn check_is_writable_here(request: &Request<'_>, bucket: &Bucket) -> Result<(), S3Error> {
    check_stored_here(request.state, bucket)?;
    let metadata = request.state.snapshot.borrow();
    if metadata.services.sites.as_ref().is_some_and(|sites| sites.is_read_only()) {
        return Err(ErrorCode::SiteReadOnly.into());
    }
    let is_home_only = bucket.services.placement.is_some_and(|it| it.mode == SiteMode::Home);
    if is_home_only && !metadata.services.is_home_of(bucket) {
        return Err(S3Error::new(ErrorCode::InvalidBucketState, "Only the bucket's home site writes to it."));
    }
    Ok(())
}

fn wider_access(reason: &str) -> S3Error {
    let message = format!("{reason}, so the restored objects may be more widely readable than they were.");
    S3Error::new(ErrorCode::WiderAccess, message)
}

/// Whether a policy of the bucket or of its owner's account decides by the tags of objects. Tags
/// are not frozen, and neither restoring nor dropping them is safe then.
fn do_tags_grant_access(request: &Request<'_>, bucket: &Bucket) -> bool {
    let accounts = request.state.snapshot.borrow().accounts.clone();
    let documents = accounts.by_canonical_id(&bucket.owner).into_iter().flat_map(|account| {
        let managed = account.policies.values().map(|policy| &policy.current().document);
        managed.chain(account.entities.values().flat_map(|entity| entity.inline.values()))
    });
    let mut policies = documents.map(|document| &**document.policy()).chain(&bucket.settings.policy);
    policies.any(stria_iam::Policy::references_object_keys)
}

pub(super) async fn plan(request: &Request<'_>) -> Result<UndoPlan, Failure> {
    let (bucket, prefix) = (request.bucket()?, parameter(request, "prefix")?);
    let rollback = Rollback::of(request, prefix.as_deref())?;
    if rollback.as_of.is_none() {
        return Err(S3Error::argument("The time must be in seconds since 1970.", "to", b"").into());
    }
    if rollback.guards_access && do_tags_grant_access(request, &rollback.destination) {
        return Err(wider_access("Policies depend on the tags of objects, which may have changed").into());
    }
    let mut page = compare(request, [rollback.as_of, None]).await?;
    if has_flag(request, "exact") {
        // A key precedes all others of which it is a prefix.
        page.keys.retain(|key, _| Some(key) == prefix.as_ref());
        page.next = None;
    }
    // The window may have moved on or been purged meanwhile. A missing object would then be
    // deleted.
    let current = request.bucket_named(&bucket.name)?;
    let rollback = Rollback { coverage: past_state(request, &current)?.1, ..rollback };
    let key_count =
        page.keys.values().filter(|[then, _]| rollback.is_in_place || then.object().is_some()).count();
    let is_archived = |[then, now]: &&[KeyState; 2]| {
        let kept = then.object().zip(now.object()).filter(|(then, now)| now.is_same(then));
        rollback.is_in_place && kept.is_some_and(|(_, now)| now.head.storage_class.is_archive())
    };
    let archived = page.keys.values().filter(is_archived).count() as u64;
    let steps = page.keys.into_iter().filter_map(|(key, [then, now])| rollback.step(key, then, now));
    let (steps, destination) = (Vec::from_iter(steps), &rollback.destination);
    Ok(UndoPlan {
        unchanged: key_count.saturating_sub(steps.len()) as u64,
        archived,
        steps,
        next: page.next,
        precedes_window: rollback.coverage == Coverage::VersionsOnly && current.history().window.is_some(),
        is_reversible: destination.settings.versioning == Versioning::Enabled
            || destination.history().window.is_some(),
    })
}

#[cfg(test)]
mod tests {
    use stria_engine::{
        codec::{decode_head, encode},
        object::{ObjectMeta, Version, VersionId},
    };
    use stria_meta::{Command, Snapshot};

    use super::{super::diff::ListedVersion, *};

    const TO_MS: u64 = 10;

    fn object(modified_ms: u64) -> ListedVersion {
        let id = VersionId(modified_ms.into());
        let meta = ObjectMeta {
            modified_ms,
            version: Some(Version { id, is_null: false }),
            ..ObjectMeta::new(1, [0; 16])
        };
        let head = decode_head(&encode(&meta)).expect("it has just been encoded");
        ListedVersion { id, head, stored_ms: modified_ms, is_removed: false }
    }

    fn null(modified_ms: u64) -> ListedVersion {
        let mut listed = object(modified_ms);
        listed.head.is_null = true;
        listed
    }

    fn marker(mut listed: ListedVersion) -> ListedVersion {
        listed.head.is_delete_marker = true;
        listed
    }

    fn late(listed: ListedVersion) -> ListedVersion {
        ListedVersion { stored_ms: TO_MS + 1, ..listed }
    }

    fn removed(listed: ListedVersion) -> ListedVersion {
        ListedVersion { is_removed: true, ..listed }
    }

    /// Names the effects of the step for `versions`, which are newest first.
    fn effects_with(coverage: Coverage, versions: &[ListedVersion]) -> Vec<&'static str> {
        let (name, configs) = ("b".to_owned(), Default::default());
        let (owner, region) = Default::default();
        let create = Command::CreateBucket { name, owner, region, pgs: 1, configs, creator: None, now_ms: 0 };
        let destination = Snapshot::default().apply(&create, |_, _, _, _| {}).unwrap().buckets["b"].clone();
        let as_of = Some(AsOf::Time(TO_MS));
        let rollback = Rollback {
            as_of,
            coverage,
            destination,
            is_in_place: true,
            uses_history: true,
            guards_access: false,
        };
        let (mut then, mut now) = (KeyState::default(), KeyState::default());
        versions.iter().filter(|it| it.head.modified_ms <= TO_MS).for_each(|it| then.add(*it));
        versions.iter().filter(|it| !it.is_removed).for_each(|it| now.add(*it));
        let Some(step) = rollback.step("k".to_owned(), then, now) else { return Vec::new() };
        let effects = [
            step.version_id.map(|_| "restore"),
            step.deletes.then_some("delete"),
            step.doubt.map(|_| "doubt"),
        ];
        effects.into_iter().flatten().collect()
    }

    fn effects(versions: &[ListedVersion]) -> Vec<&'static str> {
        effects_with(Coverage::VersionsOnly, versions)
    }

    #[test]
    fn version_that_arrived_after_the_time_is_doubted() {
        assert_eq!(effects(&[late(object(5)), object(3)]), ["doubt"]);
        assert_eq!(effects(&[late(marker(object(5))), object(3)]), ["doubt"]);
        assert_eq!(effects(&[object(12), late(object(5))]), ["restore", "doubt"]);
        assert!(effects(&[object(TO_MS), late(object(5))]).is_empty());
    }

    #[test]
    fn key_with_a_later_null_version_gets_no_delete_marker() {
        assert_eq!(effects(&[object(12)]), ["delete"]);
        assert_eq!(effects(&[object(13), null(12)]), ["doubt"]);
        assert_eq!(effects(&[null(12), marker(object(3))]), ["doubt"]);
        assert_eq!(effects(&[marker(null(12))]), ["doubt"]);
        assert_eq!(effects(&[null(12), object(3)]), ["restore", "doubt"]);
        assert_eq!(effects(&[object(12), null(3)]), ["restore"]);
    }

    #[test]
    fn only_complete_history_proves_that_an_object_is_new() {
        assert_eq!(effects_with(Coverage::Complete, &[null(12)]), ["delete"]);
        assert_eq!(effects_with(Coverage::Complete, &[null(12), removed(null(3))]), ["restore"]);
        assert_eq!(effects_with(Coverage::Complete, &[removed(object(3))]), ["restore"]);
        assert_eq!(effects_with(Coverage::Damaged, &[null(12)]), ["doubt"]);
    }
}
