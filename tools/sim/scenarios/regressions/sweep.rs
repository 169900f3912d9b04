//! An interrupted deletion may leave rows of parts that belong to nothing. The next startup removes
//! them, but must not remove others.

use std::ops::{Bound, ControlFlow};

use stria_base::{BucketId, PgId};
use stria_engine::{
    Engine, EngineConfig, ObjectMeta, codec,
    events::CollectingSink,
    keys::{self, UploadId},
};
use stria_store::{Change, NewBody, StoreError};

use crate::regressions::{machine, run, up};

/// Puts a row with the metadata `object`, and one of a part that belongs to nothing. Returns
/// whether the part is still there after the sweep that removes such parts.
fn outlives(object: Box<[u8]>) -> bool {
    let machine = machine(100);
    let drive = up(&machine, 1);
    let (store, pg, bucket) = (drive.stores[0].clone(), PgId(0), BucketId(7));
    let part = keys::part(bucket, UploadId(1), 1);
    let orphan = codec::encode(&ObjectMeta::new(0, [0; 16]));
    let rows = [(keys::object(bucket, b"key"), object), (part.clone(), orphan)];
    let swept = async move {
        for (key, meta) in rows {
            let _held = store.resolve(pg, std::slice::from_ref(&key)).await?;
            store.commit(pg, vec![Change::Put { key, meta, body: NewBody::None }])?.wait().await?;
        }
        let config = EngineConfig::new(0, 1 << 30);
        let sink = Box::new(CollectingSink::default());
        let engine = Engine::new(store.clone(), drive.volumes[0].clone(), config, sink);
        engine.sweep().await?;
        let mut is_there = false;
        let looked = store.scan_rows(pg, Bound::Included(&part), |key, _| {
            is_there = *key == *part;
            ControlFlow::Break(())
        });
        looked.await?;
        Ok::<_, StoreError>(is_there)
    };
    run(&machine, swept).expect("no faults")
}

/// If there is an object that this release cannot decode, because a newer one has written it, any
/// part may belong to it, and all parts must stay.
#[test]
fn parts_without_an_owner_go_unless_an_unreadable_row_may_own_them() {
    let whole = codec::encode(&ObjectMeta::new(0, [0; 16]));
    let mut unreadable = whole.clone();
    unreadable[0] += 1;
    assert!(!outlives(whole));
    assert!(outlives(unreadable));
}
