//! Finds users and roles by their ids, as every request of a session does.

use std::{collections::BTreeSet, sync::Arc};

use stria_base::hash::hash64;

use crate::record::{Entity, Kind};

/// The names of an account's entities in lower case, by the hashes of their unique ids and of the
/// subjects of external users. Copies of an account share it until one of those changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct EntityIndex(Arc<BTreeSet<(Kind, u64, String)>>);

impl EntityIndex {
    pub(crate) fn insert(&mut self, kind: Kind, entity: &Entity) {
        Arc::make_mut(&mut self.0).extend(entries(kind, entity));
    }

    pub(crate) fn remove(&mut self, kind: Kind, entity: &Entity) {
        for entry in entries(kind, entity) {
            Arc::make_mut(&mut self.0).remove(&entry);
        }
    }

    /// Returns the names of the entities that may have `id` as their unique id or subject.
    pub(crate) fn candidates(&self, kind: Kind, id: &str) -> impl Iterator<Item = &str> + use<'_> {
        let hash = hash64(0, id.as_bytes());
        let from_first = self.0.range((kind, hash, String::new())..);
        from_first.take_while(move |entry| (entry.0, entry.1) == (kind, hash)).map(|entry| &*entry.2)
    }
}

fn entries(kind: Kind, entity: &Entity) -> impl Iterator<Item = (Kind, u64, String)> {
    let ids = [&entity.id].into_iter().chain(entity.external.as_ref().map(|external| &external.subject));
    ids.map(move |id| (kind, hash64(0, id.as_bytes()), entity.name.to_lowercase()))
}
