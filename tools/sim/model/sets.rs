//! Sets of state tuples, as multi-valued decision diagrams (Bryant, 1986; Kam et al., 1998).
//!
//! A set maps each value of its first drive to the set of the remaining drives. Equal sets are
//! stored once. Where drives vary independently, memory grows with the sum of their values rather
//! than the product.

use std::rc::Rc;

use stria_base::FixedMap;

use crate::model::NONE;

/// The id of a set.
pub type Set = u32;
/// A value of the first drive, and the set of the remaining drives that go with it.
pub type Branch = (u32, Set);

pub const EMPTY: Set = 0;
/// The terminal set, which contains only the empty tuple.
pub const END: Set = 1;

pub struct Sets {
    all: Vec<Rc<[Branch]>>,
    numbers: FixedMap<Rc<[Branch]>, Set>,
    unions: FixedMap<(Set, Set), Set>,
    branches: usize,
}

impl Sets {
    pub fn new() -> Self {
        let all = vec![Rc::from([]), Rc::from([])];
        Self { all, numbers: FixedMap::default(), unions: FixedMap::default(), branches: 0 }
    }

    /// Returns the approximate memory use in bytes.
    pub fn bytes(&self) -> usize {
        8 * self.branches + 96 * self.all.len() + 32 * self.unions.len()
    }

    pub fn branches(&self, set: Set) -> Rc<[Branch]> {
        self.all[set as usize].clone()
    }

    /// Returns the set with these branches. They may be unordered and may repeat a value.
    pub fn of(&mut self, mut branches: Vec<Branch>) -> Set {
        branches.retain(|(drive, rest)| *drive != NONE && *rest != EMPTY);
        branches.sort_unstable();
        branches.dedup_by(|(drive, rest), first| {
            let is_same = *drive == first.0;
            if is_same {
                first.1 = self.union(first.1, *rest);
            }
            is_same
        });
        self.intern(&branches)
    }

    fn intern(&mut self, branches: &[Branch]) -> Set {
        if branches.is_empty() {
            return EMPTY;
        }
        if let Some(set) = self.numbers.get(branches) {
            return *set;
        }
        let (set, branches) = (self.all.len() as Set, Rc::<[Branch]>::from(branches));
        self.branches += branches.len();
        self.all.push(branches.clone());
        self.numbers.insert(branches, set);
        set
    }

    pub fn union(&mut self, a: Set, b: Set) -> Set {
        let (a, b) = (a.min(b), a.max(b));
        if a == b || a == EMPTY {
            return b;
        }
        if let Some(both) = self.unions.get(&(a, b)) {
            return *both;
        }
        let (left, right) = (self.branches(a), self.branches(b));
        let (mut both, mut at) = (Vec::with_capacity(left.len() + right.len()), 0);
        for &(drive, mut rest) in left.iter() {
            while at < right.len() && right[at].0 < drive {
                both.push(right[at]);
                at += 1;
            }
            if at < right.len() && right[at].0 == drive {
                rest = self.union(rest, right[at].1);
                at += 1;
            }
            both.push((drive, rest));
        }
        both.extend_from_slice(&right[at..]);
        let both = self.intern(&both);
        self.unions.insert((a, b), both);
        both
    }

    /// Applies `change` to each position and drive of every tuple. Tuples for which it returns
    /// `NONE` are dropped.
    pub fn map(&mut self, set: Set, change: &mut dyn FnMut(usize, u32) -> u32) -> Set {
        self.map_from(0, set, change, &mut FixedMap::default())
    }

    /// Like [`Self::map`] for a set that starts at drive `at`. `done` caches earlier results of
    /// this change.
    pub fn map_from(
        &mut self,
        at: usize,
        set: Set,
        change: &mut dyn FnMut(usize, u32) -> u32,
        done: &mut FixedMap<Set, Set>,
    ) -> Set {
        if set <= END {
            return set;
        }
        if let Some(changed) = done.get(&set) {
            return *changed;
        }
        let mut branches = Vec::new();
        for &(drive, rest) in self.branches(set).iter() {
            let drive = change(at, drive);
            if drive != NONE {
                branches.push((drive, self.map_from(at + 1, rest, change, done)));
            }
        }
        let changed = self.of(branches);
        done.insert(set, changed);
        changed
    }

    /// Copies a set from `other` and returns its id here.
    pub fn take(&mut self, other: &Self, set: Set, done: &mut FixedMap<Set, Set>) -> Set {
        if set <= END {
            return set;
        }
        if let Some(taken) = done.get(&set) {
            return *taken;
        }
        let take = |(drive, rest): &Branch| (*drive, self.take(other, *rest, done));
        let branches: Vec<Branch> = other.branches(set).iter().map(take).collect();
        let taken = self.intern(&branches);
        done.insert(set, taken);
        taken
    }

    /// Counts the tuples in a set.
    pub fn count(&self, set: Set, done: &mut FixedMap<Set, u64>) -> u64 {
        if set <= END {
            return u64::from(set);
        }
        if let Some(count) = done.get(&set) {
            return *count;
        }
        let count = self.branches(set).iter().map(|(_, rest)| self.count(*rest, done)).sum();
        done.insert(set, count);
        count
    }
}
