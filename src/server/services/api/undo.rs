//! `GET undo/BUCKET`: plans the rollback of a bucket, which `stria undo` and the console carry out.
//!
//! The state of a key at a time is its newest version that was written by then. For a replica or
//! an import, the sender's date counts, so that migrated history can be rolled back too. In two
//! cases that state may not be the one that the operator means, and the step has a doubt:
//!
//! - The version arrived after that time. Nothing tells migrated history from a wrong migration or
//!   a forged date.
//! - A `null` version was written after that time. It has replaced the previous one, if there was
//!   one, without a trace. The key may thus have existed, and gets no delete marker.

use stria_api::tiers::{UndoPlan, UndoStep};
use stria_engine::{
    list::{ListEntry, ListKind, ListMarker, ListQuery},
    object::Version,
};
use stria_gateway::{
    auth::request::Request,
    conn::{failure::Failure, version_id::print_version},
    handlers::bucket::listing::Listing,
};
use stria_s3::{ErrorCode, S3Error};

use super::revert::check_bucket;

/// The number of versions that are listed at a time.
const PAGE_ENTRIES: usize = 500;

/// A version or a delete marker. Its times are in seconds since 1970.
#[derive(Clone, Copy)]
struct DatedVersion {
    version: Version,
    is_delete_marker: bool,
    size: u64,
    modified_s: u64,
    stored_s: u64,
}

impl DatedVersion {
    fn of(entry: ListEntry<'_>) -> Option<Self> {
        let (id, head) = entry.version()?;
        Some(Self {
            version: Version { id, is_null: head.is_null },
            is_delete_marker: head.is_delete_marker,
            size: head.size,
            modified_s: head.modified_ms / 1000,
            stored_s: entry.stored_ms() / 1000,
        })
    }
}

/// The versions of one key that decide its rollback to `to_s`.
struct KeyHistory {
    key: String,
    to_s: u64,
    current: DatedVersion,
    /// The newest version that was written by `to_s`.
    then: Option<DatedVersion>,
    /// Whether the `null` version is newer than that.
    has_later_null: bool,
}

impl KeyHistory {
    fn new(key: String, to_s: u64, current: DatedVersion) -> Self {
        let mut history = Self { key, to_s, current, then: None, has_later_null: false };
        history.add(current);
        history
    }

    /// Takes the next older version into account.
    fn add(&mut self, dated: DatedVersion) {
        if self.then.is_some() {
            return;
        }
        if dated.modified_s <= self.to_s {
            self.then = Some(dated);
        } else {
            self.has_later_null |= dated.version.is_null;
        }
    }

    fn doubt(&self) -> Option<String> {
        if self.has_later_null {
            return Some("a write without versioning may have destroyed the version of that time".to_owned());
        }
        let late = self.then.filter(|then| then.stored_s > self.to_s)?;
        Some(format!("version {} is dated before that time, but arrived later", print_version(late.version)))
    }

    /// Returns `None` if the key is known to be as it was.
    fn into_step(self) -> Option<UndoStep> {
        let object = self.then.filter(|then| !then.is_delete_marker);
        let restored = object.filter(|object| object.version != self.current.version);
        let deletes = object.is_none() && !self.current.is_delete_marker && !self.has_later_null;
        let doubt = self.doubt();
        if restored.is_none() && !deletes && doubt.is_none() {
            return None;
        }
        Some(UndoStep {
            key: self.key,
            version_id: restored.map(|it| print_version(it.version)),
            size: restored.map_or(0, |it| it.size),
            deletes,
            doubt,
        })
    }
}

/// Returns a query parameter, which is empty if the request lacks it.
fn parameter(request: &Request<'_>, name: &str) -> Result<Box<[u8]>, S3Error> {
    let value = request.route.query.get(name).map_err(|_| ErrorCode::InvalidURI)?;
    Ok(value.unwrap_or_default().into_owned().into_boxed_slice())
}

pub(super) async fn plan(request: &Request<'_>) -> Result<UndoPlan, Failure> {
    let bucket = request.bucket()?;
    check_bucket(request, bucket)?;
    let to = parameter(request, "to")?;
    let to_s = String::from_utf8_lossy(&to).parse::<u64>();
    let to_s = to_s.map_err(|_| S3Error::argument("The time must be in seconds since 1970.", "to", &to))?;
    let after = parameter(request, "after")?;
    let mut query = ListQuery {
        prefix: parameter(request, "prefix")?,
        after: (!after.is_empty()).then(|| ListMarker::key(&after)),
        ..ListQuery::new(ListKind::Versions, PAGE_ENTRIES)
    };
    let mut histories: Vec<KeyHistory> = Vec::new();
    let has_more = loop {
        let listing = Listing::fetch(request, bucket, query.clone()).await?;
        for entry in listing.page.entries() {
            let Some(dated) = DatedVersion::of(entry) else { continue };
            let key = String::from_utf8_lossy(entry.key);
            match histories.last_mut() {
                Some(history) if history.key == key => history.add(dated),
                _ => histories.push(KeyHistory::new(key.into_owned(), to_s, dated)),
            }
        }
        let Some(next) = listing.page.next_marker() else { break false };
        // The next page may have the deciding version of the last key. That key is left to the next
        // request, unless it is the only one.
        if histories.len() > 1 {
            histories.pop();
            break true;
        }
        query.after = Some(next);
    };
    let next = histories.last().filter(|_| has_more).map(|history| history.key.clone());
    let key_count = histories.len();
    let steps = Vec::from_iter(histories.into_iter().filter_map(KeyHistory::into_step));
    Ok(UndoPlan { unchanged: (key_count - steps.len()) as u64, steps, next })
}

#[cfg(test)]
mod tests {
    use stria_engine::object::VersionId;

    use super::*;

    const TO_S: u64 = 10;

    fn object(modified_s: u64) -> DatedVersion {
        let version = Version { id: VersionId(modified_s.into()), is_null: false };
        DatedVersion { version, is_delete_marker: false, size: 1, modified_s, stored_s: modified_s }
    }

    fn null(modified_s: u64) -> DatedVersion {
        let mut dated = object(modified_s);
        dated.version.is_null = true;
        dated
    }

    fn marker(dated: DatedVersion) -> DatedVersion {
        DatedVersion { is_delete_marker: true, ..dated }
    }

    fn late(dated: DatedVersion) -> DatedVersion {
        DatedVersion { stored_s: TO_S + 1, ..dated }
    }

    /// Names the effects of the step for `versions`, which are newest first.
    fn effects(versions: &[DatedVersion]) -> Vec<&'static str> {
        let mut history = KeyHistory::new("k".to_owned(), TO_S, versions[0]);
        versions[1..].iter().for_each(|dated| history.add(*dated));
        let Some(step) = history.into_step() else { return Vec::new() };
        let effects = [
            step.version_id.map(|_| "restore"),
            step.deletes.then_some("delete"),
            step.doubt.map(|_| "doubt"),
        ];
        effects.into_iter().flatten().collect()
    }

    #[test]
    fn version_that_arrived_after_the_time_is_doubted() {
        assert_eq!(effects(&[late(object(5)), object(3)]), ["doubt"]);
        assert_eq!(effects(&[late(marker(object(5))), object(3)]), ["doubt"]);
        assert_eq!(effects(&[object(12), late(object(5))]), ["restore", "doubt"]);
        assert!(effects(&[object(TO_S), late(object(5))]).is_empty());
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
}
