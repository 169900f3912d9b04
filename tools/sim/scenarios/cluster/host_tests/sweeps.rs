//! The sweep of orphaned parts after a failover.

use stria_base::BucketId;
use stria_engine::{
    ObjectMeta,
    backup::{RestoreRows, RestoredRow},
    codec,
    keys::{self, RowKind, UploadId},
};
use stria_store::NewBody;

use super::*;

#[test]
fn a_new_primary_serves_before_it_has_swept() {
    on_hosts(1, replicated(1, 4), async move |cluster| {
        // The sweep commits one record for each bucket.
        let buckets = 1_000..1_100_u64;
        let orphan = |bucket| RestoredRow {
            key: keys::part(BucketId(bucket), UploadId(1), 1),
            meta: codec::encode(&ObjectMeta::new(0, [0; 16])),
            body: NewBody::None,
        };
        let old_primary = cluster.primary(PG);
        let restore = RestoreRows { pg: PG, rows: buckets.clone().map(orphan).collect() };
        gateway(&cluster, old_primary).call(PG, restore).await.expect("all drives are up");
        assert!(cluster.stop(old_primary).await);
        while !cluster.is_serving(cluster.primary(PG), PG) {
            sleep(&cluster, SECOND_NS / 1_000).await;
        }
        let store = cluster.drive(cluster.primary(PG)).store_of(PG).clone();
        let has_orphans =
            || buckets.clone().any(|bucket| store.usage_of_prefix(bucket, RowKind::Part).rows > 0);
        assert!(has_orphans());
        sleep(&cluster, 20 * SECOND_NS).await;
        assert!(!has_orphans());
    });
}
