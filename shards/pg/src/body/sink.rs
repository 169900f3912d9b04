//! Writes a client's large body, either replicated or erasure coded.

use stria_base::PgId;
use stria_engine::{EngineError, calls::ObjectLocator};
use stria_env::Env;
use stria_placement::ErasureProfile;
use stria_store::{NewBody, SpaceLevel};

use super::{
    coded_sink::{CodedShape, CodedSink, FragmentsRequired},
    replicated_sink::ReplicatedSink,
};
use crate::PgClient;

/// A large body that is being written.
///
/// It must be ended with [`BodySink::finish`] or [`BodySink::abort`]. If it is dropped, its extents
/// stay allocated until the next restart.
pub struct BodySink<E: Env>(SinkKind<E>);

enum SinkKind<E: Env> {
    Replicated(ReplicatedSink<E>),
    Coded(Box<CodedSink<E>>),
}

impl<E: Env> BodySink<E> {
    /// Starts a replicated body in `pg`. `length` is its size in bytes, if that is known.
    #[must_use]
    pub fn new(pg_client: &PgClient<E>, pg: PgId, length: Option<u64>) -> Self {
        Self(SinkKind::Replicated(ReplicatedSink::new(pg_client, pg, length)))
    }

    /// Starts a body in the form that the bucket of `object` asks for. The body is replicated
    /// instead of coded if its length is unknown or too few drives are up, and is then converted
    /// later.
    pub async fn for_object(
        pg_client: &PgClient<E>,
        object: &ObjectLocator,
        length: Option<u64>,
        required: FragmentsRequired,
    ) -> Self {
        if let (Some(client), Some(length)) = (pg_client.client(), length)
            && let Some(profile) = { client.view.map().erasure_profile_for(object.bucket, length) }
            && let Some(sink) = Box::pin(Self::coded(pg_client, object, length, profile, required)).await
        {
            return sink;
        }
        Self::new(pg_client, object.pg, length)
    }

    /// Starts a body that is to replace an existing one. It is replicated if `profile` is `None`,
    /// and otherwise needs all its fragments, so that redundancy never falls.
    pub(crate) async fn for_conversion(
        pg_client: &PgClient<E>,
        object: &ObjectLocator,
        length: u64,
        profile: Option<ErasureProfile>,
    ) -> Result<Self, EngineError> {
        let Some(profile) = profile else { return Ok(Self::new(pg_client, object.pg, Some(length))) };
        Self::coded(pg_client, object, length, profile, FragmentsRequired::All)
            .await
            .ok_or(EngineError::TooFewFragments)
    }

    async fn coded(
        pg_client: &PgClient<E>,
        object: &ObjectLocator,
        length: u64,
        profile: ErasureProfile,
        required: FragmentsRequired,
    ) -> Option<Self> {
        let cell_log2 = pg_client.client()?.fragments.options.get().cell_log2;
        let shape = CodedShape {
            pg: object.pg,
            bucket: object.bucket,
            length,
            profile,
            cell_log2,
            space: SpaceLevel::Rows,
        };
        let sink = CodedSink::start(pg_client, shape, required).await?;
        Some(Self(SinkKind::Coded(Box::new(sink))))
    }

    /// Writes the next chunk, which is a multiple of 4 KiB unless it is the last. Returns as soon
    /// as few enough writes are in flight, which may be before this one completes.
    ///
    /// # Errors
    /// If there is no space, a drive fails, or too many drives are unreachable.
    pub async fn push(&mut self, buffer: E::Buf) -> Result<(), EngineError> {
        match &mut self.0 {
            SinkKind::Replicated(sink) => sink.push(buffer).await,
            SinkKind::Coded(sink) => sink.push(buffer).await,
        }
    }

    /// Makes the body durable, so that a row may reference it.
    ///
    /// # Errors
    /// As [`BodySink::push`]. The body's space is then released.
    pub async fn finish(self) -> Result<NewBody, EngineError> {
        match self.0 {
            SinkKind::Replicated(sink) => Ok(NewBody::Extents(Box::new(sink.finish().await?))),
            SinkKind::Coded(sink) => Box::pin(sink.finish()).await,
        }
    }

    /// Discards the body and releases its space.
    pub async fn abort(self) {
        if let SinkKind::Replicated(sink) = self.0 {
            sink.abort().await;
        }
    }
}
