//! The request header `x-stria-explain: 1`, which asks where a request was executed and how long
//! each phase took.
//!
//! Only the operator gets a response to it, because it reveals the topology of the cluster and what
//! is cached. This module describes the path; the connection adds the timings when it sends the
//! response. Runs on the accepting core.

use std::{collections::BTreeSet, fmt::Display};

use stria_engine::calls::FoundBody;
use stria_http::percent::{Keep, encode};
use stria_placement::DriveName;

use crate::auth::request::Request;

/// Starts the explanation of an authorized request, if its caller wants one and may have it.
pub(super) fn begin(request: &Request<'_>) {
    let is_operator = request
        .principal()
        .is_some_and(|it| it.access_key == request.identities.operator().principal.access_key);
    if is_operator && request.head.get("x-stria-explain") == Some(b"1") {
        request.to.path.replace(Some(path(request)));
    }
}

/// Describes the accepting core and, for an object, where its PG is.
#[cold]
fn path(request: &Request<'_>) -> String {
    let (state, router) = (request.state, request.state.gateway.router());
    let host_id = state.shared.lease.host();
    let mut path = host_id.map(|id| format!("host_id={} ", id.0)).unwrap_or_default();
    path += &format!("core={}", state.env.core().0);
    let (Some(bucket), Some(_)) = (request.named_bucket, &request.route.key) else { return path };
    let pg = request.locator(bucket).pg;
    path += &format!(" pg={}", pg.0);
    let map = state.snapshot.borrow().cluster.clone();
    if let Some(mapping) = map.mapping(pg).filter(|_| host_id.is_some()) {
        path +=
            &format!(" primary={} acting={}", mapping.primary.0, list(mapping.acting.iter().map(|id| id.0)));
        let name = |id| encoded(&DriveName::of(&map, id));
        let acting = list(mapping.acting.iter().copied().map(name));
        path += &format!(" primary_drive={} acting_drives={acting}", name(mapping.primary));
    }
    let Some(router) = router else { return path };
    let owner = router.owner(pg);
    let volumes = router.engine().volumes().disks().map(|(volume, _)| volume);
    let volumes = volumes.filter(|volume| volume.owner(router.shard_count()) == owner);
    path + &format!(" owner_core={} owner_volumes={}", owner.0, list(volumes.map(|volume| volume.0)))
}

/// Adds the volumes that hold a large body to the explanation, if there is one.
pub(super) fn note_body(request: &Request<'_>, body: &FoundBody) {
    if let (Some(path), FoundBody::Extents(body)) = (&mut *request.to.path.borrow_mut(), body) {
        let volumes: BTreeSet<_> = body.extents.iter().map(|extent| extent.volume.0).collect();
        *path += &format!(" body_volumes={}", list(volumes.into_iter()));
    }
}

/// Returns `HOST:PATH` in percent-encoding, which cannot end a field or the header.
fn encoded(name: &DriveName) -> String {
    let mut text = Vec::new();
    encode(name.host.as_bytes(), Keep::Unreserved, &mut text);
    text.push(b':');
    encode(name.path.as_bytes(), Keep::Slash, &mut text);
    String::from_utf8_lossy(&text).into_owned()
}

fn list(items: impl Iterator<Item = impl Display>) -> String {
    items.map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}
