//! The root key is rotated and rewrapped again and again, while slow clients write under whichever
//! version they saw.
//!
//! No row may have a version whose rewrap has finished, and each keeps the data key of its write.

use stria_engine::{
    calls::PutObject,
    precondition::WriteCondition,
    rewrap::{KeyFence, KeyVersion},
};
use stria_services::rewrap::{KeyService, rewrap_pg};
use stria_sse::{KeyEnvelope, KeyId, Method, WRAPPED_BYTES};
use stria_store::NewBody;

use super::*;

#[derive(Default)]
pub(super) struct Rotation {
    /// The active version of the key.
    active: Cell<u32>,
    /// All versions below this one are retired.
    retired_below: Cell<u32>,
    last_write: Cell<u8>,
}

/// Returns an envelope whose "wrapped key" is the number of its write.
fn envelope(version: u32, wrapped: [u8; WRAPPED_BYTES]) -> Box<[u8]> {
    KeyEnvelope { method: Method::Bucket { root: KeyId(version.to_be_bytes()) }, wrapped }.encode()
}

struct SlowKeys(Rc<Rotation>, SimEnv);

impl KeyService for SlowKeys {
    async fn rewrap(&self, _: BucketId, _: KeyVersion, old: KeyEnvelope) -> Option<Box<[u8]>> {
        self.1.sleep(self.1.random() % SECOND_NS).await;
        Some(envelope(self.0.active.get(), old.wrapped))
    }

    fn has_failed(&self, _: KeyVersion) -> bool {
        false
    }
}

/// Asserts that a row has the data key of its write, under a version from `retired_below` on.
pub(super) fn check_seal(meta: &ObjectMeta, retired_below: u32) {
    let version = u32::from_be_bytes(KeyEnvelope::key_id(&meta.seal).expect("it is encrypted").0);
    assert!(version >= retired_below, "a row has the retired version {version}: {meta:?}");
    let wrapped = KeyEnvelope::decode(&meta.seal).expect("it is valid").wrapped;
    assert_eq!(wrapped[0], meta.etag.md5[0], "a row has the data key of another write: {meta:?}");
}

impl Rotation {
    /// Returns the envelope of the write `number` under the active version.
    pub(super) fn seal(&self, number: u8) -> Box<[u8]> {
        envelope(self.active.get(), [number; WRAPPED_BYTES])
    }

    pub(super) fn retired_below(&self) -> u32 {
        self.retired_below.get()
    }

    /// Rotates the key, and rewraps the rows in `places`. Returns whether the old versions are
    /// retired.
    pub(super) async fn rotate(self: &Rc<Self>, run: &Run, places: Vec<(PgId, BucketId)>) -> bool {
        self.active.update(|version| version + 1);
        let active = self.active.get();
        let fence = KeyFence { epoch: active.into(), versions: (0..active).map(u32::to_be_bytes).collect() };
        for router in (1..=run.cluster.count()).flat_map(|drive| run.cluster.routers(drive)) {
            router.engine().rewrapping().set_key_fence(fence.clone());
        }
        run.cluster.key_fence.replace(fence);
        let this = self.clone();
        let rewrap = async move |gateway: PgClient<SimEnv>| {
            let keys = SlowKeys(this, gateway.env().clone());
            for place in places {
                rewrap_pg(&scan_of(&gateway, place), active.into(), &keys).await?;
            }
            Ok(())
        };
        run.on_any_drive(rewrap).await.map(|()| self.retired_below.set(active)).is_some()
    }

    async fn check_key(&self, run: &Run, key: u8) {
        let retired_below = self.retired_below.get();
        if let Some(meta) = run.look_up(key).await {
            check_seal(&meta, retired_below);
        }
    }
}

impl Scenario for Rotation {
    async fn write(self: &Rc<Self>, run: &Run, key: u8) {
        self.last_write.update(|number| number.wrapping_add(1));
        let number = self.last_write.get();
        let seal = self.seal(number);
        // The body arrives after the key was chosen.
        run.pause(2 * SECOND_NS).await;
        let put = PutObject {
            locator: locator(key),
            meta: ObjectMeta { seal, ..ObjectMeta::new(0, [number; 16]) },
            body: NewBody::None,
            condition: WriteCondition::Always,
            reservation: None,
        };
        let is_acked = run.call(put).await.is_some();
        run.acked.update(|count| count + u64::from(is_acked));
        self.check_key(run, key).await;
        run.pause(SECOND_NS).await;
        self.check_key(run, key).await;
    }

    async fn serve(self: &Rc<Self>, run: &Run) -> bool {
        run.pause(3 * SECOND_NS).await;
        self.rotate(run, vec![(PG, BUCKET)]).await
    }

    async fn check(self: &Rc<Self>, run: &Run) {
        run.serve_to_the_end(self).await;
        for key in 0..KEYS {
            self.check_key(run, key).await;
        }
    }
}
