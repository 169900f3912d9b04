//! The cold tiers of a store: at most one for each storage class.
//!
//! Invariant: the location of a tier never changes while a segment row names its class. The control
//! plane cannot see those rows, so a removal takes two commands. The first closes the tier to new
//! segments. The second follows once the sender has found no segment in any PG.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ServiceError, Services};

/// The bucket at an S3 remote that holds the bodies of one storage class.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tier {
    /// A random id, which copies of the store share. The marker in the bucket repeats it.
    pub id: String,
    /// A random token that the marker repeats while this store owns the tier; `None` in a copy.
    pub owner: Option<String>,
    /// The id of the remote.
    pub remote: u64,
    /// The name of the bucket.
    pub bucket: String,
    /// The operator's prefix of all keys, without a trailing slash; may be empty.
    pub prefix: String,
    /// The name of this store in the keys, so that stores can share a bucket.
    pub store: String,
    /// The gzip level of new segments, from 0 (none) to 9.
    pub gzip_level: u32,
    /// The token of the removal that has closed the tier to new segments, if any.
    pub closed_by: Option<u64>,
}

impl Tier {
    /// The object key of `name` among this store's objects in the bucket.
    #[must_use]
    pub fn key(&self, name: &str) -> String {
        let Self { prefix, store, .. } = self;
        if prefix.is_empty() { format!("{store}/{name}") } else { format!("{prefix}/{store}/{name}") }
    }

    /// Whether both tiers have their segments in the same place.
    #[must_use]
    pub fn has_location_of(&self, other: &Self) -> bool {
        (self.remote, &self.bucket, &self.prefix, &self.store)
            == (other.remote, &other.bucket, &other.prefix, &other.store)
    }
}

/// A change of the tier of one storage class.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TierChange {
    /// Adds the tier, or updates and reopens one that has the same location.
    Set(Tier),
    /// Closes the tier, for the removal with this token.
    Close(u64),
    /// Removes the tier, if it has been closed ever since the removal with this token closed it.
    Remove(u64),
}

impl Services {
    /// Whether a tier is reached through this remote.
    #[must_use]
    pub fn holds_tier(&self, remote: u64) -> bool {
        self.tiers.values().any(|tier| tier.remote == remote)
    }

    pub(super) fn change_tier(&mut self, class: &str, change: &TierChange) -> Result<(), ServiceError> {
        match (change, self.tiers.get_mut(class)) {
            (TierChange::Set(new), Some(old)) if !old.has_location_of(new) => {
                return Err(ServiceError::TierChanged);
            }
            (TierChange::Set(new), _) => {
                self.remote_by_id(new.remote).ok_or(ServiceError::NoSuchRemote)?;
                self.tiers.insert(class.to_owned(), Arc::new(new.clone()));
            }
            (TierChange::Close(token), Some(tier)) => Arc::make_mut(tier).closed_by = Some(*token),
            (TierChange::Remove(token), Some(tier)) if tier.closed_by == Some(*token) => {
                drop(self.tiers.remove(class))
            }
            _ => return Err(ServiceError::TierChanged),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::Remote;

    #[test]
    fn tier_is_removed_or_moved_only_while_it_has_stayed_closed() {
        let mut services = Services::default();
        services.insert_remote(Remote { id: 1, ..Remote::default() });
        let (bucket, prefix, store) = ("cold".into(), String::new(), "eu".into());
        let tier = Tier {
            id: String::new(),
            owner: None,
            remote: 1,
            bucket,
            prefix,
            store,
            gzip_level: 6,
            closed_by: None,
        };
        let moved = TierChange::Set(Tier { prefix: "other".into(), ..tier.clone() });
        let steps = [
            (TierChange::Set(tier.clone()), true),
            (moved.clone(), false),
            (TierChange::Remove(7), false),
            (TierChange::Close(7), true),
            (TierChange::Set(tier), true),
            (TierChange::Close(8), true),
            (TierChange::Remove(7), false),
            (TierChange::Remove(8), true),
            (moved, true),
        ];
        for (change, is_accepted) in steps {
            assert_eq!(services.change_tier("GLACIER", &change).is_ok(), is_accepted, "{change:?}");
        }
    }
}
