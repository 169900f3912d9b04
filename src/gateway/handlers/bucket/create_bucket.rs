//! The S3 operation CreateBucket.

use std::collections::BTreeMap;

use stria_bucket::{Ownership, Settings};
use stria_engine::events::{EventKind, EventSink};
use stria_meta::{Bucket, CLOSED_CONFIGS, Command, ControlError, MetaError, services::ServiceError};
use stria_s3::{
    ErrorCode, Op, S3Error,
    config::{
        acl::{Parties, from_headers},
        settings::{ACL, compile},
        stored_tagging,
    },
    region,
    request::CreateBucket,
};

use super::bucket_config;
use crate::{
    auth::{Target, check, check_creation, request::Request, required_access},
    conn::{
        body::Body,
        failure::Failure,
        reply::{Reply, field},
    },
    handlers::{
        health::RESERVED_BUCKET,
        object::{object_lock, store_body::read_document},
    },
};

/// Creates the bucket, which is durable and visible on every core before the response. If the
/// bucket exists, its owner gets 200 in us-east-1, as in S3, and all others get 409.
pub async fn create_bucket(request: &Request<'_>, body: &mut Body<'_>) -> Result<Reply, Failure> {
    let Request { state, head, route, .. } = request;
    let xml = read_document(request, body).await?;
    let wanted = CreateBucket::parse(head, &xml)?;
    // Policies may have conditions on the location and the tags, which are known only now.
    let location = wanted.location.as_deref().map(|location| (stria_iam::Key::LocationConstraint, location));
    check_creation(&Request { tags: Some(&wanted.tags), ..*request }, Some(location.as_slice()))?;
    let name = route.bucket().to_owned();
    let region = wanted.location.clone().unwrap_or_else(|| state.shared.region.clone());
    if region != state.shared.region && !region::is_known(&region) {
        return Err(S3Error::from(ErrorCode::InvalidLocationConstraint)
            .with("LocationConstraint", region.as_bytes())
            .into());
    }
    if let Some(bucket) = request.named_bucket {
        return recreate(request, bucket, &wanted, &region).await;
    }
    if name == RESERVED_BUCKET {
        let message =
            "This name is reserved for the health checks /minio/health/live and /minio/health/ready.";
        return Err(S3Error::new(ErrorCode::InvalidBucketName, message).into());
    }
    let owner = request.signer()?.principal.canonical_id.to_string();
    let configs = configs(request, &wanted, &owner)?;
    let create = Command::CreateBucket {
        name: name.clone(),
        owner: owner.clone(),
        region: region.clone(),
        pgs: pgs_of_new_bucket(request)?,
        configs,
        creator: maker(request),
        now_ms: state.now_ms(),
    };
    match state.change(request.caller(), create).await? {
        Ok(_) => state.events.note(EventKind::BucketCreated),
        // Another request created the bucket meanwhile.
        Err(ControlError::Refused(MetaError::BucketExists { .. })) => {
            let bucket = request.bucket_named(&name)?;
            return recreate(request, &bucket, &wanted, &region).await;
        }
        Err(error) => return Err(refusal(&name, &error).into()),
    }
    Ok(made(request))
}

/// Id of the user that makes the bucket; `None` for root users, roles and identities of the
/// configuration file.
pub(in crate::handlers) fn maker(request: &Request<'_>) -> Option<String> {
    let principal = request.principal()?;
    let account = request.identities.accounts().account(principal.account.as_deref()?)?;
    Some(account.user(principal)?.id.clone())
}

fn made(request: &Request<'_>) -> Reply {
    let name = request.route.bucket();
    request.to.empty(200, |out| {
        field(out, "Location", format!("/{name}").as_bytes());
        field(out, "x-amz-bucket-arn", format!("arn:aws:s3:::{name}").as_bytes());
    })
}

/// Returns the initial configurations of a new bucket. They include the server's defaults, so that
/// changing the defaults later does not affect the bucket.
fn configs(
    request: &Request<'_>,
    wanted: &CreateBucket,
    owner: &str,
) -> Result<BTreeMap<String, String>, S3Error> {
    let shared = &request.state.shared;
    let defaults = if shared.buckets_closed { &CLOSED_CONFIGS[..] } else { &[] };
    let locks = if wanted.has_locks { &object_lock::CONFIGS[..] } else { &[] };
    let stored = |(name, stored): &(&str, &str)| ((*name).to_owned(), (*stored).to_owned());
    let mut configs: BTreeMap<String, String> = defaults.iter().chain(locks).map(stored).collect();
    if let Some((_, word)) =
        wanted.ownership.and_then(|wanted| Ownership::ALL.iter().find(|row| row.0 == wanted))
    {
        let stored = format!("<Rule><ObjectOwnership>{word}</ObjectOwnership></Rule>");
        configs.insert("ownershipControls".to_owned(), stored);
    }
    if !wanted.tags.is_empty() {
        configs.insert("tagging".to_owned(), stored_tagging(&wanted.tags));
    }
    if let Some(acl) = list_of(request, owner)? {
        let mut settings = Settings::default();
        for (name, stored) in &configs {
            compile(&mut settings, request.route.bucket(), name, Some(stored));
        }
        if settings.ownership == Ownership::Enforced {
            return Err(ErrorCode::InvalidBucketAclWithObjectOwnership.into());
        }
        if acl.is_public() && settings.public_access.block_public_acls {
            return Err(ErrorCode::InvalidBucketAclWithBlockPublicAccessError.into());
        }
        configs.insert(ACL.to_owned(), acl.encode());
    }
    Ok(configs)
}

/// The access control list that the request's headers ask for; `None` without such headers, or when
/// the list gives access to the owner alone.
fn list_of(request: &Request<'_>, owner: &str) -> Result<Option<stria_bucket::Acl>, S3Error> {
    let parties = Parties { owner, bucket_owner: None, directory: request.identities };
    Ok(from_headers(request.head, &parties)?.filter(|acl| !acl.is_private_of(owner)))
}

/// Handles a request to create a bucket that exists already. In us-east-1 the request of the
/// bucket's owner succeeds, and its access control list replaces the bucket's, if the caller may do
/// that.
async fn recreate(
    request: &Request<'_>,
    bucket: &Bucket,
    wanted: &CreateBucket,
    region: &str,
) -> Result<Reply, Failure> {
    let refused =
        |code: ErrorCode| Err(S3Error::from(code).with("BucketName", bucket.name.as_bytes()).into());
    if !request.owns(bucket) {
        return refused(ErrorCode::BucketAlreadyExists);
    }
    // Clients take both 200 and BucketAlreadyOwnedByYou to mean that the bucket can be used.
    request.state.confirm_unchanged().await?;
    // Status 200 would confirm object locks that the bucket does not have.
    let is_other = bucket.region != region
        || (wanted.has_locks && bucket.settings.lock.is_none())
        || wanted.ownership.is_some_and(|wanted| wanted != bucket.settings.ownership)
        || (!wanted.tags.is_empty() && bucket.configs.get("tagging") != Some(&stored_tagging(&wanted.tags)));
    if request.state.shared.region != "us-east-1" || region != "us-east-1" || is_other {
        return refused(ErrorCode::BucketAlreadyOwnedByYou);
    }
    let list = list_of(request, &bucket.owner)?;
    if list != bucket.settings.acl {
        check(request, bucket, required_access::of(Op::PutBucketAcl), &Target::BUCKET)?;
        bucket_config::set(request, bucket, ACL.to_owned(), list.map(|list| list.encode())).await?;
    }
    Ok(made(request))
}

fn refusal(name: &str, error: &ControlError) -> S3Error {
    let code = match error {
        ControlError::Refused(MetaError::TooManyBuckets) => ErrorCode::TooManyBuckets,
        ControlError::Refused(MetaError::TooManyConfigs) => ErrorCode::TooManyConfigurations,
        ControlError::Refused(MetaError::Service(ServiceError::NameReserved)) => {
            ErrorCode::BucketAlreadyExists
        }
        ControlError::Refused(_) => ErrorCode::NoSuchBucket,
        ControlError::Store(_) | ControlError::Unavailable | ControlError::OutcomeUnknown => {
            ErrorCode::ServiceUnavailable
        }
    };
    let error = match error {
        ControlError::Refused(limit @ (MetaError::TooManyBuckets | MetaError::TooManyConfigs)) => {
            S3Error::new(code, limit.to_string())
        }
        _ => S3Error::from(code),
    };
    error.with("BucketName", name.as_bytes())
}

/// Returns the number of PGs over which a new bucket spreads. A header may ask for fewer than the
/// default.
fn pgs_of_new_bucket(request: &Request<'_>) -> Result<u16, S3Error> {
    const HEADER: &str = "x-stria-pgs";
    let default = request.state.default_bucket_pgs();
    let Some(asked) = request.head.get(HEADER) else { return Ok(default) };
    let pgs = String::from_utf8_lossy(asked).parse::<u16>().ok();
    pgs.filter(|pgs| pgs.is_power_of_two() && *pgs <= default).ok_or_else(|| {
        let message = format!("The number of PGs must be a power of two, and at most {default}.");
        S3Error::new(ErrorCode::InvalidArgument, message).with("ArgumentName", HEADER.as_bytes())
    })
}
