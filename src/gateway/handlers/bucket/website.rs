//! Serves a bucket as a static website: objects, redirects and HTML error pages.
//!
//! Every request is treated as anonymous, even if it is signed. Request data is always escaped in
//! pages. Runs on the accepting core.

use std::{borrow::Cow, rc::Rc};

use stria_bucket::website::{MOVED_STATUS, Redirect, Website, WebsiteRequest};
use stria_engine::object::ContentHeader;
use stria_http::{
    Head, Method, Query,
    percent::{Plus, decode},
};
use stria_linux::phases::Phase;
use stria_s3::{
    ErrorCode, Op, Route, S3Error,
    request::GetObject,
    response::{ErrorPage, error_page as error_page_html},
    route::check_key,
};

use super::cors;
use crate::{
    auth::{self, request::Request},
    conn::{
        ConnectionInput, Outcome, body_of,
        failure::Failure,
        rate_limit,
        reply::{Reply, ReplyTo, field},
    },
    context::CoreState,
    handlers::{object::get_object::send_object, refused, site_proxy::check_is_home},
};

/// Handles one visit to a website and returns its response.
pub async fn handle(
    state: &Rc<CoreState>,
    input: &mut ConnectionInput,
    head: &Head,
    to: &ReplyTo<'_>,
    operation: &mut Option<Op>,
    bucket: Cow<'_, str>,
) -> Outcome {
    let op = if head.method() == Method::Head { Op::HeadObject } else { Op::GetObject };
    *operation = Some(op);
    let route = route_of(op, &bucket, None);
    state.env.stopwatch().enter(Phase::Work);
    to.note(|subject| {
        subject.names(&route);
        subject.is_website = true;
    });
    let found = state.bucket(&bucket);
    let identities = state.identities.borrow().clone();
    to.set_cors(cors::of_request(state, found.as_deref(), head));
    let budget = &stria_iam::Budget::default();
    let anonymous = Request::anonymous(state, input, (head, &route), to, &identities, budget);
    let request = Request { named_bucket: found.as_ref(), ..anonymous };
    let answered = visit(&request).await;
    let mut body = body_of(state, input, head, None);
    match answered {
        Ok(reply) => {
            let done = body.drain().await;
            Outcome::Reply(reply, done)
        }
        Err(failure) => refused(&mut body, failure).await,
    }
}

fn route_of<'a>(op: Op, bucket: &'a str, key: Option<&'a str>) -> Route<'a> {
    let key = key.map(Cow::Borrowed);
    // Websites ignore query parameters, because browsers and trackers add their own.
    let query = Query::new(b"");
    Route { operation: op.row(), bucket: Some(Cow::Borrowed(bucket)), key, query, virtual_host: true }
}

async fn visit(request: &Request<'_>) -> Result<Reply, Failure> {
    rate_limit::enforce_anonymous(request.to).await?;
    let (website, key) = match website_of(request) {
        Ok(found) => found,
        Err(error) => return Ok(error_page(request, &error, None)),
    };
    let visit = WebsiteRequest { scheme: request.scheme(), host: request.head.host(), key: &key };
    if let Some(redirect) = website.redirect(&visit, None) {
        return Ok(moved(request, &redirect));
    }
    let error = match object(request, &website.key(&visit), None).await {
        Err(Failure::Error(error)) => error,
        settled => return settled,
    };
    let is_absent = matches!(error.status(), 403 | 404);
    if let Some(index) = website.index_below(&visit).filter(|_| is_absent)
        && is_readable(request, &index).await
    {
        return Ok(moved(request, &website.with_slash(&visit)));
    }
    if let Some(redirect) = website.redirect(&visit, Some(error.status())) {
        return Ok(moved(request, &redirect));
    }
    match website.error_document().filter(|_| (400..500).contains(&error.status())) {
        None => Ok(error_page(request, &error, None)),
        Some(document) => match object(request, document, Some(error.status())).await {
            Err(Failure::Error(second)) => Ok(error_page(request, &error, Some(&second))),
            settled => settled,
        },
    }
}

/// The website that a visit is for, and the key that its path names.
fn website_of<'r>(request: &'r Request<'_>) -> Result<(&'r Website, String), S3Error> {
    let head = request.head;
    if !matches!(head.method(), Method::Get | Method::Head) {
        return Err(S3Error::from(ErrorCode::MethodNotAllowed)
            .with("Method", head.method_bytes())
            .with("ResourceType", b"OBJECT")
            .with_header("Allow", b"GET, HEAD"));
    }
    let bucket = request.bucket()?;
    let missing =
        || S3Error::from(ErrorCode::NoSuchWebsiteConfiguration).with("BucketName", bucket.name.as_bytes());
    let website = bucket.settings.website.as_ref().ok_or_else(missing)?;
    if !bucket.services.is_replicated_between_sites() {
        check_is_home(request, bucket, "A request for a website cannot be proxied.")?;
    }
    let path = head.path().strip_prefix(b"/").ok_or(ErrorCode::InvalidURI)?;
    let key = decode(path, Plus::Literal).map_err(|_| ErrorCode::InvalidURI)?.into_owned();
    let key = String::from_utf8(key).map_err(|_| ErrorCode::InvalidURI)?;
    check_key(Some(&key))?;
    Ok((website, key))
}

/// Returns the object of a key, or with the redirect that the object stores. With `error_status`
/// the object is an error document, and is sent whole with that status.
async fn object(request: &Request<'_>, key: &str, error_status: Option<u16>) -> Result<Reply, Failure> {
    check_key(Some(key))?;
    let route = route_of(request.route.op(), request.route.bucket(), Some(key));
    request.to.note(|subject| subject.names(&route));
    let request = &Request { route: &route, ..*request };
    let wanted = match error_status {
        None => GetObject::parse(&route, request.head, true)?,
        Some(_) => GetObject::default(),
    };
    auth::authorize(request)?;
    let bucket = request.bucket()?;
    let (found, pin) = auth::find(request, bucket, !request.to.is_head).await?;
    if let Some(location) = found.meta.header(ContentHeader::WebsiteRedirect) {
        return Ok(moved(request, &Redirect { status: MOVED_STATUS, location: location.to_vec() }));
    }
    send_object(request, &wanted, bucket, (found, pin), error_status.unwrap_or(200)).await
}

/// Whether a visitor may read an object.
async fn is_readable(request: &Request<'_>, key: &str) -> bool {
    let route = route_of(Op::HeadObject, request.route.bucket(), Some(key));
    let request = &Request { route: &route, ..*request };
    let Ok(bucket) = request.bucket() else { return false };
    check_key(Some(key)).is_ok()
        && auth::authorize(request).is_ok()
        && auth::find(request, bucket, false).await.is_ok()
}

fn moved(request: &Request<'_>, redirect: &Redirect) -> Reply {
    request.to.empty(redirect.status, |out| field(out, "Location", &redirect.location))
}

/// An error as an HTML page; `second` is the error that kept the website's own error document from
/// being shown.
fn error_page(request: &Request<'_>, error: &S3Error, second: Option<&S3Error>) -> Reply {
    let to = request.to;
    let mut html = Vec::with_capacity(512);
    let page = ErrorPage { error, second, request_id: to.request_id, host_id: &to.state.shared.host_id };
    error_page_html(&mut html, &page);
    to.bytes(error.status(), Some("text/html; charset=utf-8"), html.into(), |out| {
        field(out, "x-amz-error-code", error.code.name().as_bytes());
        field(out, "x-amz-error-message", error.message().as_bytes());
        for line in &error.headers {
            field(out, line.name, &line.value);
        }
    })
}
