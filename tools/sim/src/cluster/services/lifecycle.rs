//! A rule expires noncurrent versions after a day, except for the newest of them.
//!
//! No version may go early, the two newest of each key must stay, and all others must go in the
//! end.

use stria_bucket::{
    TagSet,
    lifecycle::{Lifecycle, Rule, Superseded},
};
use stria_engine::{
    calls::{List, PutVersion},
    list::{ListKind, ListQuery},
    object::{VersionId, Versioning},
    precondition::WriteCondition,
};
use stria_services::lifecycle::{LifecycleAction, LifecycleBucket, LifecycleChange, LifecyclePass};
use stria_store::NewBody;

use super::*;

const DAY_MS: u64 = 2_000;

/// A write that may have taken effect.
struct Write {
    key: u8,
    begun_ms: u64,
    /// `None` unless the write was acknowledged.
    version: Option<VersionId>,
}

#[derive(Default)]
pub(super) struct Expiry {
    writes: RefCell<Vec<Write>>,
    /// The time as of which the running pass evaluates the rule.
    pass_ms: Cell<u64>,
}

pub(super) fn rules() -> Lifecycle {
    Lifecycle(vec![Rule {
        id: String::new(),
        prefix: String::new(),
        tags: TagSet::default(),
        larger_than: None,
        smaller_than: None,
        expiration: None,
        removes_markers: false,
        noncurrent: Some(Superseded { days: 1, kept: 1 }),
        abort_days: None,
        transitions: Vec::new(),
        noncurrent_transitions: Vec::new(),
    }])
}

impl LifecycleBucket for Expiry {
    fn versioning(&self) -> Option<Versioning> {
        Some(Versioning::Enabled)
    }

    fn record(&self, change: &LifecycleChange<'_>) {
        assert_eq!(change.action, LifecycleAction::Noncurrent);
        let (writes, (id, _)) = (self.writes.borrow(), change.version.expect("a version"));
        let may_be_newer =
            |write: &&Write| [write.key] == change.key && write.version.is_none_or(|it| it > *id);
        let newer = Vec::from_iter(writes.iter().filter(may_be_newer));
        assert!(newer.len() >= 2, "one of the two newest versions of key {:?} has expired", change.key);
        assert!(newer[0].begun_ms + DAY_MS <= self.pass_ms.get(), "{id:?} has expired early");
    }
}

impl Scenario for Expiry {
    async fn write(self: &Rc<Self>, run: &Run, key: u8) {
        let index = self.writes.borrow().len();
        self.writes.borrow_mut().push(Write { key, begun_ms: run.cluster.world.wall_ms(), version: None });
        let put = PutVersion {
            locator: locator(key),
            meta: ObjectMeta::new(0, [0; 16]),
            body: NewBody::None,
            condition: WriteCondition::Always,
            mode: Versioning::Enabled,
            reservation: None,
        };
        if let Some(written) = run.call(put).await {
            self.writes.borrow_mut()[index].version = written.version.map(|version| version.id);
            run.acked.update(|count| count + 1);
        }
        run.pause(3 * SECOND_NS).await;
    }

    async fn serve(self: &Rc<Self>, run: &Run) -> bool {
        let (this, now_ms) = (self.clone(), run.cluster.world.wall_ms());
        self.pass_ms.set(now_ms);
        let pass = async move |gateway| {
            LifecyclePass { scan: scan(&gateway), bucket: &*this, rules: &rules(), now_ms, day_ms: DAY_MS }
                .run()
                .await
        };
        run.on_any_drive(pass).await.is_some()
    }

    async fn check(self: &Rc<Self>, run: &Run) {
        sleep(&run.cluster, 3 * DAY_MS * 1_000_000).await;
        run.serve_to_the_end(self).await;
        let query = ListQuery::new(ListKind::Versions, 1000);
        let list = List { bucket: BUCKET, pgs: vec![PG], query };
        let page = run.call(list).await.expect("the cluster is clean");
        for key in 0..KEYS {
            let of_key = page.entries().filter(|entry| *entry.key == [key]);
            let stored = Vec::from_iter(of_key.filter_map(|entry| Some(entry.version()?.0)));
            assert!(stored.len() <= 2, "key {key} keeps {} versions", stored.len());
            for id in self.writes.borrow().iter().filter(|it| it.key == key).filter_map(|it| it.version) {
                let is_superseded = stored.len() == 2 && stored[1] > id;
                assert!(stored.contains(&id) || is_superseded, "{id:?} of key {key} is lost");
            }
        }
    }
}
