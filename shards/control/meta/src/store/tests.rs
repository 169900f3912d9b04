//! Tests of the metadata store: persistence, formats, and the detection of corruption.

#![expect(clippy::disallowed_methods, reason = "the tests corrupt files directly")]

use std::{any::Any, fs::File, ops::Bound, os::unix::fs::FileExt};

use stria_base::BucketId;
use stria_placement::{ClusterMap, Drive, DriveId, MapChange, PgMapping};
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::{
    database::{DATA_FILE, StateReader, TableRecord, TableScan},
    state::{BUCKET_FORMAT, BucketRecord},
};

pub(super) fn open(directory: &Path) -> Result<MetaStore, MetaStoreError> {
    MetaStore::open(directory, |_, _, _, _| {}, SecretDecryptor::default())
}

/// A directory in memory if there is one, because these tests sync thousands of times.
pub(super) fn scratch() -> TempDir {
    let is_large = |found: rustix::fs::StatVfs| found.f_bavail * found.f_frsize > 512 << 20;
    let in_memory = rustix::fs::statvfs("/dev/shm").is_ok_and(is_large);
    if in_memory { tempfile::tempdir_in("/dev/shm") } else { tempfile::tempdir() }.expect("a directory")
}

fn lmdb(database: &Arc<dyn Database>) -> &LmdbDatabase {
    (&**database as &dyn Any).downcast_ref().expect("the database is in this process")
}

fn run(store: &mut MetaStore, command: &Command) -> Arc<Snapshot> {
    store.apply(command).expect("durable").expect("accepted")
}

fn delete(store: &mut MetaStore, name: &str) {
    let (name, id) = (name.to_owned(), store.snapshot().buckets[name].bucket_id());
    run(store, &Command::BeginDeletion { name: name.clone(), id });
    run(store, &Command::EndDeletion { name, id, is_empty: true });
}

/// Changes the stored record of a bucket, and leaves its checksum as it was.
fn corrupt_bucket(store: &MetaStore, name: &str, change: impl FnOnce(&mut BucketRecord)) {
    let mut record = store.current.buckets[name].record().clone();
    change(&mut record);
    lmdb(&store.database).corrupt(Table::Buckets, name, Some(&serde_json::to_vec(&record).expect("encodes")));
}

fn with_buckets(directory: &TempDir, names: &[&str]) -> MetaStore {
    let mut store = open(directory.path()).expect("opens");
    names.iter().for_each(|name| drop(run(&mut store, &Command::create(name, "o"))));
    store
}

fn is_corrupt(directory: &TempDir) -> bool {
    open(directory.path()).is_err_and(|error| error.is_corruption())
}

#[test]
fn commands_survive_reopening() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let before = {
        let mut store = open(directory.path()).expect("opens");
        store.apply(&Command::create("a", "o")).expect("durable").expect("accepted");
        store.apply(&Command::create("b", "o")).expect("durable").expect("accepted");
        store.apply(&Command::create("c", "o")).expect("durable").expect("accepted");
        for (name, id) in [("a", 0), ("c", 2)] {
            let begin = Command::BeginDeletion { name: name.into(), id: BucketId(id) };
            store.apply(&begin).expect("durable").expect("accepted");
        }
        let end = Command::EndDeletion { name: "a".into(), id: BucketId(0), is_empty: true };
        store.apply(&end).expect("durable").expect("accepted");
        let set = Command::SetConfig {
            author: None,
            expected: None,
            bucket: "b".into(),
            id: BucketId(1),
            config: "cors".into(),
            value: Some("<CORSRule></CORSRule>".into()),
        };
        store.apply(&set).expect("durable").expect("accepted");
        let quota = Some(stria_accounts::Quota { bytes: Some(1), objects: None });
        let set = Command::SetQuota { bucket: "b".into(), id: BucketId(1), quota };
        store.apply(&set).expect("durable").expect("accepted")
    };
    let after = open(directory.path()).expect("opens again").snapshot();
    assert_eq!(before, after);
    assert_eq!(after.next_bucket_id, 3);
    let names = after.buckets.values().map(|bucket| (&*bucket.name, bucket.is_deleting));
    assert_eq!(names.collect::<Vec<_>>(), [("b", false), ("c", true)]);
}

#[test]
fn the_map_survives_reopening_and_stays_the_same_for_other_commands() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let open = || open(directory.path());
    let before = {
        let mut store = open().expect("opens");
        assert_eq!(*store.snapshot().cluster, ClusterMap::default());
        let mut apply = |command: Command| store.apply(&command).expect("durable").expect("accepted");
        for id in [1, 12] {
            let (address, store) = (format!("host-{id}:7000"), id.to_string());
            let drive = Drive { address, shards: 2, store, incarnation: 1, is_up: true, ..Drive::default() };
            apply(Command::Cluster(MapChange::RegisterDrive(DriveId(id), drive)));
        }
        let entry = |epoch| PgMapping { epoch, acting: vec![DriveId(1)], ..PgMapping::default() };
        let set = |entries| Command::Cluster(MapChange::SetMappings(entries));
        apply(set((0..12).map(|pg| (pg, entry(1))).collect()));
        let exception = stria_placement::PlacementException { from: DriveId(1), to: DriveId(12) };
        apply(Command::Cluster(MapChange::SetExceptions(vec![(3, vec![exception])])));
        let map = apply(set(vec![(10, entry(2))])).cluster.clone();
        assert!(Arc::ptr_eq(&map, &apply(set(vec![(10, entry(9))])).cluster), "nothing changed");
        assert!(Arc::ptr_eq(&map, &apply(Command::create("a", "o")).cluster));
        let claim = |owner: &str| Command::Lock {
            name: "1/a".into(),
            change: stria_locks::LockChange::Acquire {
                kind: stria_locks::LockKind::Semaphore(1),
                owner: owner.into(),
                lease_ms: 1_000,
            },
        };
        let first = apply(claim("x")).epoch;
        apply(claim("y"));
        apply(Command::Lock { name: "1/a".into(), change: stria_locks::LockChange::Release(first) });
        map
    };
    let again = open().expect("opens again");
    let lock = again.snapshot().locks.get("1/a").cloned().expect("it is claimed");
    assert_eq!(lock.holders().map(|claim| &*claim.owner).collect::<Vec<_>>(), ["y"]);
    drop(again);
    assert_eq!(open().expect("opens again").snapshot().cluster, before);
    let topology = stria_placement::Topology::of(&before);
    assert!(open().expect("opens again").snapshot().cluster.compiled.is(&topology));
    assert_eq!((before.drives.len(), before.pgs.len(), before.pgs[10].epoch), (2, 12, 2));
}

/// Opens a store with these formats. Checks that this fails and changes no record.
fn refusal(format: u16, bucket_format: u16) -> MetaStoreError {
    let directory = scratch();
    let store = with_buckets(&directory, &["a"]);
    let header = records::StoreHeader { format, epoch: 1, next_bucket_id: 1 };
    let bucket = BucketRecord { format: bucket_format, ..store.current.buckets["a"].record().clone() };
    let writes = [
        records::json(Table::Header, records::HEADER_KEY, Some(&header)),
        records::json(Table::Buckets, "a", Some(&bucket)),
    ];
    store.database.write(&writes).expect("written");
    let digest = store.database.digest().expect("readable");
    drop(store);
    let error = open(directory.path()).map(drop).expect_err("refused");
    let database = LmdbDatabase::open_unverified(directory.path()).expect("opens");
    assert_eq!(database.digest().expect("readable"), digest);
    assert!(!error.is_corruption(), "a drive would replace a corrupt store");
    error
}

#[test]
fn records_of_other_formats_are_refused_untouched() {
    let format = records::FORMAT;
    for older in [refusal(format - 1, BUCKET_FORMAT), refusal(format, BUCKET_FORMAT - 1)] {
        assert!(older.to_string().contains("stria migrate"), "{older}");
    }
    for newer in [refusal(records::NEWEST_FORMAT + 1, BUCKET_FORMAT), refusal(format, BUCKET_FORMAT + 1)] {
        assert!(newer.to_string().contains("use the newer release"), "{newer}");
    }
}

#[test]
fn changed_and_lost_records_are_detected() {
    let corruptions: [fn(&MetaStore); 4] = [
        |store| corrupt_bucket(store, "a", |record| record.pgs = 8),
        |store| lmdb(&store.database).corrupt(Table::Buckets, "a", None),
        |store| lmdb(&store.database).corrupt(Table::Header, records::HEADER_KEY, None),
        |store| lmdb(&store.database).remove_checksums(),
    ];
    for corrupt in corruptions {
        let directory = scratch();
        let store = with_buckets(&directory, &["a", "b"]);
        corrupt(&store);
        assert!(store.export().is_err_and(|error| error.is_corruption()), "corruption must not spread");
        drop(store);
        assert!(is_corrupt(&directory));
    }
}

#[test]
fn a_scrub_rewrites_corrupt_records_from_memory() {
    let directory = scratch();
    let mut store = with_buckets(&directory, &["a", "b", "c"]);
    delete(&mut store, "b");
    assert!(store.scrub().expect("readable").is_none());
    corrupt_bucket(&store, "a", |record| record.id = 2);
    assert!(store.scrub().expect("repaired").is_some());
    let before = store.snapshot();
    drop(store);
    assert_eq!(open(directory.path()).expect("opens").snapshot(), before);
}

#[test]
fn drives_with_the_same_state_have_the_same_digest() {
    let (one, other) = (scratch(), scratch());
    let (mut leader, mut follower) = (with_buckets(&one, &["a", "b"]), with_buckets(&other, &["x"]));
    let digest = |store: &MetaStore| store.database.digest().expect("readable");
    assert_ne!(digest(&leader), digest(&follower));
    let imported = follower.evaluator().import(&leader.export().expect("sound")).expect("decodes");
    follower.commit(&imported).expect("written");
    delete(&mut leader, "a");
    delete(&mut follower, "a");
    assert_eq!((digest(&leader), leader.snapshot()), (digest(&follower), follower.snapshot()));
}

#[test]
fn a_larger_state_is_read_in_more_calls_while_the_log_grows() {
    let [few, many] = [2, 50].map(|count| {
        let directory = scratch();
        let mut store = open(directory.path()).expect("opens");
        let commands = Vec::from_iter((0..count).map(|nth| Command::create(&format!("b{nth}"), "o")));
        let (transaction, _) = store.evaluator().evaluate(&commands);
        store.commit(&transaction).expect("written");
        let database = store.database.as_ref();
        let mut reader = StateReader::new(database).expect("readable");
        let mut calls = 0_u8;
        while reader.read_batch(database).expect("readable") {
            calls += 1;
            database.write(&[TableWrite::Record(Table::Log, vec![calls], Some(vec![7]))]).expect("written");
        }
        assert_eq!(reader.finish().expect("sound").tables, database.read_state().expect("sound").tables);
        calls
    });
    assert!(many >= few + 3, "{few} and {many} calls");
}

#[test]
fn a_truncated_snapshot_is_refused() {
    let directory = scratch();
    let store = with_buckets(&directory, &["a", "b", "c"]);
    let mut compressed = store.export().expect("sound");
    assert!(compressed.starts_with(&[0x1f, 0x8b]), "a snapshot is a gzip stream");
    assert!(store.evaluator().import(&compressed).is_ok());
    compressed.pop();
    assert!(store.evaluator().import(&compressed).is_err());
}

fn random(counter: u64, bound: u64) -> u64 {
    xxh3_64(&counter.to_le_bytes()) % bound
}

/// One step of a history with page splits, merges, overflow values and purges of the log.
fn churn(store: &mut MetaStore, step: u64) {
    let name = format!("bucket-{}", random(step, 100));
    match store.snapshot().buckets.get(&name).map(|bucket| bucket.bucket_id()) {
        None => drop(run(store, &Command::create(&name, "o"))),
        Some(_) if step.is_multiple_of(3) => delete(store, &name),
        Some(id) => {
            let bytes = random(!step, if step.is_multiple_of(7) { 9_000 } else { 300 });
            let value = Some("x".repeat(bytes as usize));
            run(
                store,
                &Command::SetConfig {
                    author: None,
                    expected: None,
                    bucket: name,
                    id,
                    config: "cors".into(),
                    value,
                },
            );
        }
    }
    let key = |index: u64| index.to_be_bytes().to_vec();
    let mut writes =
        vec![TableWrite::Record(Table::Log, key(step), Some(vec![7; random(step, 700) as usize]))];
    if step.is_multiple_of(100) {
        let kept = key(step.saturating_sub(20));
        writes.push(TableWrite::DeleteRange(Table::Log, Bound::Unbounded, Bound::Excluded(kept)));
    }
    store.database.write(&writes).expect("written");
}

#[test]
fn verification_accepts_a_sample_of_the_states_that_lmdb_writes() {
    verify_during_churn(13);
}

#[test]
#[ignore = "slow: many cases"]
fn verification_accepts_every_state_that_lmdb_writes() {
    verify_during_churn(1);
}

/// Changes a store in 700 steps, and verifies it once in `stride` steps.
fn verify_during_churn(stride: u64) {
    let (directory, copy) = (scratch(), scratch());
    let mut store = open(directory.path()).expect("opens");
    let mut churn_and_verify = |steps: std::ops::Range<u64>| {
        for step in steps {
            churn(&mut store, step);
            if step.is_multiple_of(stride) {
                store.database.verify().unwrap_or_else(|error| panic!("step {step}: {error}"));
            }
        }
        store.database.clone()
    };
    // While a reader such as a backup is open, the free list grows to several pages.
    let database = churn_and_verify(0..200);
    let reader = lmdb(&database).hold_reader();
    std::thread::scope(|scope| drop(scope.spawn(|| churn_and_verify(200..350))));
    drop(reader);
    churn_and_verify(350..700);
    store.copy_to(copy.path()).expect("copied");
    assert_eq!(open(copy.path()).expect("the compacted copy opens").snapshot(), store.snapshot());
}

fn log_of(store: &MetaStore) -> Vec<TableRecord> {
    store.database.scan(TableScan::all(Table::Log)).expect("readable")
}

#[test]
fn a_sample_of_flipped_bits_is_detected_or_harmless() {
    flip_bits(40, 31);
}

/// `STRIA_TEST_BIT_FLIPS` sets the number of random positions.
#[test]
#[ignore = "slow: many cases"]
fn every_flipped_bit_is_detected_or_harmless() {
    let flips = std::env::var("STRIA_TEST_BIT_FLIPS").map_or(1_000, |count| count.parse().expect("a number"));
    flip_bits(flips, 1);
}

/// Flips single bits of a store. Each flip must be detected when the store is opened, or else leave
/// the state as it was and let later writes succeed. `flips` is the number of random positions in
/// the whole file, and in page headers. In the meta pages, they are `meta_stride` bits apart.
fn flip_bits(flips: u64, meta_stride: usize) {
    let (original, damaged) = (scratch(), scratch());
    let mut store = open(original.path()).expect("opens");
    (0..250).for_each(|step| churn(&mut store, step));
    let (state, log) = (store.snapshot(), log_of(&store));
    drop(store);
    let bytes = std::fs::read(original.path().join(DATA_FILE)).expect("readable");
    let page_bits = 8 * u64::from(u16::from_le_bytes([bytes[40], bytes[41]]));
    let file_bits = 8 * bytes.len() as u64;
    let anywhere = (0..flips).map(|nth| random(nth, file_bits));
    let in_page_headers =
        (0..flips).map(|nth| random(nth, file_bits / page_bits) * page_bits + random(!nth, 256));
    let in_meta_pages = (0..152 * 8).step_by(meta_stride).flat_map(|bit| [bit, page_bits + bit]);
    let (mut detected, mut harmless) = (0, 0);
    let file = File::create(damaged.path().join(DATA_FILE)).expect("created");
    for bit in anywhere.chain(in_page_headers).chain(in_meta_pages) {
        // Truncation frees the reserved space, which is slow to allocate again.
        if file.metadata().expect("it exists").len() > bytes.len() as u64 {
            file.set_len(0).expect("truncated");
        }
        file.write_all_at(&bytes, 0).expect("written");
        file.write_all_at(&[bytes[bit as usize / 8] ^ 1 << (bit % 8)], bit / 8).expect("written");
        match open(damaged.path()) {
            Err(error) => {
                assert!(error.is_corruption(), "bit {bit}: {error}");
                detected += 1;
            }
            Ok(mut store) => {
                assert!(store.snapshot() == state && log_of(&store) == log, "bit {bit} changed the state");
                (299..301).for_each(|step| churn(&mut store, step));
                store.database.verify().unwrap_or_else(|error| panic!("bit {bit}: {error}"));
                harmless += 1;
            }
        }
    }
    println!("{detected} flips detected, {harmless} harmless, in a file of {} bytes", bytes.len());
    assert!(detected > flips / 2 && harmless > 0);
}
