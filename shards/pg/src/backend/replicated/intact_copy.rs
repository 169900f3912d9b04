//! Assembles an intact copy of a body whose local copy is corrupt.
//!
//! Each part comes from the first copy that can be read there, so a body survives corruption of
//! all its copies as long as they are corrupt in different checksum blocks.

use bytes::Bytes;
use stria_base::{DataId, PgId, VolumeId};
use stria_env::Env;
use stria_store::{BodyRef, BodyWriter, ExtentBody, NewBody};

use super::{CHUNK_BYTES, ReplicatedBackend, corruption_error, first_volume, new_extent_body, staging};
use crate::{
    error::ReplicationError,
    peering::DriveId,
    rpc::{Attachment, FetchRows, RemoteBody},
};

/// The copies of one body on other drives.
#[derive(Default)]
struct Copies {
    /// The verified bytes, if some drive stores the body inline.
    inline: Option<Bytes>,
    extents: Vec<(DriveId, ExtentBody)>,
}

impl<E: Env> ReplicatedBackend<E> {
    /// Returns an intact body of the same kind as `corrupt`, the local body of the row `key`. The
    /// caller must release its extents unless a row comes to reference them.
    pub(crate) async fn fetch_intact_copy(
        &self,
        pg: PgId,
        key: &[u8],
        corrupt: &BodyRef,
    ) -> Result<NewBody, ReplicationError> {
        match corrupt {
            BodyRef::Inline(local) => {
                let (id, length) = (local.id, u64::from(local.bytes));
                let copies = self.find_copies(pg, key, id, length).await;
                let mut bytes = Vec::new();
                while (bytes.len() as u64) < length {
                    let chunk = self.read_any(&copies, bytes.len() as u64).await;
                    bytes.extend_from_slice(&chunk.ok_or_else(|| corruption_error(id, local.volume))?);
                }
                Ok(NewBody::Inline { id, bytes: bytes.into() })
            }
            BodyRef::Extents(local) => {
                let mut copies = self.find_copies(pg, key, local.id, local.bytes).await;
                copies.extents.push((self.shard.drive(), (**local).clone()));
                self.assemble(&copies, local).await.map(new_extent_body)
            }
            _ => Err(corruption_error(DataId(0), VolumeId(0))),
        }
    }

    async fn find_copies(&self, pg: PgId, key: &[u8], id: DataId, length: u64) -> Copies {
        let mut drives = self.shard.replica(pg).mapping().acting.clone();
        drives.retain(|drive| *drive != self.shard.drive() && self.shard.is_reachable(*drive));
        let mut copies = Copies::default();
        for drive in drives {
            let fetched = self.shard.call(drive, pg, FetchRows { pg, keys: vec![key.into()] }).await;
            match fetched.ok().and_then(|fetched| fetched.rows.into_iter().next()).map(|row| row.body) {
                Some(RemoteBody::Inline(other, bytes)) if (other, bytes.len() as u64) == (id, length) => {
                    copies.inline = Some(bytes);
                    break;
                }
                Some(RemoteBody::Extents(body)) if (body.id, body.bytes) == (id, length) => {
                    copies.extents.push((drive, *body));
                }
                _ => {}
            }
        }
        copies
    }

    /// Reads at least one byte at `offset` from any copy. If no copy has a whole chunk intact, a
    /// single checksum block is tried.
    async fn read_any(&self, copies: &Copies, offset: u64) -> Option<Attachment<E::Buf>> {
        if let Some(bytes) = &copies.inline {
            return Some(Attachment::from(bytes.slice(offset as usize..)));
        }
        for is_single_block in [false, true] {
            for (drive, body) in &copies.extents {
                let to_block_end = body.block_bytes() - offset % body.block_bytes();
                let bytes = if is_single_block { to_block_end } else { CHUNK_BYTES - offset % CHUNK_BYTES };
                if let Ok(chunk) = self.read_chunk(*drive, body, offset, bytes).await {
                    return Some(chunk);
                }
            }
        }
        None
    }

    async fn assemble(&self, copies: &Copies, local: &ExtentBody) -> Result<ExtentBody, ReplicationError> {
        let mut writer = BodyWriter::new(self.shard.engine.volumes().clone(), local.id, Some(local.bytes));
        let written: Result<(), ReplicationError> = async {
            let mut offset = 0;
            while offset < local.bytes {
                let chunk = self.read_any(copies, offset).await;
                let chunk = chunk.ok_or_else(|| corruption_error(local.id, first_volume(local)))?;
                offset += chunk.len() as u64;
                staging::write_chunk(&self.shard, &mut writer, chunk, None).await?;
            }
            Ok(())
        }
        .await;
        if let Err(error) = written {
            self.shard.store().release(writer.abort().await);
            return Err(error);
        }
        Ok(staging::finish_writer(&self.shard, writer).await?)
    }
}
