//! Admits the requests of all APIs on both ports.
//!
//! Each API verifies its own kind of credentials, and passes the signer to [`admit`]. Only that
//! function yields the [`Admitted`] signer which a [`Request`] needs, so no API can authorize a
//! caller without naming it in the logs and charging it to its rate limit.

use std::{ops::Deref, rc::Rc};

use stria_accounts::Identity;
use stria_api::routes::{Access, Audit, MANAGE_REMOTE, PathParameters, Route};
use stria_http::Query;
use stria_s3::{ErrorCode, Op, S3Error};

use super::{
    RequiredAccess, Target, authenticate_api_call, bearer,
    request::Request,
    required_access,
    services::{PeerSite, authenticate_site, check_action, check_operator, check_remote, signing_name},
};
use crate::{
    conn::{body::Body, rate_limit, reply::ReplyTo},
    context::CoreState,
};

/// A signer that has passed [`admit`].
#[derive(Clone, Copy)]
pub struct Admitted<'a>(&'a Identity);

impl<'a> Admitted<'a> {
    /// Returns the identity.
    #[must_use]
    pub fn identity(self) -> &'a Identity {
        self.0
    }

    /// Substitutes a copy of the identity that has only some of its policies.
    pub(crate) fn narrowed(self, narrowed: &Identity) -> Admitted<'_> {
        assert_eq!(self.principal.access_key, narrowed.principal.access_key, "it is the same signer");
        Admitted(narrowed)
    }
}

impl Deref for Admitted<'_> {
    type Target = Identity;

    fn deref(&self) -> &Identity {
        self.0
    }
}

/// Records the `signer` of a request for the logs and the statistics, and charges the request to
/// its access key and account. On the S3 port, `to` receives the record, and `body` gets the key's
/// bandwidth limit. A request without a signer is charged to its client's address.
///
/// # Errors
/// `SlowDown`
pub async fn admit<'a>(
    state: &Rc<CoreState>,
    signer: Option<&'a Identity>,
    to: Option<&ReplyTo<'_>>,
    body: Option<&mut Body<'_>>,
) -> Result<Option<Admitted<'a>>, S3Error> {
    if let (Some(to), Some(_)) = (to, signer) {
        to.set_authenticated();
    }
    assign_client(state, signer, to)?;
    let Some(signer) = signer else {
        if let Some(to) = to {
            rate_limit::enforce_anonymous(to).await?;
        }
        return Ok(None);
    };
    to.inspect(|to| to.note(|subject| subject.signed_by(signer)));
    if let Some(forwarded) = to.and_then(|to| to.forwarded_signer.as_ref()) {
        forwarded.set(&signer.principal.canonical_id);
    }
    if let Some(rate) = signer.rate {
        Box::pin(rate_limit::enforce(state, signer.principal.permanent_key(), rate, body)).await?;
    }
    Ok(Some(Admitted(signer)))
}

/// Assigns a request to the share of its signer's account, or else of its address. This is all that
/// a request with credentials in its body needs until that has arrived.
///
/// # Errors
/// `SlowDown`
pub fn assign_client(
    state: &CoreState,
    signer: Option<&Identity>,
    to: Option<&ReplyTo<'_>>,
) -> Result<(), S3Error> {
    state.counters.hot_spots.note_tenant(state.env.runtime().now_ns(), signer.map(|it| &it.principal));
    if let Some(to) = to {
        // The operator's own programs are distinguished by their addresses.
        let operator = &state.shared.identities.operator().principal.canonical_id;
        let tenant = signer.map(|it| &it.principal.canonical_id).filter(|account| *account != operator);
        let tenant = tenant.map(|it| stria_base::hash::hash64(0, it.as_bytes()));
        // All sessions of a role count as one signer.
        let entity = signer.and_then(|it| it.principal.id.split(':').next());
        to.holder.set_signer(entity.map_or(0, |id| stria_base::hash::hash64(0, id.as_bytes())));
        // The request was admitted within the share of the connection's previous client.
        if state.shares.assign_to_tenant(to.holder, tenant)
            && !state.shares.admits_request(to.holder, state.env.runtime().now_ns())
        {
            return Err(crate::conn::too_many_requests());
        }
    }
    Ok(())
}

/// Authorizes a route that shows versions or history. Its key, or else its parameter `prefix`,
/// limits what it shows, and is thus the value of `s3:prefix`.
fn check_version_listing(
    request: &Request<'_>,
    (route, parameters): (&Route, &PathParameters<'_>),
    access: RequiredAccess,
) -> Result<(), S3Error> {
    let prefix = super::prefix_parameter(request)?.filter(|_| route.query.contains(&"prefix"));
    let (bucket, prefix) = (request.bucket()?, parameters.optional("key").or(prefix.as_deref()));
    super::check_listing(request, bucket, access, prefix).map_err(|error| match error.code {
        ErrorCode::AccessDenied => S3Error::new(
            error.code,
            format!("The caller needs s3:ListBucketVersions for arn:aws:s3:::{}.", bucket.name),
        ),
        _ => error,
    })
}

/// Authenticates, records, admits and authorizes an anonymous `request` by its row of the route
/// table. `request` names the bucket in the path, if it exists. Returns the request with its
/// signer, and the site that has signed it instead.
///
/// # Errors
/// S3's authentication errors, `SlowDown`, `NoSuchBucket` or `AccessDenied`.
pub async fn admit_route<'a>(
    request: Request<'a>,
    (route, parameters): (&Route, &PathParameters<'_>),
    body: &mut Body<'_>,
) -> Result<(Request<'a>, Option<PeerSite>), S3Error> {
    let Request { state, head, to, identities, .. } = request;
    to.note(|subject| {
        let action = format!("{} {}", route.method, String::from_utf8_lossy(head.path()));
        subject.calls(&action, &Query::new(b""), route.audit == Audit::Denials);
        subject.record_parameters(&Query::new(head.query()), route.query);
    });
    if route.access == Access::Public {
        rate_limit::enforce_anonymous(to).await?;
        return Ok((request, None));
    }
    let site = authenticate_site(state, head)?;
    let (signer, payload) = match &site {
        Some(site) => {
            to.set_authenticated();
            (None, site.payload)
        }
        None => match bearer::authenticate(state, identities, head, request.peer)? {
            None => authenticate_api_call(state, identities, head, signing_name(head))
                .map(|(signer, verified)| (Some(signer), verified.payload))?,
            bearer => (bearer, request.payload),
        },
    };
    let request = Request { signer: admit(state, signer, Some(to), Some(body)).await?, payload, ..request };
    match (route.access, &site) {
        (Access::Public, _) | (Access::Site | Access::Effects, Some(_)) => {}
        (Access::Root, None) => check_operator(&request, "do this")?,
        (Access::Remote, None) => check_remote(&request, MANAGE_REMOTE, parameters.get("remote"))?,
        (Access::Bucket(Op::ListObjectVersions), None) => {
            check_version_listing(&request, (route, parameters), required_access::LIST_VERSIONS)?;
        }
        (Access::Bucket(op), None) => {
            super::check(&request, request.bucket()?, required_access::of(op), &Target::BUCKET)?;
        }
        (Access::History, None) => {
            check_version_listing(&request, (route, parameters), required_access::LIST_HISTORY)?;
        }
        (Access::OwnBucket(action), None) => {
            let bucket = request.bucket()?;
            if !request.owns(bucket) {
                return Err(ErrorCode::AccessDenied.into());
            }
            check_action(&request, action, &format!("arn:aws:s3:::{}", bucket.name))?;
        }
        // These depend on what the handler finds, or on the body.
        (Access::EachRemote(_) | Access::Effects, None) => {}
        _ => return Err(ErrorCode::AccessDenied.into()),
    }
    Ok((request, site))
}
