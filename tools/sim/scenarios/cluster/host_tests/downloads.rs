//! Downloads that outlive both their object and the primary that has pinned it.

use std::cell::Cell;

use stria_engine::{
    EngineError, ObjectMeta,
    calls::{
        CompleteUpload, CreateUpload, FindPart, Found, FoundBody, ListParts, Lookup, PickedPart, PutPart,
        ReadRange, UploadLocator,
    },
    keys,
    object::{VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_pg::{BodySource, PinGuard};
use stria_sim::{
    cluster::clients::{content, locator, put, write_body},
    history::SimObject,
};

use super::*;

/// Writes [`KEY`] as an object of one part, with the content of write 1.
async fn put_multipart(gateway: &PgClient<SimEnv>) -> Result<(), EngineError> {
    let created = CreateUpload { locator: locator(KEY), random: 1, meta: ObjectMeta::new(0, [0; 16]) };
    let upload = UploadLocator { id: gateway.call(PG, created).await?, locator: locator(KEY) };
    let body = write_body(gateway, &locator(KEY), 1, LARGE_BYTES).await?;
    let meta = ObjectMeta::new(LARGE_BYTES, [0; 16]);
    let part = PutPart { upload: upload.clone(), number: 1, meta: meta.clone(), body, reservation: None };
    gateway.call(PG, part).await?;
    let listed = gateway.call(PG, ListParts { upload: upload.clone(), after: 0, parts_max: 1 }).await?;
    let parts = vec![PickedPart { number: 1, meta_hash: listed.parts[0].meta_hash, bytes: LARGE_BYTES }];
    let (condition, mode) = (WriteCondition::Always, Versioning::Off);
    let complete = CompleteUpload { upload, parts, meta, condition, mode };
    gateway.call(PG, complete).await.map(drop)
}

/// Returns a reader of the object that an earlier lookup has found, or of its only part.
async fn source_of(gateway: &PgClient<SimEnv>, found: &Found) -> Result<BodySource<SimEnv>, EngineError> {
    let (body, rows) = match &found.meta.parts {
        Some(parts) => {
            let part = gateway
                .call(PG, FindPart { locator: locator(KEY), id: parts.id, number: 1, range: ReadRange::All })
                .await?;
            (part.body, vec![keys::part(locator(KEY).bucket, parts.id, 1)])
        }
        None => (found.body.clone(), locator(KEY).rows(&found.meta)),
    };
    Ok(match body {
        FoundBody::Extents(body) => BodySource::new(gateway, body, PG, || rows),
        FoundBody::Coded(body, set) => BodySource::coded(gateway, body, PG, *set),
        other => panic!("{other:?} is not a large body"),
    })
}

async fn look_up(gateway: &PgClient<SimEnv>) -> (Found, PinGuard<SimEnv>) {
    let lookup = Lookup {
        locator: locator(KEY),
        version: VersionSelector::Current,
        body: true,
        range: ReadRange::All,
    };
    let found = gateway.call(PG, lookup).await.expect("the object exists");
    let pin = PinGuard::for_lookup(gateway, PG, &found).expect("the object is large");
    (found, pin)
}

fn is_pinned_anywhere(cluster: &SimCluster, source: &BodySource<SimEnv>) -> bool {
    (1..=cluster.count())
        .any(|drive| cluster.serves(drive) && cluster.drive(drive).store_of(PG).is_pinned(source.id()))
}

fn download_across_failover(is_overwritten_first: bool) {
    for (layout, is_multipart) in all_layouts().into_iter().flat_map(|it| [(it, false), (it, true)]) {
        on_hosts(1, layout, async move |cluster| {
            let primary = cluster.primary(PG);
            let gateway = gateway(&cluster, primary);
            let written = match is_multipart {
                true => put_multipart(&gateway).await,
                false => put(&gateway, KEY, 1, LARGE_BYTES).await,
            };
            written.expect("all drives are up");
            let (found, pin) = look_up(&gateway).await;
            for is_first_step in [true, false] {
                match is_first_step == is_overwritten_first {
                    true => put(&gateway, KEY, 2, 100).await.expect("the PG has a quorum"),
                    false => assert!(cluster.stop(primary).await),
                }
                // Longer than any pin lasts without a renewal.
                sleep(&cluster, 400 * SECOND_NS).await;
            }
            let case = format!("{layout:?}, multipart: {is_multipart}");
            let source = source_of(&gateway, &found).await.expect(&case);
            assert!(source.read_range(0, LARGE_BYTES).await.expect(&case) == content(1, LARGE_BYTES));
            drop(pin);
            cluster.start(primary).await;
            sleep(&cluster, 400 * SECOND_NS).await;
            assert!(!is_pinned_anywhere(&cluster, &source), "{case}");
            assert!(!is_multipart || source_of(&gateway, &found).await.is_err(), "the part stays: {case}");
        });
    }
}

#[test]
fn a_download_of_an_overwritten_object_survives_a_failover() {
    download_across_failover(true);
}

#[test]
fn a_download_survives_an_overwrite_after_a_failover() {
    download_across_failover(false);
}

/// The reader knows only the row in which it has found the body.
#[test]
fn a_download_survives_the_move_of_its_body_to_history_and_a_failover() {
    for layout in all_layouts() {
        on_hosts(1, layout, async move |cluster| {
            let primary = cluster.primary(PG);
            let gateway = gateway(&cluster, primary);
            history::put_and_cut(&gateway, SimObject::new(1, LARGE_BYTES)).await;
            let (found, _pin) = look_up(&gateway).await;
            put(&gateway, KEY, 2, 100).await.expect("all drives are up");
            sleep(&cluster, SECOND_NS).await;
            assert!(cluster.stop(primary).await);
            sleep(&cluster, 10 * SECOND_NS).await;
            let source = source_of(&gateway, &found).await.expect("the body is large");
            let read = source.read_range(0, LARGE_BYTES).await;
            assert!(read.is_ok_and(|it| it == content(1, LARGE_BYTES)), "{layout:?}");
            history::verify_snapshot(&gateway).await;
        });
    }
}

/// The replicas have the record of the write, but have not been told that it is committed.
#[test]
fn a_download_survives_a_crash_of_the_primary_right_after_the_write() {
    for is_multipart in [false, true] {
        let was_uncommitted = Rc::new(Cell::new(false));
        for seed in 1..=3 {
            let was_uncommitted = was_uncommitted.clone();
            on_hosts(seed, replicated(3, 2), async move |cluster| {
                let primary = cluster.primary(PG);
                let replicas =
                    Vec::from_iter(cluster.acting(PG).into_iter().filter(|drive| *drive != primary));
                let gateway = gateway(&cluster, replicas[0]);
                let written = match is_multipart {
                    true => put_multipart(&gateway).await,
                    false => put(&gateway, KEY, 1, LARGE_BYTES).await,
                };
                written.expect("all drives are up");
                let (found, _pin) = look_up(&gateway).await;
                let source = source_of(&gateway, &found).await.expect("all drives are up");
                cluster.kill(primary, true);
                let read = source.read_range(0, LARGE_BYTES).await.expect("the replicas have the body");
                assert!(read == content(1, LARGE_BYTES));
                let store = cluster.drive(replicas[0]).store_of(PG).clone();
                was_uncommitted.update(|was| was || store.published_seq(PG) < store.last_record(PG));
            });
        }
        assert!(was_uncommitted.get(), "multipart: {is_multipart}");
    }
}

#[test]
fn standby_pins_end_with_the_download() {
    on_hosts(1, replicated(1, 4), async |cluster| {
        let gateway = gateway(&cluster, 1);
        put(&gateway, KEY, 1, LARGE_BYTES).await.expect("all drives are up");
        let (found, pin) = look_up(&gateway).await;
        let source = source_of(&gateway, &found).await.expect("the body is large");
        put(&gateway, KEY, 2, 100).await.expect("all drives are up");
        sleep(&cluster, SECOND_NS).await;
        let holders = (1..=4).filter(|drive| cluster.drive(*drive).store_of(PG).is_pinned(source.id()));
        assert_eq!(holders.count(), 3);
        drop(pin);
        sleep(&cluster, SECOND_NS).await;
        assert!(!is_pinned_anywhere(&cluster, &source));
    });
}
