//! Undelete windows and snapshots on a standalone drive.

mod costs;
mod cuts;
mod removals;
mod views;

use bytes::Bytes;
use stria_base::{
    BucketId, PgId,
    history::{AsOf, SnapshotId},
};
use stria_engine::{
    Engine, EngineError,
    calls::{List, ObjectLocator, Written},
    keys::{self, RESERVED_BUCKET, RowKind},
    list::{ListKind, ListQuery},
    object::{VersionSelector, Versioning},
};
use stria_env::Env;
use stria_pg::PgClient;
use stria_services::history::take_cuts;
use stria_sim::{
    drive::Drive,
    history::{SimMetadata, SimObject, collect_pg, delete, list_pages, number_of, read_object, write_of},
    world::{SimDisk, SimEnv},
};
use stria_store::BodyRef;

use crate::regressions::{machine, run, up};

const PG: PgId = PgId(0);
const BUCKET: BucketId = BucketId(7);
const SECOND_NS: u64 = 1_000_000_000;
const HOUR_MS: u64 = 3_600_000;
/// The size of a body that is stored in extents.
const LARGE_BYTES: u64 = 100_000;

/// One bucket in one PG of a drive, and the metadata of its store.
#[derive(Clone)]
struct TestBucket {
    id: BucketId,
    engine: Engine<SimEnv>,
    gateway: PgClient<SimEnv>,
    disk: SimDisk,
    metadata: std::rc::Rc<SimMetadata>,
}

fn with_bucket<T: 'static>(test: impl AsyncFnOnce(&TestBucket) -> Result<T, EngineError> + 'static) -> T {
    let machine = machine(30);
    let bucket = TestBucket::new(&up(&machine, 1), &machine.disks[0]);
    run(&machine, async move { test(&bucket).await }).expect("no faults")
}

impl TestBucket {
    fn new(drive: &Drive, disk: &SimDisk) -> Self {
        let (engine, gateway) = (drive.routers[0].engine().clone(), drive.routers[0].pg_client());
        Self { id: BUCKET, engine, gateway, disk: disk.clone(), metadata: Default::default() }
    }

    fn sibling(&self, id: u64) -> Self {
        Self { id: BucketId(id), ..self.clone() }
    }

    fn locate(&self, key: &str) -> ObjectLocator {
        ObjectLocator { pg: PG, bucket: self.id, key: Bytes::copy_from_slice(key.as_bytes()) }
    }

    fn deliver_metadata(&self) {
        drop(self.engine.set_bucket_states(&self.metadata.states()));
    }

    fn set_window(&self, keep_ms: u64, evicts_when_full: bool) {
        self.metadata.set_window(self.id, keep_ms, evicts_when_full);
        self.deliver_metadata();
    }

    fn begin_snapshot(&self) -> SnapshotId {
        self.metadata.begin(self.id, self.engine.env().wall_ms()).expect("none is pending")
    }

    async fn snapshot(&self) -> Result<SnapshotId, EngineError> {
        let id = self.begin_snapshot();
        take_cuts(&self.gateway, self.id, &[PG], id).await?;
        assert!(self.metadata.finish(self.id, id));
        self.deliver_metadata();
        Ok(id)
    }

    fn delete_snapshot(&self, id: SnapshotId) {
        self.metadata.delete(self.id, id);
        self.deliver_metadata();
    }

    async fn put(&self, key: &str, number: u64, bytes: u64) -> Result<Written, EngineError> {
        SimObject::new(number, bytes).put(&self.gateway, self.locate(key), Versioning::Off).await
    }

    async fn delete(&self, key: &str) -> Result<(), EngineError> {
        delete(&self.gateway, self.locate(key), VersionSelector::Current, Versioning::Off).await.map(drop)
    }

    /// Returns the write that `key` had in the state `as_of`, after verifying its body.
    async fn get(&self, key: &str, as_of: AsOf) -> Result<Option<u64>, EngineError> {
        match read_object(&self.gateway, &self.locate(key), VersionSelector::Current, Some(as_of)).await {
            Ok((meta, _)) => Ok(Some(number_of(meta.etag.md5))),
            Err(EngineError::NoSuchKey | EngineError::IsDeleteMarker { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the writes that a listing of the state `as_of` shows, and 0 for each delete marker.
    async fn list(&self, kind: ListKind, as_of: AsOf) -> Result<Vec<u64>, EngineError> {
        let query = ListQuery { as_of: Some(as_of), ..ListQuery::new(kind, 2) };
        let pages = list_pages(&self.gateway, List { bucket: self.id, pgs: vec![PG], query }).await?;
        let heads = pages.iter().flat_map(|page| page.entries()).filter_map(|entry| entry.head());
        Ok(heads.map(|head| write_of(&head).unwrap_or(0)).collect())
    }

    /// Collects all history that the primary regards as unneeded, and returns its number of rows.
    async fn collect(&self) -> Result<u64, EngineError> {
        collect_pg(&self.gateway, PG, self.id, u64::MAX).await
    }

    fn rows(&self, kind: RowKind) -> u64 {
        self.engine.store().usage_of_prefix(self.id.0, kind).rows
    }

    /// Returns the body of the object row of `key`.
    fn body(&self, key: &str) -> BodyRef {
        let row_key = keys::object(self.id, key.as_bytes());
        self.engine.store().row(PG, &row_key, |row| row.expect("the object exists").body())
    }

    /// Returns the present time, and lets a millisecond pass before and after it.
    async fn instant(&self) -> AsOf {
        let env = self.engine.env();
        env.sleep(2_000_000).await;
        let now_ms = env.wall_ms();
        env.sleep(2_000_000).await;
        AsOf::Time(now_ms)
    }
}
