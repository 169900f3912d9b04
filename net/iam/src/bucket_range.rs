//! Finds the names of the buckets that policies may allow, so that a listing can skip the others.
//!
//! Invariant: the ranges include every bucket that is allowed. They grant nothing, so each bucket
//! in them must still be authorized.

use crate::{Action, Context, Permissions, pattern::Pattern};

/// With more statements and resources than this, all buckets are candidates. It bounds the work.
const ELEMENTS_MAX: usize = 4_000;

/// The bucket names with a prefix. The default has all names.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BucketRange {
    /// The text with which the names begin.
    pub prefix: String,
    /// Whether the prefix is the only name.
    pub is_exact: bool,
}

impl BucketRange {
    /// Returns whether `name` is in the range.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        if self.is_exact { name == self.prefix } else { name.starts_with(&self.prefix) }
    }

    /// Returns ordered, disjoint ranges with the buckets on which `permissions` may allow one of
    /// `actions`. The result is meaningless once the budget of `context` is exhausted.
    #[must_use]
    pub fn allowed_by(permissions: &Permissions, actions: &[Action], context: &dyn Context) -> Vec<Self> {
        let mut patterns: Vec<&Pattern> = Vec::new();
        for (seen, statement) in permissions.granted.iter().flat_map(|policy| policy.statements()).enumerate()
        {
            let allows = statement.allows && actions.iter().any(|action| statement.actions.contains(*action));
            if allows {
                patterns.extend(statement.resources.of.iter());
            }
            if (allows && statement.resources.inverted) || seen + patterns.len() > ELEMENTS_MAX {
                return vec![Self::default()];
            }
        }
        let mut ranges =
            Vec::from_iter(patterns.into_iter().filter_map(|pattern| pattern.bucket_range(context)));
        // A range sorts directly before those that it includes.
        ranges.sort();
        ranges.dedup_by(|next, previous| previous.contains(&next.prefix));
        ranges
    }
}
