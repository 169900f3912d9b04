//! Finds the copy of each version of a key, and chooses the ids of missing copies.
//!
//! The lower half of a copy's id is a hash of the version's identity at the source, by which later
//! runs recognize it. The upper half is the modification time, raised above that of the preceding
//! version if necessary. This preserves the order of versions whose times are equal or reversed.
//!
//! A version that both stores list with the same id, ETag and time is its own copy. So it is
//! neither copied nor deleted if they are one store, or if one has it as a replica.

use std::collections::BTreeMap;

use stria_base::{Hlc, hash::hash64};

use crate::listing::{ListedVersion, NULL};

/// The seed of the hash in version ids. Changing it would copy every version again.
const IDENTITY_SEED: u64 = 0x6d69_6772_6174_6531;

/// A version of the source.
pub(crate) struct Pair<'a> {
    pub original: &'a ListedVersion,
    /// The id that the copy has or gets.
    pub id: u128,
    pub copy: Option<&'a ListedVersion>,
}

/// The versions of one key in both stores.
pub(crate) struct Pairing<'a> {
    /// The versions of the source, oldest first.
    pub pairs: Vec<Pair<'a>>,
    /// The versions that only the destination has.
    pub extra: Vec<&'a ListedVersion>,
    /// Whether the copies are in the order of their originals.
    pub is_ordered: bool,
}

fn identity(version: &ListedVersion) -> u64 {
    // The null version can be overwritten, so its name does not identify it.
    let time = if version.id == NULL { version.modified_ms } else { 0 };
    hash64(
        IDENTITY_SEED,
        format!("{}/{time}/{}", version.id, if time > 0 { &version.etag } else { "" }).as_bytes(),
    )
}

/// Pairs versions, which are given oldest first. An unversioned destination has at most one, which
/// counts as the copy whatever its content.
pub(crate) fn pair<'a>(
    originals: &'a [ListedVersion],
    copies: &'a [ListedVersion],
    is_versioned: bool,
) -> Pairing<'a> {
    let id_of = |copy: &ListedVersion| u128::from_str_radix(&copy.id, 16).ok();
    let by_identity: BTreeMap<u64, usize> =
        copies.iter().enumerate().filter_map(|(at, copy)| Some((id_of(copy)? as u64, at))).collect();
    let by_id: BTreeMap<&str, usize> =
        copies.iter().enumerate().map(|(at, copy)| (copy.id.as_str(), at)).collect();
    let (mut pairs, mut positions, mut next_hlc) = (Vec::new(), Vec::new(), 0);
    for original in originals {
        // A listing does not show the id behind `null`.
        let is_null_copy = |copy: &ListedVersion| {
            let traits = |it: &ListedVersion| (it.modified_s(), it.size, it.is_delete_marker);
            copy.id == NULL && (!is_versioned || traits(copy) == traits(original))
        };
        let null_copy = || (original.id == NULL).then(|| copies.iter().position(is_null_copy)).flatten();
        let is_shared = |at: &usize| {
            copies[*at].etag == original.etag && copies[*at].modified_s() == original.modified_s()
        };
        let shared = by_id.get(original.id.as_str()).copied().filter(is_shared);
        let position = shared.or_else(|| by_identity.get(&identity(original)).copied()).or_else(null_copy);
        let copy = position.map(|at| &copies[at]);
        let hlc = Hlc::new(original.modified_ms, 0).0.max(next_hlc);
        let id = copy.and_then(id_of).unwrap_or(u128::from(hlc) << 64 | u128::from(identity(original)));
        next_hlc = ((id >> 64) as u64).saturating_add(1);
        positions.extend(position);
        pairs.push(Pair { original, id, copy });
    }
    let is_ordered = positions.is_sorted();
    positions.sort_unstable();
    let extra = copies.iter().enumerate().filter(|(at, _)| positions.binary_search(at).is_err());
    Pairing { pairs, extra: extra.map(|(_, copy)| copy).collect(), is_ordered }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(id: &str, modified_ms: u64) -> ListedVersion {
        ListedVersion { id: id.to_owned(), modified_ms, ..ListedVersion::default() }
    }

    fn copied(originals: &[ListedVersion]) -> Vec<ListedVersion> {
        let copy = |pair: &Pair<'_>| version(&format!("{:032x}", pair.id), pair.original.modified_ms);
        pair(originals, &[], true).pairs.iter().map(copy).collect()
    }

    #[test]
    fn ids_rise_although_times_are_equal_or_reversed() {
        let originals = [version("a", 5_000), version("b", 5_000), version("c", 4_000), version("d", 5_000)];
        assert!(copied(&originals).is_sorted_by(|a, b| a.id < b.id));
    }

    #[test]
    fn id_of_a_copy_never_changes() {
        assert_eq!(copied(&[version("a", 5_000)])[0].id, "0000000013880000e84657e283051799");
    }

    #[test]
    fn copies_are_recognized_after_the_source_lost_an_older_version() {
        let copies = copied(&[version("a", 5_000), version("b", 5_000)]);
        let originals = [version("b", 5_000), version("c", 5_000)];
        let Pairing { pairs, extra, is_ordered } = pair(&originals, &copies, true);
        assert_eq!(
            (pairs[0].copy, pairs[1].copy, extra, is_ordered),
            (Some(&copies[1]), None, vec![&copies[0]], true)
        );
        assert!(pairs[1].id >> 64 > pairs[0].id >> 64);
    }

    #[test]
    fn overwritten_null_version_is_another_version() {
        let (old, new) = ([version(NULL, 5_000)], [version(NULL, 6_000)]);
        assert!(pair(&old, &old, true).pairs[0].copy.is_some());
        assert!(pair(&new, &old, true).pairs[0].copy.is_none());
        assert!(pair(&new, &copied(&old), true).pairs[0].copy.is_none());
    }

    #[test]
    fn version_that_the_source_lists_is_never_extra() {
        let mut versions = vec![version(NULL, 4_000), version(&format!("{:032x}", 7), 5_000)];
        let duplicates = copied(&versions);
        versions.extend(duplicates);
        let Pairing { pairs, extra, .. } = pair(&versions, &versions, true);
        assert!(extra.is_empty() && pairs.iter().all(|pair| pair.copy.is_some()));
    }

    #[test]
    fn swapped_copies_are_detected() {
        let originals = [version("a", 5_000), version("b", 6_000)];
        let copies: Vec<_> = copied(&originals).into_iter().rev().collect();
        assert!(!pair(&originals, &copies, true).is_ordered);
    }
}
