//! Lifecycle rules remove an object only if it is still the one that the rule has seen: a client
//! that was faster wins.

use bytes::Bytes;
use stria_base::{BucketId, DataId, PgId};
use stria_engine::{
    Engine, EngineConfig, EngineError, ObjectMeta,
    calls::{List, Lookup, ObjectLocator, Operation, PutObject, PutVersion, ReadRange, Written},
    events::CollectingSink,
    expire::{Expire, VersionState},
    list::{ListKind, ListQuery},
    object::{Version, VersionSelector, Versioning},
    precondition::WriteCondition,
};
use stria_env::{Env, sync::join_all};
use stria_sim::world::SimEnv;
use stria_store::NewBody;

use crate::regressions::{machine, machine_of, run, up};

const MODES: [Versioning; 3] = [Versioning::Off, Versioning::Enabled, Versioning::Suspended];

/// A key under test, in a bucket with the versioning `mode`.
#[derive(Clone)]
struct Key {
    engine: Engine<SimEnv>,
    mode: Versioning,
}

impl Key {
    fn locator(&self) -> ObjectLocator {
        ObjectLocator { pg: PgId(0), bucket: BucketId(7), key: Bytes::from_static(b"key") }
    }

    /// Puts an object whose body is `number`.
    async fn put(&self, number: u8) -> Written {
        let (locator, mode, condition) = (self.locator(), self.mode, WriteCondition::Always);
        let bytes = Bytes::copy_from_slice(&[number]);
        let body = NewBody::Inline { id: DataId(u128::from(number)), bytes };
        let meta = ObjectMeta::new(1, [number; 16]);
        let put = match mode {
            Versioning::Off => {
                PutObject { locator, meta, body, condition, reservation: None }.run(&self.engine).await
            }
            _ => {
                PutVersion { locator, meta, body, condition, mode, reservation: None }.run(&self.engine).await
            }
        };
        put.expect("no faults")
    }

    /// The number with which the current object was put; `None` when there is no object.
    async fn number(&self) -> Option<u8> {
        let lookup = Lookup {
            locator: self.locator(),
            version: VersionSelector::Current,
            body: false,
            range: ReadRange::All,
        };
        match lookup.run(&self.engine).await {
            Ok(found) => Some(found.meta.etag.md5[0]),
            Err(EngineError::NoSuchKey | EngineError::IsDeleteMarker { .. }) => None,
            Err(error) => panic!("{error}"),
        }
    }

    /// The versions of the key, newest first.
    async fn versions(&self) -> Vec<Version> {
        let query = ListQuery::new(ListKind::Versions, 100);
        let list = List { bucket: BucketId(7), pgs: vec![PgId(0)], query };
        let page = list.run(&self.engine).await.expect("no faults");
        let versions = page.entries().filter_map(|entry| entry.version());
        versions.map(|(id, head)| Version { id, is_null: head.is_null }).collect()
    }

    async fn expire(&self, version: Version, state: VersionState) -> bool {
        let expire = Expire { locator: self.locator(), version, state, mode: self.mode };
        expire.run(&self.engine).await.expect("no faults")
    }
}

fn key(drive: &stria_sim::drive::Drive, mode: Versioning) -> Key {
    let config = EngineConfig::new(0, 1 << 30);
    let sink = Box::new(CollectingSink::default());
    Key { engine: Engine::new(drive.stores[0].clone(), drive.volumes[0].clone(), config, sink), mode }
}

/// The machine's clock is far ahead once, as with a dead battery, and right again later.
/// Regression: all later objects were dated after that jump, so they expired late, and clients took
/// them for newer than they were.
#[test]
fn a_clock_jump_does_not_affect_later_modification_times() {
    const AHEAD_MS: i64 = 400 * 24 * 3_600_000;
    for mode in MODES {
        let machine = machine(100);
        let (key, world) = (key(&up(&machine, 1), mode), machine.world.clone());
        run(&machine, async move {
            world.shift_wall_ms(AHEAD_MS);
            let ahead = key.put(1).await;
            world.shift_wall_ms(-AHEAD_MS);
            let now_ms = world.wall_ms();
            let after = key.put(2).await;
            assert!(
                (now_ms..now_ms + 60_000).contains(&after.modified_ms),
                "{mode:?}: {after:?} at {now_ms}"
            );
            assert!(after.hlc > ahead.hlc, "{mode:?}: the order holds");
            assert_eq!(key.number().await, Some(2), "{mode:?}");
        });
    }
}

#[test]
fn a_version_expires_only_in_the_state_that_the_rule_saw() {
    let machine = machine(100);
    let key = key(&up(&machine, 1), Versioning::Enabled);
    run(&machine, async move {
        key.put(1).await;
        key.put(2).await;
        let [second, first] = key.versions().await[..] else { panic!("two versions") };
        for (version, state) in [
            (first, VersionState::Current),
            (second, VersionState::Noncurrent),
            (second, VersionState::LoneDeleteMarker),
        ] {
            assert!(!key.expire(version, state).await, "{version:?} is not {state:?}");
        }
        assert!(key.expire(second, VersionState::Current).await);
        assert_eq!(key.number().await, None, "a delete marker covers it");
        let marker = key.versions().await[0];
        assert!(!key.expire(marker, VersionState::LoneDeleteMarker).await, "two versions are below");
        assert!(key.expire(first, VersionState::Noncurrent).await);
        assert!(!key.expire(marker, VersionState::LoneDeleteMarker).await, "one version is below");
        assert!(key.expire(second, VersionState::Noncurrent).await);
        assert!(key.expire(marker, VersionState::LoneDeleteMarker).await);
        assert_eq!(key.versions().await, []);
    });
}

#[test]
fn an_unversioned_object_is_removed_permanently() {
    let machine = machine(100);
    let key = key(&up(&machine, 1), Versioning::Off);
    run(&machine, async move {
        key.put(1).await;
        let before = key.versions().await[0];
        key.put(2).await;
        assert!(!key.expire(before, VersionState::Current).await, "it was replaced");
        assert_eq!(key.number().await, Some(2));
        assert!(key.expire(key.versions().await[0], VersionState::Current).await);
        assert_eq!(key.versions().await, []);
    });
}

/// A rule removes an object while a client replaces it. Whichever comes first, the client's new
/// object stays.
#[test]
fn a_concurrent_put_wins_over_expiration() {
    let mut outcomes = [0; 2];
    for seed in 0..300 {
        let machine = machine_of(seed, 100);
        let drive = up(&machine, 1);
        let key = key(&drive, MODES[seed as usize % MODES.len()]);
        let env = SimEnv::new(machine.world.clone(), 0);
        let went = run(&machine, async move {
            key.put(1).await;
            let seen = key.versions().await[0];
            let delays_ns = [env.random() % 400_000, env.random() % 400_000];
            let both = delays_ns.into_iter().enumerate().map(async |(who, delay_ns)| {
                env.sleep(delay_ns).await;
                if who == 0 {
                    return key.expire(seen, VersionState::Current).await;
                }
                key.put(2).await;
                false
            });
            let went = join_all(both).await[0];
            assert_eq!(key.number().await, Some(2), "seed {seed}, {:?}, expired: {went}", key.mode);
            went
        });
        outcomes[usize::from(went)] += 1;
    }
    assert!(outcomes.iter().all(|count| *count > 30), "both orders were tried: {outcomes:?}");
}
