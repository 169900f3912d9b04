//! The bodies and chunks of one PG that the repository has already.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use stria_api::{
    backup::{ENVELOPE_PAIRS_MAX, EnvelopePair},
    routes::CompareKeys,
};
use stria_engine::{
    backup::{RowGroup, ScannedRow},
    codec, keys,
};

use crate::{
    BackupError, Endpoint,
    pack::{Chunk, PackId, PackReader, encode, sha256},
    repository::{StoredObject, StoredRow},
};

/// Identifies the plaintext of a row's body. Changes of tags, locks and location leave it alone.
type Fingerprint = [u8; 32];

/// Returns the fingerprint and the key envelope of a row.
fn identify(key: &[u8], meta: &[u8]) -> Option<(Fingerprint, Box<[u8]>)> {
    let meta = codec::decode(meta)?;
    Some((sha256(&encode(&(key, meta.size, meta.modified_ms, meta.etag))), meta.seal))
}

struct KnownBody {
    /// The wrapped data key of the body in `chunks`; empty if the body is not encrypted.
    envelope: Box<[u8]>,
    chunks: Vec<Chunk>,
}

#[derive(Default)]
pub(crate) struct PreviousPg {
    bodies: BTreeMap<Fingerprint, KnownBody>,
    /// The chunks other than those of bodies, by the SHA-256 of their plaintext.
    lists: BTreeMap<[u8; 32], Chunk>,
}

impl PreviousPg {
    /// Reads the PG's `index` in the previous backup, and the chunks that checkpoints have for it.
    /// `existing` are the packs of the repository.
    pub fn load(
        reader: &mut PackReader<'_>,
        existing: &BTreeSet<PackId>,
        index: Option<Chunk>,
        checkpointed: &[Chunk],
    ) -> Result<Self, BackupError> {
        let mut previous = Self::default();
        let chunks = index.map(|index| previous.read_list::<Chunk>(reader, &index)).transpose()?;
        for chunk in chunks.unwrap_or_default() {
            let objects = previous.read_list::<StoredObject>(reader, &chunk)?;
            objects.into_iter().flatten().for_each(|row| previous.add_body(existing, row));
        }
        for chunk in checkpointed {
            let rows = BackupError::unless_unusable(reader.decode::<Vec<StoredRow>>(chunk))?;
            rows.into_iter().flatten().for_each(|row| previous.add_body(existing, row));
        }
        Ok(previous)
    }

    /// A damaged list counts as empty, so its objects are copied again.
    fn read_list<T: DeserializeOwned>(
        &mut self,
        reader: &mut PackReader<'_>,
        chunk: &Chunk,
    ) -> Result<Vec<T>, BackupError> {
        let Some(bytes) = BackupError::unless_unusable(reader.read(chunk))? else { return Ok(Vec::new()) };
        self.lists.insert(sha256(&bytes), *chunk);
        Ok(postcard::from_bytes(&bytes).unwrap_or_default())
    }

    fn add_body(&mut self, existing: &BTreeSet<PackId>, row: StoredRow) {
        if !row.body.is_empty()
            && row.body.iter().all(|chunk| existing.contains(&chunk.pack))
            && let Some((fingerprint, envelope)) = identify(&row.key, &row.meta)
        {
            self.bodies.insert(fingerprint, KnownBody { envelope, chunks: row.body });
        }
    }

    /// Returns the chunk with this plaintext, if there is one.
    pub fn list(&self, bytes: &[u8]) -> Option<Chunk> {
        self.lists.get(&sha256(bytes)).copied()
    }

    /// Finds the rows whose envelope has changed although their data key has not, as after a
    /// rewrap. Their ciphertext can still be reused.
    pub fn follow_rewraps(&mut self, server: &Endpoint, groups: &[RowGroup]) -> Result<(), BackupError> {
        let changed = |row: &ScannedRow| {
            let (fingerprint, new) = identify(&row.key, &row.meta)?;
            let old = self.bodies.get(&fingerprint).filter(|known| known.envelope != new)?.envelope.clone();
            Some((fingerprint, EnvelopePair { bucket: keys::bucket_and_kind(&row.key)?.0.0, old, new }))
        };
        let rows = groups.iter().flat_map(|group| &group.rows).filter(|row| row.body_bytes > 0);
        let changed = Vec::from_iter(rows.filter_map(changed));
        for batch in changed.chunks(ENVELOPE_PAIRS_MAX) {
            let pairs = Vec::from_iter(batch.iter().map(|(_, pair)| pair.clone()));
            let have_same_key = server.call::<CompareKeys>(&[], &pairs)?;
            for ((fingerprint, pair), _) in batch.iter().zip(have_same_key).filter(|(_, is_same)| *is_same) {
                self.bodies.entry(*fingerprint).and_modify(|known| known.envelope.clone_from(&pair.new));
            }
        }
        Ok(())
    }

    /// Returns the object with its known bodies, if all of them are known.
    pub fn reuse(&self, group: &RowGroup) -> Option<StoredObject> {
        let reuse = |ScannedRow { key, meta, body_bytes }: &ScannedRow| {
            let mut body = Vec::new();
            if *body_bytes > 0 {
                let (fingerprint, envelope) = identify(key, meta)?;
                body.clone_from(&self.bodies.get(&fingerprint).filter(|it| it.envelope == envelope)?.chunks);
            }
            Some(StoredRow { key: key.clone(), meta: meta.clone(), body })
        };
        group.rows.iter().map(reuse).collect::<Option<_>>().filter(|_| !group.lacks_parts)
    }
}
