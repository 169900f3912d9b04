//! Fills a stopped store with small objects, many times as fast as clients could, to measure a
//! store of a given size. Keys and bodies are those that `stria bench --reuse --prefix ""` expects.
//!
//! `cargo run --release -p stria-faults --example fill -- BUCKET OBJECTS BYTES --data DIR --cores N
//! [other options of serve]` OBJECTS is the number of objects, or `FROM..TO` to add only those from
//! number FROM up to TO to a store that has the earlier ones.
//!
//! Invariant: objects are written through the engine, as requests write them; the store is shut
//! down cleanly. Runs on all data cores, each writing the objects of the PGs it owns.

use std::{cell::Cell, ops::Range, rc::Rc, thread};

use bytes::Bytes;
use stria_base::{BucketId, ids::pg_of};
use stria_bench::{Content, s3::object_key};
use stria_config::Config;
use stria_datadir::{
    DataDir,
    layout::load_store,
    volumes::{StoreFiles, VolumePath},
};
use stria_engine::{
    Engine, EngineConfig, ObjectMeta,
    calls::{ObjectLocator, Operation, PutObject},
    events::CountingSink,
    precondition::WriteCondition,
};
use stria_env::Env;
use stria_linux::env::{LinuxEnv, Router};
use stria_pg::{RouterMessage, new_data_id};
use stria_runtime::{CoreConfig, MeshPort, mesh, run};
use stria_store::NewBody;

/// The allocator that the server uses, too.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of writes in flight on each core.
const WRITERS: u64 = 256;

/// The objects to write and their destination; every core gets a copy.
#[derive(Clone)]
struct Job {
    config: Config,
    identity: (u128, u16),
    volumes: Vec<VolumePath>,
    bucket: (BucketId, u16),
    objects: Range<u64>,
    object_bytes: u64,
}

fn main() {
    let words: Vec<String> = std::env::args().collect();
    let [_, bucket, objects, bytes, flags @ ..] = &words[..] else {
        panic!("BUCKET OBJECTS BYTES [options]")
    };
    let number = |text: &str| text.parse::<u64>().unwrap_or_else(|_| panic!("{text} is no number"));
    let command = stria_config::flags_command(clap::Command::new("fill"), None);
    let flags = command.get_matches_from(std::iter::once("fill".to_owned()).chain(flags.iter().cloned()));
    let config = stria_config::resolve(&flags, &Default::default()).unwrap_or_else(|error| panic!("{error}"));
    let directory = DataDir::hold(&config.data).unwrap_or_else(|error| panic!("{error}"));
    let (record, volumes) = load_store(directory.path()).unwrap_or_else(|error| panic!("{error}"));
    let meta = stria_datadir::open_meta(&directory.meta_path().expect("a new store"))
        .unwrap_or_else(|error| panic!("{error}"));
    let found = meta.snapshot().buckets.get(bucket.as_str()).cloned().expect("the bucket exists");
    let job = Job {
        identity: (u128::from_str_radix(&record.uuid, 16).expect("a hexadecimal number"), record.pg_count),
        volumes,
        bucket: (found.bucket_id(), found.pgs),
        objects: match objects.split_once("..") {
            Some((from, to)) => number(from)..number(to),
            None => 0..number(objects),
        },
        object_bytes: number(bytes),
        config,
    };
    let fill = |port: MeshPort<RouterMessage>| {
        let job = job.clone();
        thread::Builder::new().spawn(move || {
            run(CoreConfig::new(port.core()), move |core| fill(LinuxEnv::new(core), job, port))
        })
    };
    let running: Vec<_> = mesh(job.config.cores, 1024).into_iter().map(fill).collect();
    for core in running {
        core.expect("a thread").join().expect("no panic").expect("a core runs");
    }
}

async fn fill(env: LinuxEnv, job: Job, port: MeshPort<RouterMessage>) {
    let router = Router::start(env.clone(), port);
    let store =
        StoreFiles { identity: job.identity, volumes: job.volumes.clone(), allow_missing_volumes: false };
    let index = job.config.index_bytes / u64::from(job.config.cores);
    let opened = store.open(&router, job.config.store_options(job.config.cores, index)).await;
    let opened = opened.unwrap_or_else(|error| panic!("{error}"));
    stria_drive::begin(&router, &opened.store, None).await.unwrap_or_else(|error| panic!("{error}"));
    let config = EngineConfig::new(0, usize::MAX);
    let engine = Engine::new(opened.store, opened.volumes, config, Box::new(CountingSink::default()));
    let (next, left) = (Rc::new(Cell::new(job.objects.start)), Rc::new(Cell::new(WRITERS)));
    for _ in 0..WRITERS {
        let (env, job, engine, next, left) =
            (env.clone(), job.clone(), engine.clone(), next.clone(), left.clone());
        env.clone().spawn(async move {
            while let Some(put) = next_of(&env, &job, &next) {
                put.run(&engine).await.unwrap_or_else(|error| panic!("{error}"));
            }
            left.set(left.get() - 1);
        });
    }
    let store = engine.store().clone();
    while left.get() > 0 {
        env.sleep(250_000_000).await;
        store.set_drive_migration_phase(store.migration_phase());
        if store.checkpoint_due() {
            store.checkpoint().await.unwrap_or_else(|error| panic!("{error}"));
        }
    }
    store.shutdown().await.unwrap_or_else(|error| panic!("{error}"));
}

/// The write of the next object whose PG this shard owns, or `None` when no object is left.
fn next_of(env: &LinuxEnv, job: &Job, next: &Cell<u64>) -> Option<PutObject> {
    loop {
        let nth = next.replace(next.get() + 1);
        if nth >= job.objects.end {
            return None;
        }
        let key = object_key("", nth);
        let pg = pg_of(job.bucket.0, key.as_bytes(), job.bucket.1, job.identity.1);
        if pg.owner(job.config.cores) != env.shard() {
            continue;
        }
        let body = Content::of(&key, job.object_bytes).collect::<Vec<_>>().concat();
        return Some(PutObject {
            locator: ObjectLocator { pg, bucket: job.bucket.0, key: Bytes::from(key) },
            meta: ObjectMeta::new(job.object_bytes, [7; 16]),
            body: NewBody::Inline { id: new_data_id(env), bytes: body.into() },
            condition: WriteCondition::Always,
            reservation: None,
        });
    }
}
