//! Copies the large body of a local row into a new body, for background work on the primary.

use stria_base::{DataId, PgId};
use stria_engine::{
    EngineError, Operation,
    calls::{GetLayout, LayoutLocator, Pin},
};
use stria_env::{Env, IoBuf};
use stria_store::{BodyRef, NewBody};

use super::{BodySink, BodySource, READ_CHUNK_BYTES};
use crate::{PinGuard, Router};

/// The body of a row of this shard. It is pinned until this is dropped.
pub(crate) struct PinnedBody<E: Env> {
    env: E,
    source: BodySource<E>,
    _pin: PinGuard<E>,
}

impl<E: Env> PinnedBody<E> {
    /// Pins the body `id` of the row `key`. Fails with `LayoutChanged` if the row has another one.
    pub(crate) async fn open(
        router: &Router<E>,
        pg: PgId,
        key: &[u8],
        id: DataId,
    ) -> Result<Self, EngineError> {
        let store = router.engine().store();
        let set = GetLayout(LayoutLocator { pg, body: id }).run(router.engine()).await?;
        let _held = store.resolve(pg, &[key]).await?;
        let source = match (store.row(pg, key, |row| row.map(|row| row.body())), set) {
            (Some(BodyRef::Extents(body)), _) if body.id == id => {
                BodySource::new(&router.pg_client(), body, pg, || vec![key.into()])
            }
            (Some(BodyRef::Coded(body)), Some(set)) if body.id == id => {
                BodySource::coded(&router.pg_client(), body, pg, set)
            }
            _ => return Err(EngineError::LayoutChanged),
        };
        store.pin(id);
        let _pin = PinGuard::local(router, pg, Pin::Data(id));
        Ok(Self { env: router.env().clone(), source, _pin })
    }

    /// Writes the verified bytes of the body to `sink`, and finishes or aborts it.
    pub(crate) async fn copy_to(&self, mut sink: BodySink<E>) -> Result<NewBody, EngineError> {
        if let Err(error) = self.stream_to(&mut sink).await {
            sink.abort().await;
            return Err(error);
        }
        sink.finish().await
    }

    async fn stream_to(&self, sink: &mut BodySink<E>) -> Result<(), EngineError> {
        let Self { env, source, .. } = self;
        let step = READ_CHUNK_BYTES.max(source.block_bytes());
        for start in (0..source.bytes()).step_by(step as usize) {
            // The copy on the heap frees the read's buffer before the write waits for one.
            let bytes = source.read_range(start, source.bytes().min(start + step)).await?.to_vec();
            for chunk in bytes.chunks(READ_CHUNK_BYTES as usize) {
                let mut buffer = loop {
                    let buffer_freed = env.buf_returned();
                    match env.buf(chunk.len()) {
                        Some(buffer) => break buffer,
                        None => buffer_freed.await,
                    }
                };
                buffer.set_len(chunk.len());
                buffer.copy_from_slice(chunk);
                sink.push(buffer).await?;
            }
        }
        Ok(())
    }
}
