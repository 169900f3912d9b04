//! Decides where the members of a pack go, as a pure function of their lengths.
//!
//! A pack is one stripe. A member that lies within one cell is read from one drive, so members are
//! placed by the rule *longest processing time first* (Graham, 1969): the longest into the emptiest
//! cell. If the cells then differ so much that padding would waste space, the same members are
//! concatenated instead, and a few of them cross into a second cell.

use std::cmp::Reverse;

use stria_erasure::CELL_ALIGNMENT;
use stria_store::PACK_MEMBERS_MAX;

/// At most one byte in this many of a pack is padding between its members.
const BYTES_PER_PADDING: u64 = 20;

/// The place of one body in a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Placement {
    /// The index of the body among those that were offered.
    pub(super) body: usize,
    pub(super) offset: u64,
}

/// The members of one pack, in the order of their offsets.
#[derive(Debug)]
pub(super) struct PackPlan {
    pub(super) members: Vec<Placement>,
    /// The length of the pack in bytes.
    pub(super) bytes: u64,
}

impl PackPlan {
    /// Plans a pack of `cell_count` cells of at most `cell_bytes_max`, for as many bodies of
    /// `lengths` as fit. There is at least one, and none is longer than a cell.
    pub(super) fn new(lengths: &[u64], cell_count: u8, cell_bytes_max: u64) -> Self {
        let mut longest_first = Vec::from_iter(0..lengths.len().min(PACK_MEMBERS_MAX));
        longest_first.sort_by_key(|body| Reverse(lengths[*body]));
        let mut cells = vec![(0, Vec::new()); cell_count.into()];
        for body in longest_first {
            let (bytes, bodies) =
                cells.iter_mut().min_by_key(|(bytes, _)| *bytes).expect("a stripe has cells");
            if *bytes + lengths[body] <= cell_bytes_max {
                *bytes += lengths[body];
                bodies.push(body);
            }
        }
        let member_bytes: u64 = cells.iter().map(|(bytes, _)| bytes).sum();
        let fullest = cells.iter().map(|(bytes, _)| *bytes).max().unwrap_or(0);
        let cell_bytes = fullest.next_multiple_of(CELL_ALIGNMENT);
        let padded_bytes = cell_bytes * u64::from(cell_count);
        let is_padded = (padded_bytes - member_bytes) * BYTES_PER_PADDING <= padded_bytes;
        let (mut members, mut offset) = (Vec::new(), 0);
        for (cell, (_, bodies)) in (0..).zip(cells) {
            if is_padded {
                offset = cell * cell_bytes;
            }
            for body in bodies {
                members.push(Placement { body, offset });
                offset += lengths[body];
            }
        }
        Self { members, bytes: if is_padded { padded_bytes } else { member_bytes } }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use stria_base::MIB;
    use stria_erasure::Striping;

    use super::*;

    /// Returns the number of drive reads for all members of `plan`.
    fn reads(plan: &PackPlan, lengths: &[u64], cell_count: u8) -> usize {
        let striping = Striping::new(plan.bytes, cell_count, 20);
        plan.members.iter().map(|it| striping.cells(it.offset..it.offset + lengths[it.body]).count()).sum()
    }

    #[test]
    fn each_member_of_a_full_pack_takes_one_read() {
        for (length, members) in [(4096, 512), (16_384, 512), (100_000, 80), (512 << 10, 16), (MIB, 8)] {
            let lengths = vec![length; (8 * MIB).div_ceil(length) as usize];
            let plan = PackPlan::new(&lengths, 8, MIB);
            assert_eq!((plan.members.len(), reads(&plan, &lengths, 8)), (members, members), "{length}");
        }
    }

    #[test]
    fn few_members_are_concatenated() {
        let plan = PackPlan::new(&[100_000; 9], 8, MIB);
        assert_eq!((plan.members.len(), plan.bytes), (9, 900_000));
    }

    proptest! {
        #[test]
        fn members_are_disjoint_and_fill_one_stripe(
            lengths in prop::collection::vec(prop_oneof![4096..20_000_u64, 4096..=MIB], 1..600),
            cell_count in 2..12_u8,
        ) {
            let plan = PackPlan::new(&lengths, cell_count, MIB);
            let (mut end, mut member_bytes) = (0, 0);
            for member in &plan.members {
                prop_assert!(member.offset >= end);
                end = member.offset + lengths[member.body];
                member_bytes += lengths[member.body];
            }
            prop_assert!((1..=PACK_MEMBERS_MAX).contains(&plan.members.len()));
            prop_assert!(end <= plan.bytes && plan.bytes <= u64::from(cell_count) * MIB);
            prop_assert!(member_bytes * 100 >= plan.bytes * 95);
        }
    }
}
