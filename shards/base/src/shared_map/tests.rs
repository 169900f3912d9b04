//! Compares [`SharedMap`] with the standard library's map.

use std::collections::{BTreeMap, BTreeSet};

use super::{EntryChange, FANOUT, SharedMap, entries_visited};
use crate::Random;

#[test]
fn every_version_behaves_like_a_copied_map() {
    let mut random = Random::new(1);
    let mut map = SharedMap::default();
    let mut model = BTreeMap::new();
    let mut versions = Vec::new();
    for step in 0..4_000_usize {
        versions.push((map.clone(), model.clone()));
        let key = random.below(120);
        let value = random.below(3);
        // The map alternately grows, and shrinks until it is empty.
        if step % 500 >= 350 {
            let key = model.range(key..).chain(&model).next().map_or(key, |(key, _)| *key);
            assert_eq!(map.remove(&key), model.remove(&key));
        } else if step % 4 == 0 {
            assert_eq!(map.remove(&key), model.remove(&key));
        } else if step % 4 == 1 {
            let replace = |slot: &mut usize| std::mem::replace(slot, value);
            assert_eq!(map.get_mut(&key).map(replace), model.get_mut(&key).map(replace));
        } else {
            assert_eq!(map.insert(key, value), model.insert(key, value));
        }
        let probe = random.below(120);
        assert_eq!((map.len(), map.get(&probe)), (model.len(), model.get(&probe)));
        assert_eq!(map.floor(&probe), model.range(..=probe).next_back());
        assert!(map.seek(|key| *key < probe).eq(model.range(probe..)));

        let (old_map, old_model) = &versions[step.saturating_sub(random.below(8).pow(3))];
        assert!(old_map.iter().eq(old_model));
        let keys = BTreeSet::from_iter(model.keys().chain(old_model.keys()));
        let pairs =
            keys.into_iter().map(|key| EntryChange { key, old: old_model.get(key), new: model.get(key) });
        assert_eq!(map.changes_since(old_map), Vec::from_iter(pairs.filter(|pair| pair.old != pair.new)));
    }
}

#[test]
fn finding_one_change_visits_one_leaf() {
    let mut map = SharedMap::default();
    for key in 0..2_000 {
        let before = map.clone();
        map.insert(key * 7 % 2_000, ());
        let visited = entries_visited();
        assert_eq!(map.changes_since(&before).len(), 1);
        assert!(entries_visited() - visited <= FANOUT + 1);
    }
}
