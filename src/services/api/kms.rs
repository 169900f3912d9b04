//! The routes below `kms`, through which the operator manages external keys.

use serde::Deserialize;
use serde_json::{Value, json};
use stria_http::Method;
use stria_meta::services::{KmsChange, KmsKey, KmsKeyVersion, ServiceChange};
use stria_remote::RemoteKind;
use stria_s3::{ErrorCode, S3Error};
use stria_sse::KeyId;

use super::{SETTINGS_BYTES_MAX, no_such_route, read_json};
use crate::{
    auth::{request::Request, services::check_operator},
    conn::{body::Body, failure::Failure},
    context::kms::{Kms, service_error},
    handlers::remotes,
};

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
    let change = match (request.head.method(), route) {
        (Method::Get, []) => return Ok(status(request)),
        (Method::Put, [name]) => {
            add(request, name, read_json(request, body, SETTINGS_BYTES_MAX).await?).await?
        }
        (Method::Post, [name, "rotate"]) => {
            let key = request.state.snapshot.borrow().services.kms_keys.get(*name).cloned();
            let key = key.ok_or_else(|| {
                S3Error::new(
                    ErrorCode::KmsNotFoundException,
                    format!("There is no external key named {name}."),
                )
            })?;
            KmsChange::Rotate((*name).to_owned(), new_version(request, name, &key).await?)
        }
        _ => return Err(no_such_route()),
    };
    remotes::change(request, ServiceChange::Kms(change)).await?;
    Ok(status(request))
}

async fn add(request: &Request<'_>, name: &str, settings: KeySettings) -> Result<KmsChange, S3Error> {
    remotes::check_name("key", name)?;
    let invalid = |message: String| Err(S3Error::new(ErrorCode::InvalidArgument, message));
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

fn status(request: &Request<'_>) -> Value {
    let services = request.state.snapshot.borrow().services.clone();
    let keys = services.kms_keys.iter().map(|(name, key)| {
        let versions = key.versions.iter().map(|version| {
            json!({ "id": KeyId(version.id).to_string(), "active": key.versions.last() == Some(version) })
        });
        let remote = services.remote_by_id(key.remote).map(|remote| &remote.name);
        json!({ "name": name, "remote": remote, "key": key.external_id, "versions": Vec::from_iter(versions) })
    });
    json!({ "keys": Vec::from_iter(keys) })
}
