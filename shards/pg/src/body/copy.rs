//! Copies the body of a local row into a new body, for background work on the primary.

use stria_base::{DataId, PgId};
use stria_engine::{
    EngineError, Operation,
    calls::{GetLayout, LayoutLocator, Pin},
};
use stria_env::{Env, IoBuf, sync::race};
use stria_store::{BodyRef, NewBody, Store, StoreError};

use super::{BodySink, BodySource, READ_CHUNK_BYTES};
use crate::{
    PinGuard, Router, new_data_id,
    timeouts::{self, Clock},
};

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
        let _held = store.resolve(pg, &[key]).await?;
        let body = body_of_row(store, pg, key, id)?;
        // The pin comes before any wait, in which the body could be reaped.
        store.pin(id);
        let _pin = PinGuard::local(router, pg, Pin::Data(id));
        let source = match body {
            BodyRef::Extents(body) => BodySource::new(&router.pg_client(), body, pg, || vec![key.into()]),
            BodyRef::Coded(body) => {
                let set =
                    GetLayout(LayoutLocator { pg, body: body.layout_id() }).run(router.engine()).await?;
                BodySource::coded(&router.pg_client(), body, pg, set.ok_or(EngineError::LayoutChanged)?)
            }
            BodyRef::None | BodyRef::Inline(_) => return Err(EngineError::LayoutChanged),
        };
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
                sink.push(buffer_with(env, chunk).await).await?;
            }
        }
        Ok(())
    }
}

/// Returns the body of a row that the caller holds, if that is the body `id`.
fn body_of_row<E: Env>(store: &Store<E>, pg: PgId, key: &[u8], id: DataId) -> Result<BodyRef, EngineError> {
    let body = store.row(pg, key, |row| row.map(|row| row.body()));
    body.filter(|body| body.id() == Some(id)).ok_or(EngineError::LayoutChanged)
}

/// Returns the verified bytes of the body `id` of the row `key`, in whichever form it is. Fails
/// with `LayoutChanged` if the row has another body.
pub(crate) async fn read_small_body<E: Env>(
    router: &Router<E>,
    pg: PgId,
    key: &[u8],
    id: DataId,
) -> Result<Vec<u8>, EngineError> {
    let (store, env) = (router.engine().store(), router.env());
    let _held = store.resolve(pg, &[key]).await?;
    while let BodyRef::Inline(inline) = body_of_row(store, pg, key, id)? {
        match store.read_inline(&inline).await {
            Err(StoreError::NoBuffer) => {
                race(env.buf_returned(), env.sleep_for(timeouts::CALL_RETRY)).await;
            }
            read => return Ok(read.inspect_err(|_| store.request_body_check(pg, key))?.to_vec()),
        }
    }
    let body = PinnedBody::open(router, pg, key, id).await?;
    Ok(body.source.read_range(0, body.source.bytes()).await?.to_vec())
}

/// Like [`read_small_body`], but returns a new inline body.
pub(crate) async fn inline_copy<E: Env>(
    router: &Router<E>,
    pg: PgId,
    key: &[u8],
    id: DataId,
) -> Result<NewBody, EngineError> {
    let bytes = read_small_body(router, pg, key, id).await?.into();
    Ok(NewBody::Inline { id: new_data_id(router.env()), bytes })
}

/// Waits for an I/O buffer, and copies `bytes` into it.
pub(crate) async fn buffer_with<E: Env>(env: &E, bytes: &[u8]) -> E::Buf {
    let mut buffer = loop {
        let buffer_freed = env.buf_returned();
        match env.buf(bytes.len()) {
            Some(buffer) => break buffer,
            None => buffer_freed.await,
        }
    };
    buffer.set_len(bytes.len());
    buffer.copy_from_slice(bytes);
    buffer
}
