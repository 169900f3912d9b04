//! Measures one shard's storage engine: WAL appends, index lookups and listings. Run it with `cargo
//! bench --workspace --bench storage`.
//!
//! Each case gets a new store on a volume file in Cargo's target directory. The log is written but
//! not flushed, so that the results depend more on the code than on the drive.

#![expect(clippy::disallowed_methods, reason = "the benchmark reads the clock outside of `Env`")]

use std::{
    hint::black_box,
    sync::mpsc::{Receiver, Sender, channel},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use criterion::{Criterion, Throughput};
use stria_base::{BucketId, CoreId, PgId, VolumeId, ids::pg_of, random::Random};
use stria_datadir::volumes::{StoreFiles, StoreOptions, VolumePath};
use stria_drive::FlushChoice;
use stria_engine::{
    Engine, EngineConfig, ObjectMeta,
    calls::{List, Lookup, ObjectLocator, Operation, PutObject, ReadRange},
    events::CountingSink,
    list::{ListKind, ListMarker, ListQuery},
    object::VersionSelector,
    precondition::WriteCondition,
};
use stria_env::Env;
use stria_linux::env::{LinuxEnv, Router};
use stria_pg::new_data_id;
use stria_runtime::{CoreConfig, mesh, run};
use stria_store::{Change, FlushMethod, Geometry, NewBody, SyncPolicy};

/// The same allocator as in the server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const BUCKET: BucketId = BucketId(1);
const PGS: u16 = 16;
/// The number of objects in the store for lookups and listings.
const OBJECTS: usize = 100_000;
const PAGE_KEYS: usize = 1000;

#[derive(Clone, Copy)]
enum Case {
    /// Commits this many records with a body of 1 KiB, which share a frame.
    Append(usize),
    Lookup,
    LookupMissing,
    List,
}

struct Fixture {
    env: LinuxEnv,
    engine: Engine<LinuxEnv>,
    locators: Vec<ObjectLocator>,
    random: Random,
}

fn locator(key: String) -> ObjectLocator {
    ObjectLocator { pg: pg_of(BUCKET, key.as_bytes(), PGS, PGS), bucket: BUCKET, key: key.into() }
}

impl Fixture {
    async fn open(env: LinuxEnv, directory: &std::path::Path) -> Self {
        let router = Router::start(env.clone(), mesh(1, 1024).remove(0));
        let (path, new) = (directory.join("volume"), Some(Geometry::default()));
        let volumes = vec![VolumePath { id: VolumeId(0), path, base_bytes: 0, bytes: None, new }];
        let options = StoreOptions {
            shards: 1,
            flush: FlushChoice::Fixed(FlushMethod::Flush),
            sync: SyncPolicy::None,
            maintenance_share_percent: 100,
            index_bytes_max: 1 << 30,
            allow_early_reads: false,
        };
        let files = StoreFiles { identity: (1, PGS), volumes, allow_missing_volumes: false };
        let opened = files.open(&router, options).await.expect("the store opens");
        stria_drive::begin(&router, &opened.store, None).await.expect("the store starts");
        let config = EngineConfig::new(0, usize::MAX);
        let engine = Engine::new(opened.store, opened.volumes, config, Box::new(CountingSink::default()));
        Self { env, engine, locators: Vec::new(), random: Random::new(1) }
    }

    /// Writes the objects, and keeps the locators of keys that end in `suffix` instead.
    async fn fill(&mut self, suffix: &str) {
        let key = |nth: usize| format!("folder-{:02}/{:09}", nth / 10_000, nth);
        let (done, finished) = channel();
        for first in 0..256 {
            let (engine, done) = (self.engine.clone(), done.clone());
            self.env.spawn(async move {
                for nth in (first..OBJECTS).step_by(256) {
                    let put = PutObject {
                        locator: locator(key(nth)),
                        meta: ObjectMeta::new(0, [7; 16]),
                        body: NewBody::None,
                        condition: WriteCondition::Always,
                        reservation: None,
                    };
                    put.run(&engine).await.expect("the write succeeds");
                }
                done.send(()).expect("`fill` waits");
            });
        }
        for _ in 0..256 {
            while finished.try_recv().is_err() {
                self.env.sleep(1_000_000).await;
            }
        }
        self.locators = (0..OBJECTS).map(|nth| locator(key(nth) + suffix)).collect();
    }

    async fn append(&self, records: usize) {
        static BODY: [u8; 1024] = [7; 1024];
        let commit = |nth: usize| {
            let body = NewBody::Inline { id: new_data_id(&self.env), bytes: Bytes::from_static(&BODY) };
            let change = Change::Put { key: [nth as u8; 32].into(), meta: [0; 48].into(), body };
            self.engine.store().commit(PgId(0), vec![change]).expect("the store has space")
        };
        for commit in (0..records).map(commit).collect::<Vec<_>>() {
            commit.wait().await.expect("the log is written");
        }
    }

    async fn iterate(&mut self, case: Case) {
        match case {
            Case::Append(records) => self.append(records).await,
            Case::Lookup | Case::LookupMissing => {
                let locator = self.random.one_of(&self.locators);
                let lookup =
                    Lookup { locator, version: VersionSelector::Current, body: false, range: ReadRange::All };
                assert_eq!(black_box(lookup.run(&self.engine).await).is_ok(), matches!(case, Case::Lookup));
            }
            Case::List => {
                let after = Some(ListMarker::key(&self.locators[self.random.below(OBJECTS - PAGE_KEYS)].key));
                let query = ListQuery { after, ..ListQuery::new(ListKind::Objects, PAGE_KEYS) };
                let list = List { bucket: BUCKET, pgs: (0..PGS).map(PgId).collect(), query };
                let page = list.run(&self.engine).await.expect("the listing succeeds");
                assert_eq!(black_box(page).len(), PAGE_KEYS);
            }
        }
    }
}

/// Runs a core that responds to each count of iterations with the time that they took. Criterion
/// cannot run on the core itself, because it would block the reactor.
fn serve(case: Case, iterations: Receiver<u64>, times: Sender<Duration>) {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let path = directory.path().to_owned();
    let work = async move |core| {
        let mut fixture = Fixture::open(LinuxEnv::new(core), &path).await;
        match case {
            Case::Append(_) => {}
            Case::Lookup | Case::List => fixture.fill("").await,
            Case::LookupMissing => fixture.fill("-missing").await,
        }
        for count in iterations {
            let started = Instant::now();
            for _ in 0..count {
                fixture.iterate(case).await;
            }
            times.send(started.elapsed()).expect("criterion waits");
        }
    };
    run(CoreConfig::new(CoreId(0)), work).expect("a core runs");
}

fn main() {
    // The log is never compacted here, so the times are short enough to limit it to a few GiB.
    let criterion = Criterion::default().warm_up_time(Duration::from_millis(500));
    let mut criterion = criterion.measurement_time(Duration::from_secs(2)).configure_from_args();
    let mut group = criterion.benchmark_group("storage");
    for (name, case, elements) in [
        ("WAL append of 1 KiB", Case::Append(1), 1),
        ("WAL append of 64 x 1 KiB", Case::Append(64), 64),
        ("index lookup", Case::Lookup, 1),
        ("index lookup of a missing key", Case::LookupMissing, 1),
        ("listing of 1,000 keys", Case::List, PAGE_KEYS as u64),
    ] {
        // The core starts on first use, so that a case which is filtered out costs nothing.
        thread::scope(|scope| {
            let mut core = None;
            group.throughput(Throughput::Elements(elements)).bench_function(name, |bench| {
                let (iterations, times) = core.get_or_insert_with(|| {
                    let (iterations, times) = (channel(), channel());
                    scope.spawn(move || serve(case, iterations.1, times.0));
                    (iterations.0, times.1)
                });
                bench.iter_custom(|count| {
                    iterations.send(count).expect("the core runs");
                    times.recv().expect("the core runs")
                });
            });
        });
    }
    group.finish();
    criterion.final_summary();
}
