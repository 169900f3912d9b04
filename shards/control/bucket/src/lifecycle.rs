//! Lifecycle rules: when an object expires, and when it changes its storage class.
//!
//! Invariant: a verdict follows from the attributes and the time that are passed in, and from
//! nothing else. The length of a day is a parameter, so that tests need not wait for real days.
//! Source: S3 user guide, "Managing the lifecycle of objects".

use crate::{storage_class::StorageClass, tags::TagSet};

/// Length of a real day in milliseconds.
pub const DAY_MS: u64 = 86_400_000;
/// Size in bytes below which only rules with a size filter change the storage class of an object.
const TRANSITION_BYTES_MIN: u64 = 128 << 10;

/// The enabled lifecycle rules of a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lifecycle(pub Vec<Rule>);

/// An enabled lifecycle rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// Id of the rule, as responses name it.
    pub id: String,
    /// Prefix of the keys to which the rule applies.
    pub prefix: String,
    /// Tags that an object needs for the rule to apply.
    pub tags: TagSet,
    /// The rule applies only to objects with more bytes than this; `None` for no such limit.
    pub larger_than: Option<u64>,
    /// The rule applies only to objects with fewer bytes than this; `None` for no such limit.
    pub smaller_than: Option<u64>,
    /// When current objects expire; `None` when the rule does not expire them.
    pub expiration: Option<When>,
    /// Whether delete markers without an older version are removed.
    pub removes_markers: bool,
    /// When noncurrent versions are removed; `None` when the rule does not remove them.
    pub noncurrent: Option<Superseded>,
    /// Number of days after which an unfinished upload is aborted; `None` when the rule does not
    /// abort uploads.
    pub abort_days: Option<u64>,
    /// When current objects change their storage class, and to which class.
    pub transitions: Vec<(When, StorageClass)>,
    /// When noncurrent versions change their storage class, and to which class.
    pub noncurrent_transitions: Vec<(Superseded, StorageClass)>,
}

/// When an action of a lifecycle rule on current objects is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    /// This many days after the object was made.
    Days(u64),
    /// From this date on, for all objects; the date is in milliseconds since 1970.
    Date(u64),
}

/// When an action of a lifecycle rule on versions that are not current is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Superseded {
    /// Number of days after the next newer version was made.
    pub days: u64,
    /// Number of the newest noncurrent versions that stay, however old.
    pub kept: u64,
}

/// Where a version stands among the versions of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionState {
    /// The version is the current one.
    Current,
    /// A newer version replaced the version.
    Noncurrent {
        /// When the version was replaced, in milliseconds since 1970.
        since_ms: u64,
        /// Number of versions between this version and the current one.
        newer: u64,
    },
    /// The version is a delete marker without an older version.
    LoneDeleteMarker,
}

/// The version to which lifecycle rules are applied.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    /// Key of the version.
    pub key: &'a [u8],
    /// Size of the version in bytes.
    pub bytes: u64,
    /// When the version was made, in milliseconds since 1970.
    pub modified_ms: u64,
    /// Storage class of the version.
    pub class: StorageClass,
    /// Where the version stands among the versions of its key.
    pub standing: VersionState,
    /// Tags of the version; `None` when they were not looked up: then the tags of every rule count
    /// as present.
    pub tags: Option<&'a TagSet>,
}

/// The action that lifecycle rules currently require for a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No action is due yet.
    Keep,
    /// The version expires.
    Expire,
    /// The version gets this storage class.
    Transition(StorageClass),
}

/// The first midnight that is at least `days` days after `from_ms`, in milliseconds since 1970. A
/// day has `day_ms` milliseconds.
#[must_use]
pub fn midnight_after(from_ms: u64, days: u64, day_ms: u64) -> u64 {
    from_ms.saturating_add(days.saturating_mul(day_ms)).div_ceil(day_ms).saturating_mul(day_ms)
}

impl When {
    fn due_ms(self, modified_ms: u64, day_ms: u64) -> u64 {
        match self {
            Self::Days(days) => midnight_after(modified_ms, days, day_ms),
            Self::Date(date_ms) => date_ms,
        }
    }
}

impl Superseded {
    fn is_due(self, since_ms: u64, newer: u64, (now_ms, day_ms): (u64, u64)) -> bool {
        newer >= self.kept && midnight_after(since_ms, self.days, day_ms) <= now_ms
    }
}

/// The place of a storage class in the order of classes: a rule moves objects to a class with a
/// higher step only.
fn step(class: StorageClass) -> u8 {
    match class {
        StorageClass::Standard | StorageClass::ReducedRedundancy | StorageClass::ExpressOnezone => 0,
        StorageClass::StandardIa => 1,
        StorageClass::IntelligentTiering => 2,
        StorageClass::OnezoneIa => 3,
        StorageClass::GlacierIr => 4,
        StorageClass::Glacier => 5,
        StorageClass::DeepArchive => 6,
    }
}

impl Rule {
    fn covers(&self, subject: &Subject<'_>) -> bool {
        let has = |tag| subject.tags.is_none_or(|tags| tags.pairs().contains(tag));
        subject.key.starts_with(self.prefix.as_bytes())
            && self.larger_than.is_none_or(|bytes| subject.bytes > bytes)
            && self.smaller_than.is_none_or(|bytes| subject.bytes < bytes)
            && self.tags.pairs().iter().all(has)
    }

    fn removes(&self, subject: &Subject<'_>, (now_ms, day_ms): (u64, u64)) -> bool {
        let expires = |when: When| when.due_ms(subject.modified_ms, day_ms) <= now_ms;
        match subject.standing {
            VersionState::Current => self.expiration.is_some_and(expires),
            VersionState::LoneDeleteMarker => self.removes_markers || self.expiration.is_some_and(expires),
            VersionState::Noncurrent { since_ms, newer } => {
                self.noncurrent.is_some_and(|when| when.is_due(since_ms, newer, (now_ms, day_ms)))
            }
        }
    }

    /// The last storage class that the version should have reached by this rule; `None` when there
    /// is none.
    fn class(&self, subject: &Subject<'_>, (now_ms, day_ms): (u64, u64)) -> Option<StorageClass> {
        let speaks_of_size = self.larger_than.is_some() || self.smaller_than.is_some();
        if subject.bytes < TRANSITION_BYTES_MIN && !speaks_of_size {
            return None;
        }
        let last = |classes: &mut dyn Iterator<Item = StorageClass>| classes.max_by_key(|class| step(*class));
        match subject.standing {
            VersionState::Current => last(
                &mut self
                    .transitions
                    .iter()
                    .filter(|(when, _)| when.due_ms(subject.modified_ms, day_ms) <= now_ms)
                    .map(|(_, class)| *class),
            ),
            VersionState::Noncurrent { since_ms, newer } => last(
                &mut self
                    .noncurrent_transitions
                    .iter()
                    .filter(|(when, _)| when.is_due(since_ms, newer, (now_ms, day_ms)))
                    .map(|(_, class)| *class),
            ),
            VersionState::LoneDeleteMarker => None,
        }
    }
}

impl Lifecycle {
    /// The longest prefix that the keys of all rules have in common; `None` when there is no rule.
    #[must_use]
    pub fn prefix(&self) -> Option<&str> {
        let mut rules = self.0.iter().map(|rule| rule.prefix.as_str());
        let first = rules.next()?;
        Some(rules.fold(first, |common, prefix| {
            let same = common.char_indices().zip(prefix.chars()).take_while(|((_, a), b)| a == b);
            &common[..same.last().map_or(0, |((at, last), _)| at + last.len_utf8())]
        }))
    }

    /// Whether the verdict of the rules may depend on tags.
    #[must_use]
    pub fn has_tags(&self) -> bool {
        self.0.iter().any(|rule| !rule.tags.is_empty())
    }

    /// Whether any rule aborts unfinished uploads.
    #[must_use]
    pub fn has_uploads(&self) -> bool {
        self.0.iter().any(|rule| rule.abort_days.is_some())
    }

    /// The action that the rules require for a version at `now_ms`, with days of `day_ms`
    /// milliseconds. Expiration takes precedence over a transition.
    #[must_use]
    pub fn verdict(&self, subject: &Subject<'_>, now_ms: u64, day_ms: u64) -> Verdict {
        if self.0.iter().any(|rule| rule.covers(subject) && rule.removes(subject, (now_ms, day_ms))) {
            return Verdict::Expire;
        }
        self.due_transition(subject, now_ms, day_ms).map_or(Verdict::Keep, Verdict::Transition)
    }

    /// The class to which the rules move a version that does not expire, if it is not there yet.
    #[must_use]
    pub fn due_transition(&self, subject: &Subject<'_>, now_ms: u64, day_ms: u64) -> Option<StorageClass> {
        let covering = self.0.iter().filter(|rule| rule.covers(subject));
        let classes = covering.filter_map(|rule| rule.class(subject, (now_ms, day_ms)));
        classes.max_by_key(|class| step(*class)).filter(|class| step(*class) > step(subject.class))
    }

    /// When a current object expires, in milliseconds since 1970, and the id of the rule that says
    /// so; `None` when no rule does.
    #[must_use]
    pub fn expiry(&self, subject: &Subject<'_>) -> Option<(u64, &str)> {
        let due = |rule: &Rule| Some(rule.expiration?.due_ms(subject.modified_ms, DAY_MS));
        let rules = self.0.iter().filter(|rule| rule.covers(subject));
        rules.filter_map(|rule| Some((due(rule)?, rule.id.as_str()))).min_by_key(|(due_ms, _)| *due_ms)
    }

    /// When an upload that was begun at `begun_ms` is aborted, and the id of the rule that says so;
    /// `None` when no rule does.
    #[must_use]
    pub fn abort(&self, key: &[u8], begun_ms: u64, day_ms: u64) -> Option<(u64, &str)> {
        let rules = self.0.iter().filter(|rule| key.starts_with(rule.prefix.as_bytes()));
        let due = rules
            .filter_map(|rule| Some((midnight_after(begun_ms, rule.abort_days?, day_ms), rule.id.as_str())));
        due.min_by_key(|(due_ms, _)| *due_ms)
    }
}
