//! The routes below `kms`, through which the operator manages external and root keys.

use stria_api::tiers::{KeyList, KeySettings, KeyStatus, KeyVersionStatus, RewrapResult};
use stria_gateway::{
    auth::request::Request,
    conn::failure::Failure,
    context::kms::{Kms, service_error},
    handlers::remotes,
};
use stria_identity::keyring::KMS_KEY_DEFAULT;
use stria_meta::services::{
    KmsChange, KmsKey, KmsKeyVersion, OldKeyState, ROOT_KEY_NAME, RewrapChange, ServiceChange,
};
use stria_remote::RemoteKind;
use stria_s3::{ErrorCode, S3Error};
use stria_sse::KeyId;

use super::commit;
use crate::services::{rewrap, rewrap::Rewrapped};

const EXTERNAL_ID_BYTES_MAX: usize = 2048;

pub(super) async fn add(
    request: &Request<'_>,
    name: &str,
    settings: KeySettings,
) -> Result<KeyList, Failure> {
    commit(request, ServiceChange::Kms(new_key(request, name, settings).await?)).await?;
    status(request).await
}

pub(super) async fn rotate(request: &Request<'_>, name: &str) -> Result<KeyList, Failure> {
    let key = request.state.snapshot.borrow().services.kms_keys.get(name).cloned();
    match key {
        Some(key) => {
            let change = KmsChange::Rotate(name.to_owned(), new_version(request, name, &key).await?);
            commit(request, ServiceChange::Kms(change)).await?;
        }
        None if name == ROOT_KEY_NAME => rotate_root(request).await?,
        None => return Err(no_such_key(name).into()),
    }
    status(request).await
}

pub(super) async fn rewrap_all(request: &Request<'_>) -> Result<RewrapResult, Failure> {
    let Rewrapped { rows, secrets } = rewrap::run(request).await?;
    Ok(RewrapResult { rows, secrets: secrets as u64 })
}

pub(super) async fn retire(request: &Request<'_>, name: &str, id: &str) -> Result<KeyList, Failure> {
    retire_version(request, name, id).await?;
    status(request).await
}

pub(super) async fn remove(request: &Request<'_>, name: &str) -> Result<KeyList, Failure> {
    let snapshot = request.state.snapshot.borrow().clone();
    let key = snapshot.services.kms_keys.get(name).ok_or_else(|| no_such_key(name))?;
    rewrap::remove_key(request, name, key).await?;
    status(request).await
}

async fn new_key(request: &Request<'_>, name: &str, settings: KeySettings) -> Result<KmsChange, S3Error> {
    remotes::check_name("key", name)?;
    let invalid = |message: String| Err(S3Error::new(ErrorCode::InvalidArgument, message));
    if name == ROOT_KEY_NAME {
        return invalid(format!("The name {ROOT_KEY_NAME} stands for the root keys of the store."));
    }
    let remote = remotes::find(request, &settings.remote)?;
    if !RemoteKind::of_url(&remote.url).is_ok_and(RemoteKind::is_key_service) {
        return invalid(format!(
            "Remote {} is not a key service. Its URL must start with vault+ or kms+.",
            remote.name
        ));
    }
    if !(1..=EXTERNAL_ID_BYTES_MAX).contains(&settings.key.len()) {
        return invalid(format!("The id of the service's key has 1 to {EXTERNAL_ID_BYTES_MAX} bytes."));
    }
    let resolve = |names: &[String]| {
        names.iter().map(|name| remotes::canonical_id_of(request, name)).collect::<Result<_, _>>()
    };
    let (accounts, revoked) = (resolve(&settings.accounts)?, resolve(&settings.revoked_accounts)?);
    let known = request.state.snapshot.borrow().services.kms_keys.get(name).cloned();
    if known.is_some_and(|known| known.remote == remote.id && known.external_id == settings.key) {
        return Ok(KmsChange::ChangeAccounts(name.to_owned(), accounts, revoked));
    }
    let mut key = KmsKey { remote: remote.id, external_id: settings.key, versions: Vec::new(), accounts };
    key.versions = vec![new_version(request, name, &key).await?];
    Ok(KmsChange::Add(name.to_owned(), key))
}

/// The operator may see the cause of a failure, unlike the clients of the key.
async fn new_version(request: &Request<'_>, name: &str, key: &KmsKey) -> Result<KmsKeyVersion, S3Error> {
    Kms(request.state).new_version(key).await.map_err(|error| {
        S3Error::new(
            service_error(name, &error).code,
            format!("Cannot use the key {} of the key service: {error}.", key.external_id),
        )
    })
}

/// Moves the stored secrets to the newest line of the key file, which new data has had since all
/// drives have it. The old keys are not fenced yet, so that their uploads can be completed.
async fn rotate_root(request: &Request<'_>) -> Result<(), S3Error> {
    rewrap::check_no_root_is_pending(request.state)?;
    let old_keys = request.state.snapshot.borrow().services.old_keys.clone();
    let old_roots = Vec::from_iter(rewrap::old_roots(&request.state.shared.keyring));
    if old_roots.iter().all(|id| old_keys.state(*id) == Some(OldKeyState::Retired)) {
        let message = "The key file has no new root key. Append the same line on every host, and restart one at a time.";
        return Err(S3Error::new(ErrorCode::InvalidRequest, message));
    }
    rewrap::reseal_secrets(request).await.map(drop)
}

async fn retire_version(request: &Request<'_>, name: &str, id: &str) -> Result<(), S3Error> {
    let snapshot = request.state.snapshot.borrow().clone();
    let versions = versions_of(request, name).ok_or_else(|| no_such_key(name))?;
    let refuse = |message: String| Err(S3Error::new(ErrorCode::InvalidRequest, message));
    match versions.iter().find(|version| version.to_string() == id) {
        None => refuse(format!("Key {name} has no version {id}.")),
        version if version == versions.last() => {
            refuse(format!("Version {id} is the active one. Rotate the key first."))
        }
        Some(KeyId(id)) if rewrap::count_secrets(&snapshot).contains_key(id) => {
            refuse("Stored secrets still use this version. Run `stria kms rewrap` first.".into())
        }
        Some(KeyId(id)) => rewrap::change(request, RewrapChange::Retire(name.to_owned(), *id)).await,
    }
}

fn no_such_key(name: &str) -> S3Error {
    S3Error::new(ErrorCode::KmsNotFoundException, format!("There is no external key named {name}."))
}

/// Lists the versions of an external key or of the root key that are in use, oldest first.
fn versions_of(request: &Request<'_>, name: &str) -> Option<Vec<KeyId>> {
    let (keyring, services) =
        (&request.state.shared.keyring, request.state.snapshot.borrow().services.clone());
    let is_listed = |id: &KeyId| {
        let is_retired = services.old_keys.state(id.0) == Some(OldKeyState::Retired);
        Some(*id) == keyring.current() || !(is_retired || keyring.roots.pending().any(|it| it == *id))
    };
    match services.kms_keys.get(name) {
        Some(key) => Some(key.versions.iter().map(|version| KeyId(version.id)).collect()),
        None => (name == ROOT_KEY_NAME).then(|| keyring.roots.ids().filter(is_listed).collect()),
    }
}

pub(super) async fn status(request: &Request<'_>) -> Result<KeyList, Failure> {
    let (counts, services) =
        (rewrap::count_rows(request.state).await, request.state.snapshot.borrow().services.clone());
    let names = services.kms_keys.keys().map(String::as_str).chain([ROOT_KEY_NAME]);
    let keys = names.map(|name| {
        let (key, ids) = (services.kms_keys.get(name), versions_of(request, name).unwrap_or_default());
        let versions = ids.iter().map(|id| {
            let is_unused = services.old_keys.state(id.0) == Some(OldKeyState::Unused);
            let rows = counts
                .as_ref()
                .map(|counts| counts.get(&id.0).copied().unwrap_or(0))
                .or(is_unused.then_some(0));
            KeyVersionStatus {
                id: id.to_string(),
                active: ids.last() == Some(id),
                rows,
                retirable: is_unused,
            }
        });
        let remote = key.and_then(|key| services.remote_by_id(key.remote)).map(|remote| remote.name.clone());
        let name_of = |owner: &String| {
            request.identities.accounts().by_canonical_id(owner).map_or(owner, |it| &it.record.name).clone()
        };
        let accounts = key.iter().flat_map(|key| &key.accounts).map(name_of).collect();
        let key = key.map(|key| key.external_id.clone());
        KeyStatus { name: name.to_owned(), remote, key, accounts, versions: versions.collect() }
    });
    let mut built_in = request.state.shared.keyring.kms_keys.clone();
    built_in.push(KMS_KEY_DEFAULT.to_owned());
    Ok(KeyList { keys: keys.collect(), built_in })
}
