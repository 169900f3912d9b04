//! The operations that clients and lifecycle rules perform at one site.

use stria_base::Versioning;
use stria_engine::{
    EngineError, ObjectMeta,
    calls::{DeleteVersion, MetadataChange, Operation, PutVersion, UpdateMetadata},
    expire::{Expire, VersionState},
    lock::Retention,
    object::{VersionId, VersionSelector},
    precondition::WriteCondition,
};
use stria_store::NewBody;

use super::{
    Mesh, locator,
    oracle::{Action, Effect, id_of},
};
use crate::{oplog, outbox::versions};

const MODE: Versioning = Versioning::Enabled;
const DAY_MS: u64 = 86_400_000;

/// Performs a random operation on a key at `site`, and records it if it is acknowledged.
pub(super) async fn act(mesh: &Mesh, site: usize, key: u8) {
    let before = versions(mesh.engine(site), &locator(key)).await;
    let (choice, nth) = mesh.world.rng(|rng| (rng.below(20), rng.below(2) as usize));
    // Only the newest versions are changed, so that the sites often choose the same one.
    let target = before.iter().filter(|meta| id_of(meta).0 & 1 == 0).nth(nth);
    let outcome = match (choice, target) {
        (0..3, _) | (_, None) => create(mesh, site, key, choice == 0).await,
        (3, _) => expire(mesh, site, key, &before[0]).await,
        (4..8, Some(meta)) => {
            let deleted = delete_call(key, VersionSelector::Id(id_of(meta))).run(mesh.engine(site)).await;
            deleted.map(|deleted| deleted.existed.then_some((id_of(meta), Effect::Deleted)))
        }
        (_, Some(meta)) => update(mesh, site, key, meta).await,
    };
    let (version, effect) = match outcome {
        Ok(Some(done)) => done,
        Ok(None)
        | Err(EngineError::Locked | EngineError::NoSuchVersion | EngineError::IsDeleteMarker { .. }) => {
            return;
        }
        Err(error) => panic!("site {site} fails: {error}"),
    };
    oplog::record(mesh.world.now_ns(), effect.name(), [site as u64, key.into(), version.hlc().0, 0]);
    let after = versions(mesh.engine(site), &locator(key)).await;
    let [before, after] = [before, after].map(|all| all.iter().map(id_of).collect());
    mesh.history.borrow_mut().add(Action { site, key, version, effect, before, after });
}

type Acknowledged = Result<Option<(VersionId, Effect)>, EngineError>;

fn delete_call(key: u8, version: VersionSelector) -> DeleteVersion {
    let (locator, condition) = (locator(key), WriteCondition::Always);
    DeleteVersion { locator, condition, version, mode: MODE, bypass: false, owner: Box::default() }
}

async fn create(mesh: &Mesh, site: usize, key: u8, is_delete_marker: bool) -> Acknowledged {
    let (version, number) = if is_delete_marker {
        (delete_call(key, VersionSelector::Current).run(mesh.engine(site)).await?.version, 0)
    } else {
        let number = mesh.history.borrow_mut().next_number();
        let (locator, meta, condition) =
            (locator(key), ObjectMeta::new(number, [0; 16]), WriteCondition::Always);
        let put = PutVersion { locator, meta, body: NewBody::None, condition, mode: MODE, reservation: None };
        (put.run(mesh.engine(site)).await?.version, number)
    };
    Ok(version.map(|version| (version.id, Effect::Created(number))))
}

async fn expire(mesh: &Mesh, site: usize, key: u8, current: &ObjectMeta) -> Acknowledged {
    let version = current.version.expect("it is a version");
    let expire = Expire { locator: locator(key), version, state: VersionState::Current, mode: MODE };
    Ok(expire.run(mesh.engine(site)).await?.then_some((version.id, Effect::Expired)))
}

async fn update(mesh: &Mesh, site: usize, key: u8, meta: &ObjectMeta) -> Acknowledged {
    let (authorized_acl, now_ms) = (Box::default(), mesh.engine(site).store().wall_ms());
    let (change, effect) = match mesh.world.rng(|rng| rng.below(12)) {
        0..6 => {
            let tags: Box<[u8]> = mesh.history.borrow_mut().next_number().to_be_bytes().into();
            let effect = Effect::Tagged { tags: tags.clone(), replaced: meta.tags.clone() };
            (MetadataChange::Tags { authorized_acl, tags }, effect)
        }
        6..10 => {
            let on = meta.lock.hold != Some(true);
            (MetadataChange::Hold { authorized_acl, on }, Effect::Held(on))
        }
        _ => {
            // Most periods end while their change is still on its way.
            let retention = mesh.world.rng(|rng| Retention {
                is_compliance: rng.chance(1, 2),
                until_ms: now_ms + rng.below(3_000) + if rng.chance(1, 3) { DAY_MS } else { 0 },
            });
            let change =
                MetadataChange::Retention { authorized_acl, retention: Some(retention), bypass: true };
            (change, Effect::Retained(retention))
        }
    };
    let update = UpdateMetadata { locator: locator(key), version: VersionSelector::Id(id_of(meta)), change };
    update.run(mesh.engine(site)).await.map(|_| Some((id_of(meta), effect)))
}
