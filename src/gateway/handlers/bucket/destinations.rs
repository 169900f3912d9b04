//! Checks the destinations of notification, replication, logging and inventory configurations.
//!
//! Background work is authorized for each object (see [`crate::auth::background`]). The checks here
//! refuse a configuration early if its author could not run it at all.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use stria_base::Versioning;
use stria_bucket::RequiredAccess;
use stria_meta::{Bucket, services::Remote};
use stria_remote::{HttpRequest, RemoteKind};
use stria_s3::{
    ErrorCode, S3Error,
    config::{destinations, replication, tree::Element},
};

use crate::{
    auth::{
        self, Target,
        bucket_replication::Sender,
        request::Request,
        required_access,
        services::{USE_REMOTE, check_remote},
    },
    context::remotes::Remotes,
};

/// The number of destinations that one bucket may have, of notifications and of replicas each.
const DESTINATIONS_MAX: usize = 16;

/// Checks a new configuration of the kind `name`.
pub(super) async fn check(
    request: &Request<'_>,
    bucket: &Bucket,
    name: &str,
    document: &Element,
) -> Result<(), S3Error> {
    let has_destination = matches!(name, "notification" | "replication" | "logging" | "inventory");
    if !has_destination || document.children.is_empty() {
        return Ok(());
    }
    match name {
        "notification" => check_notification(request, bucket, document),
        "replication" => check_replication(request, bucket, document).await,
        "logging" => check_logging(request, bucket, document),
        _ => check_inventory(request, bucket, document),
    }
}

/// Checks that the caller has the access `want` to the keys of `bucket` that start with `prefix`,
/// and that the bucket is not a ledger.
fn check_prefix(
    request: &Request<'_>,
    bucket: &Bucket,
    want: RequiredAccess,
    prefix: &str,
) -> Result<(), S3Error> {
    auth::check(request, bucket, want, &Target { key: Some(&format!("{prefix}*")), ..Target::BUCKET })?;
    let message = "A ledger cannot receive replicas, access logs or inventory reports.";
    bucket.services.ledger.as_ref().map_or(Ok(()), |_| Err(S3Error::new(ErrorCode::LedgerImmutable, message)))
}

/// Returns the remote that `name` means for `bucket`, if the caller may use that name.
fn find_remote(
    request: &Request<'_>,
    bucket: &Bucket,
    name: &str,
) -> Result<Option<(Arc<Remote>, RemoteKind)>, S3Error> {
    check_remote(request, USE_REMOTE, name)?;
    let remote = request.state.snapshot.borrow().services.remote(&bucket.owner, name).cloned();
    Ok(remote.and_then(|remote| RemoteKind::of_url(&remote.url).ok().map(|kind| (remote, kind))))
}

fn too_many_destinations() -> S3Error {
    S3Error::new(
        ErrorCode::InvalidArgument,
        format!("A bucket may have at most {DESTINATIONS_MAX} destinations."),
    )
}

fn check_notification(request: &Request<'_>, bucket: &Bucket, document: &Element) -> Result<(), S3Error> {
    let skips = request
        .head
        .get("x-amz-skip-destination-validation")
        .is_some_and(|it| it.eq_ignore_ascii_case(b"true"));
    let mut names = BTreeSet::new();
    for rule in &document.children {
        let arn = destinations::arn_of(rule).unwrap_or(&rule.name);
        let name = destinations::remote_of(arn);
        let remote = name.map(|name| find_remote(request, bucket, name)).transpose()?.flatten();
        if !remote.map_or(skips, |(_, kind)| kind.accepts_events()) {
            let message = "Unable to validate the following destination configurations. The last field of \
                           an SQS or SNS ARN must name a remote that receives events; see `stria remote list`.";
            return Err(S3Error::argument(message, "Destination", arn.as_bytes()));
        }
        names.extend(name);
    }
    if names.len() > DESTINATIONS_MAX { Err(too_many_destinations()) } else { Ok(()) }
}

async fn check_replication(
    request: &Request<'_>,
    bucket: &Bucket,
    document: &Element,
) -> Result<(), S3Error> {
    let destinations: BTreeSet<(&str, &str)> = replication::destinations(document).collect();
    if destinations.len() > DESTINATIONS_MAX {
        return Err(too_many_destinations());
    }
    let rules = replication::compile(document);
    rules.iter().try_for_each(|rule| check_prefix(request, bucket, required_access::READ, &rule.prefix))?;
    for (remote, name) in destinations {
        let problem = if remote.is_empty() {
            let destination = request.state.bucket(name);
            for rule in rules.iter().filter(|rule| rule.remote.is_none() && rule.bucket == name) {
                let wants = [required_access::REPLICATE, required_access::REPLICATE_DELETE];
                for (destination, want) in
                    destination.iter().cycle().zip(&wants[..=rule.has_delete_markers.into()])
                {
                    check_prefix(request, destination, *want, &rule.prefix)?;
                }
                if let Some(destination) = &destination {
                    let keys = format!("{}*", rule.prefix);
                    Sender::of_request(request, destination, &keys)?
                        .check_rule_author(rule.has_delete_markers)?;
                    let owner = request.identities.account_of(&destination.owner);
                    if rule.account.as_deref().is_some_and(|account| Some(account) != owner) {
                        let message = "The Account of the destination does not own its bucket.";
                        return Err(S3Error::new(ErrorCode::InvalidRequest, message));
                    }
                }
            }
            local_problem(bucket, destination.as_deref())
        } else {
            match find_remote(request, bucket, remote)? {
                Some((remote, RemoteKind::S3)) if !remote.admits_replicas(&bucket.owner, name) => {
                    return Err(crate::handlers::remotes::not_granted(&remote, name));
                }
                Some((remote, RemoteKind::S3)) => remote_problem(request, bucket, &remote, name).await,
                _ => {
                    return Err(S3Error::argument(
                        "The ARN names no S3 remote.",
                        "Remote",
                        remote.as_bytes(),
                    ));
                }
            }
        };
        if let Some(problem) = problem {
            return Err(S3Error::new(ErrorCode::InvalidRequest, problem));
        }
    }
    Ok(())
}

const MISSING: &str = "Destination bucket must exist.";
const UNVERSIONED: &str = "Destination bucket must have versioning enabled.";
const UNLOCKED: &str = "Destination bucket must have Object Lock enabled, because the source has.";

fn local_problem(source: &Bucket, destination: Option<&Bucket>) -> Option<&'static str> {
    match destination {
        None => Some(MISSING),
        Some(found) if found.settings.versioning != Versioning::Enabled => Some(UNVERSIONED),
        Some(found) if found.id == source.id => {
            Some("Destination bucket cannot be the same as the source bucket.")
        }
        Some(found) if source.settings.lock.is_some() && found.settings.lock.is_none() => Some(UNLOCKED),
        Some(_) => None,
    }
}

/// Asks the remote about the bucket. A remote that is down or does not tell is no reason to refuse.
async fn remote_problem(
    request: &Request<'_>,
    source: &Bucket,
    remote: &Remote,
    name: &str,
) -> Option<&'static str> {
    let remotes = Remotes(request.state);
    let endpoint = remotes.remote(remote.id).await.ok()?;
    let get = async |resource: &str| {
        let (query, timeout) = (vec![(resource.to_owned(), String::new())], Some(Duration::from_secs(5)));
        remotes
            .fetch(
                &endpoint,
                HttpRequest { query, timeout, ..HttpRequest::new("GET", format!("/{name}")) },
                1 << 16,
            )
            .await
            .ok()
    };
    let versioning = get("versioning").await?;
    match versioning.status {
        404 if versioning.error_code().as_deref() == Some("NoSuchBucket") => Some(MISSING),
        200 if versioning.element("Status").as_deref() != Some("Enabled") => Some(UNVERSIONED),
        200 if source.settings.lock.is_some() => {
            (get("object-lock").await?.status == 404).then_some(UNLOCKED)
        }
        _ => None,
    }
}

fn check_logging(request: &Request<'_>, bucket: &Bucket, document: &Element) -> Result<(), S3Error> {
    let field = |name| document.child("LoggingEnabled").and_then(|it| it.text_of(name)).unwrap_or_default();
    let target = request.state.bucket(field("TargetBucket")).filter(|target| target.owner == bucket.owner);
    let target = target.ok_or(ErrorCode::InvalidTargetBucketForLogging)?;
    check_key_prefix(field("TargetPrefix"))?;
    auth::check(request, bucket, required_access::LIST, &Target::BUCKET)?;
    check_prefix(request, &target, required_access::WRITE, field("TargetPrefix"))
}

/// Refuses a prefix that leaves no space for the rest of a report's key.
fn check_key_prefix(prefix: &str) -> Result<(), S3Error> {
    if prefix.len() <= 512 {
        Ok(())
    } else {
        Err(S3Error::new(ErrorCode::InvalidArgument, "The prefix is longer than 512 bytes."))
    }
}

fn check_inventory(request: &Request<'_>, bucket: &Bucket, document: &Element) -> Result<(), S3Error> {
    let Some(inventory) = destinations::inventory(document) else {
        return Err(S3Error::new(
            ErrorCode::NotImplemented,
            "The ORC format is not implemented. Use CSV or Parquet.",
        ));
    };
    let missing = || S3Error::argument(MISSING, "Bucket", inventory.bucket.as_bytes());
    let destination = request.state.bucket(&inventory.bucket).ok_or_else(missing)?;
    check_key_prefix(&inventory.prefix)?;
    let prefix = [(stria_iam::Key::Parameter("prefix"), &*inventory.filter_prefix)];
    let listed = Target { values: Some(&prefix), ..Target::BUCKET };
    auth::check(request, bucket, required_access::LIST, &listed)?;
    if inventory.has_all_versions {
        auth::check(request, bucket, required_access::LIST_VERSIONS, &listed)?;
    }
    let keys = format!("{}*", inventory.filter_prefix);
    for want in inventory.fields.iter().filter_map(|field| required_access::of_inventory_field(field)) {
        auth::check(request, bucket, want, &Target { key: Some(&keys), ..Target::BUCKET })?;
    }
    let folder = if inventory.prefix.is_empty() {
        String::new()
    } else {
        format!("{}/", inventory.prefix.trim_end_matches('/'))
    };
    check_prefix(request, &destination, required_access::WRITE, &format!("{folder}{}/", bucket.name))
}
