//! The routes below `kms`, through which the operator manages external and root keys.

use serde::Deserialize;
use serde_json::{Value, json};
use stria_gateway::{
    auth::{request::Request, services::check_operator},
    conn::{body::Body, failure::Failure},
    context::kms::{Kms, service_error},
    handlers::{object::restore_object::check_tiering_is_supported, remotes},
};
use stria_http::Method;
use stria_meta::services::{
    KmsChange, KmsKey, KmsKeyVersion, OldKeyState, ROOT_KEY_NAME, RewrapChange, ServiceChange,
};
use stria_remote::RemoteKind;
use stria_s3::{ErrorCode, S3Error};
use stria_sse::KeyId;

use super::{SETTINGS_BYTES_MAX, no_such_route, read_json};
use crate::services::{rewrap, rewrap::Rewrapped};

const EXTERNAL_ID_BYTES_MAX: usize = 2048;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeySettings {
    remote: String,
    /// The service's name for its key.
    key: String,
}

pub(super) async fn run(
    request: &Request<'_>,
    route: &[&str],
    body: &mut Body<'_>,
) -> Result<Value, Failure> {
    check_operator(request, "manage keys")?;
    let change = async |change| remotes::change(request, ServiceChange::Kms(change)).await;
    match (request.head.method(), route) {
        (Method::Get, []) => {}
        (Method::Put, [name]) => {
            change(add(request, name, read_json(request, body, SETTINGS_BYTES_MAX).await?).await?).await?
        }
        (Method::Post, [name, "rotate"]) => {
            let key = request.state.snapshot.borrow().services.kms_keys.get(*name).cloned();
            match key {
                Some(key) => {
                    change(KmsChange::Rotate((*name).to_owned(), new_version(request, name, &key).await?))
                        .await?
                }
                None if *name == ROOT_KEY_NAME => rotate_root(request).await?,
                None => return Err(no_such_key(name).into()),
            }
        }
        (Method::Post, ["rewrap"]) => {
            check_tiering_is_supported(request.state)?;
            let Rewrapped { rows, secrets } = rewrap::run(request).await?;
            return Ok(json!({ "rows": rows, "secrets": secrets }));
        }
        (Method::Delete, [name, "versions", id]) => retire(request, name, id).await?,
        _ => return Err(no_such_route()),
    }
    Ok(status(request).await)
}

async fn add(request: &Request<'_>, name: &str, settings: KeySettings) -> Result<KmsChange, S3Error> {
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
    let mut key = KmsKey { remote: remote.id, external_id: settings.key, versions: Vec::new() };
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

/// Moves the stored secrets to the newest line of the key file, which new data has had since the
/// start. The old keys are not fenced yet, because their uploads could then not be completed.
async fn rotate_root(request: &Request<'_>) -> Result<(), S3Error> {
    check_tiering_is_supported(request.state)?;
    let old_keys = request.state.snapshot.borrow().services.old_keys.clone();
    let old_roots = Vec::from_iter(rewrap::old_roots(&request.state.shared.keyring));
    if old_roots.iter().all(|id| old_keys.state(*id) == Some(OldKeyState::Retired)) {
        let message =
            "The key file has no new root key. Append the same line on every node, and restart them.";
        return Err(S3Error::new(ErrorCode::InvalidRequest, message));
    }
    rewrap::reseal_secrets(request).await.map(drop)
}

async fn retire(request: &Request<'_>, name: &str, id: &str) -> Result<(), S3Error> {
    check_tiering_is_supported(request.state)?;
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

/// The versions of an external key or the root keys, oldest first, without retired ones.
fn versions_of(request: &Request<'_>, name: &str) -> Option<Vec<KeyId>> {
    let (keyring, services) =
        (&request.state.shared.keyring, request.state.snapshot.borrow().services.clone());
    let is_listed = |id: &KeyId| {
        Some(*id) == keyring.current() || services.old_keys.state(id.0) != Some(OldKeyState::Retired)
    };
    match services.kms_keys.get(name) {
        Some(key) => Some(key.versions.iter().map(|version| KeyId(version.id)).collect()),
        None => (name == ROOT_KEY_NAME).then(|| keyring.roots.ids().filter(is_listed).collect()),
    }
}

async fn status(request: &Request<'_>) -> Value {
    let (counts, services) =
        (rewrap::count_rows(request.state).await, request.state.snapshot.borrow().services.clone());
    let names = services.kms_keys.keys().map(String::as_str).chain([ROOT_KEY_NAME]);
    let keys = names.map(|name| {
        let (key, ids) = (services.kms_keys.get(name), versions_of(request, name).unwrap_or_default());
        let versions = ids.iter().map(|id| {
            let is_unused = services.old_keys.state(id.0) == Some(OldKeyState::Unused);
            let rows = counts.as_ref().map(|counts| counts.get(&id.0).copied().unwrap_or(0)).or(is_unused.then_some(0));
            json!({ "id": id.to_string(), "active": ids.last() == Some(id), "rows": rows, "retirable": is_unused })
        });
        let remote = key.and_then(|key| services.remote_by_id(key.remote)).map(|remote| &remote.name);
        json!({ "name": name, "remote": remote, "key": key.map(|key| &key.external_id), "versions": Vec::from_iter(versions) })
    });
    json!({ "keys": Vec::from_iter(keys) })
}
