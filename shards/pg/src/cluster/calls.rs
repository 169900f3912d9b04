//! Calls to the primary of a PG, wherever it is.
//!
//! Invariant: an answer that rests on reading was given under a lease that still held after the rows were read; a write that counts is
//! answered in any case. A call is repeated only when it did nothing: otherwise its caller hears that the outcome is unknown.

use std::{collections::BTreeMap, rc::Rc, sync::Arc};

use stria_base::{CoreId, PgId, VolumeId};
use stria_engine::{
    Call, EngineError, Reply,
    calls::{FoundBody, Operation, Pin, Release, Unpin},
    expire::VersionState,
    object::{VersionSelector, Versioning},
    quota::{ReleaseQuota, ReservationId},
};
use stria_env::{
    Env,
    sync::{Either, oneshot, race},
};
use stria_store::{ExtentBody, NewBody, SpaceLevel, StoreError};

use super::{
    Cluster, Inner,
    links::{Lost, Place},
    message::{Answer, Question},
};
use crate::{Router, Undelivered, protocol::NodeId};

/// Longest wait for a primary, nanoseconds: a takeover is over by then.
pub(crate) const PATIENCE_NS: u64 = 10_000_000_000;
/// Longest time that a call may take without a large body, nanoseconds.
const CALL_NS_MAX: u64 = 30_000_000_000;
/// Bytes a second that members take of a large body at least.
const BODY_BYTES_PER_S_MIN: u64 = 8 << 20;
/// Pause before a call is tried again while no news comes, nanoseconds.
pub(crate) const RETRY_NS: u64 = 50_000_000;
/// Shortest pause before a call is tried again, nanoseconds: news about other PGs would have it tried without a rest.
const RETRY_NS_MIN: u64 = 5_000_000;

/// Where calls for PGs run: on a core of this node, or at another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Here(CoreId),
    There(Place),
}

/// Longest time that a call with a large body of this length may take, nanoseconds.
pub(super) fn call_ns_max(body_bytes: u64) -> u64 {
    CALL_NS_MAX + body_bytes * 1_000 / BODY_BYTES_PER_S_MIN * 1_000_000
}

impl<E: Env> Cluster<E> {
    /// Runs a call as the primary of `pg`.
    ///
    /// # Errors
    /// `Elsewhere` when no primary took the call for 10 seconds, `Unreachable` when it is unknown whether the call took effect.
    pub(crate) async fn call(&self, router: &Router<E>, pg: PgId, call: Call) -> Result<Reply, Undelivered> {
        self.call_all(router, &[pg], call).await
    }

    /// Divides PGs by the owner cores of their primaries, which may change before a call gets there. PGs whose primary
    /// is unknown or down are one part.
    pub(crate) fn by_owner(&self, pgs: impl Iterator<Item = PgId>, cores: u16) -> Vec<Vec<PgId>> {
        let mut parts: BTreeMap<Option<Owner>, Vec<PgId>> = BTreeMap::new();
        for pg in pgs {
            parts.entry(self.owner(pg, cores)).or_default().push(pg);
        }
        parts.into_values().collect()
    }

    fn owner(&self, pg: PgId, cores: u16) -> Option<Owner> {
        let primary = self.0.map.borrow().mapping(pg)?.primary;
        if primary == self.0.me.node {
            return Some(Owner::Here(pg.owner(cores)));
        }
        self.0.place(primary, pg).filter(|_| self.0.is_worth_asking(primary, pg)).map(Owner::There)
    }

    /// Runs a call for PGs that have one owner core, as [`Cluster::by_owner`] says.
    ///
    /// # Errors
    /// As [`Cluster::call`]; `Elsewhere` at once when the PGs have different owners by now.
    pub(crate) async fn call_all(
        &self,
        router: &Router<E>,
        pgs: &[PgId],
        mut call: Call,
    ) -> Result<Reply, Undelivered> {
        let until_ns = self.0.env.mono_ns() + PATIENCE_NS;
        let has_body = body_of(&mut call).is_some_and(|body| body.node == 0);
        loop {
            let news = self.0.news.notified();
            let owner = self.owner(pgs[0], router.core_count());
            if pgs.iter().any(|pg| self.owner(*pg, router.core_count()) != owner) {
                return Err(Undelivered::Elsewhere);
            }
            let is_there = matches!(owner, Some(Owner::There(_)));
            if let Some(body) = body_of(&mut call).filter(|_| has_body) {
                // The body lies on this node, which was primary when it came. A new primary copies it from here.
                body.node = if is_there { self.0.me.node.0 } else { 0 };
            }
            let outcome = match owner {
                Some(Owner::Here(core)) => router.deliver(core, pgs.to_vec(), call.clone()).await,
                Some(Owner::There(place)) => {
                    let outcome = self.0.run_there(place, pgs, &call).await;
                    if outcome.is_ok()
                        && let Some(room) = room_of(&mut call).and_then(Option::take)
                    {
                        let _ = router.run_on(router.owner(pgs[0]), ReleaseQuota { reservation: room }).await;
                    }
                    outcome
                }
                None => Err(Undelivered::Elsewhere),
            };
            match outcome {
                Err(Undelivered::Elsewhere) if self.0.env.mono_ns() < until_ns => {
                    self.0.env.sleep(RETRY_NS_MIN).await;
                    race(news, self.0.env.sleep(RETRY_NS)).await;
                }
                outcome => {
                    if has_body && (is_there || matches!(outcome, Err(Undelivered::Elsewhere))) {
                        free_body(router, pgs[0], &mut call).await;
                    }
                    return outcome;
                }
            }
        }
    }

    /// Runs a call on this core, if this node leads in the PGs.
    ///
    /// # Errors
    /// As [`Cluster::call`].
    pub(crate) async fn run(&self, pgs: &[PgId], mut call: Call) -> Result<Reply, Undelivered> {
        let ns_max = call_ns_max(body_of(&mut call).map_or(0, |body| body.bytes));
        if only_reads(&call) {
            let reading = Box::pin(self.0.run_led(pgs, call));
            return match race(reading, self.0.env.sleep(ns_max)).await {
                Either::First(outcome) => outcome,
                Either::Second(()) => Err(Undelivered::Unreachable),
            };
        }
        // The call goes on when its caller has left: between its record and what it does then it must not end.
        let (sender, receiver) = oneshot();
        let body = body_of(&mut call).filter(|body| body.node == 0).cloned();
        let (inner, pgs) = (self.0.clone(), pgs.to_vec());
        self.0.env.spawn(async move {
            let outcome = inner.run_with_body(&pgs, call).await;
            if let (Err(Undelivered::Elsewhere), Some(body), false) = (&outcome, body, sender.is_awaited()) {
                // Nobody tries it again.
                inner.store().release(body.extents);
            }
            if let (Ok(reply), false) = (&outcome, sender.is_awaited()) {
                inner.unpin_later(reply);
            }
            sender.send(outcome);
        });
        match race(receiver, self.0.env.sleep(ns_max)).await {
            Either::First(Some(outcome)) => outcome,
            Either::First(None) | Either::Second(()) => Err(Undelivered::Unreachable),
        }
    }
}

/// A call that runs in PGs, and the epoch of each.
struct Entered<'a, E: Env> {
    inner: &'a Inner<E>,
    pgs: &'a [PgId],
    epochs: Vec<u32>,
}

impl<E: Env> Drop for Entered<'_, E> {
    fn drop(&mut self) {
        // News wakes all calls that wait, so there is only some for those who wait for this.
        let mut is_news = self.inner.lacked_record_room.take();
        for pg in self.pgs {
            let mut member = self.inner.members[pg].borrow_mut();
            member.running -= 1;
            is_news |= !member.leads();
        }
        if is_news {
            self.inner.news.notify_all();
        }
    }
}

impl<E: Env> Inner<E> {
    /// Runs a call on this core. Its large body may lie at another node, which was primary when it came; there it stays.
    async fn run_with_body(self: &Rc<Self>, pgs: &[PgId], mut call: Call) -> Result<Reply, Undelivered> {
        let Some(body) = body_of(&mut call).filter(|body| body.node != 0) else {
            return self.run_led(pgs, call).await;
        };
        let from = NodeId(body.node);
        if !self.is_primary(pgs) {
            return Err(Undelivered::Elsewhere);
        }
        if !self.is_up(from) {
            return Err(Undelivered::Unreachable);
        }
        let here = match self.copy_body(from, body).await {
            Ok(here) => here,
            Err(error @ StoreError::Full { .. }) => return self.refuse(call, error).await,
            Err(_) => return Err(Undelivered::Unreachable),
        };
        body.clone_from(&here);
        let outcome = self.run_led(pgs, call).await;
        if let Err(Undelivered::Elsewhere) = outcome {
            self.store().release(here.extents);
        }
        outcome
    }

    /// Runs a call on this core. `Elsewhere` means that it did nothing, and that a large body which it brought is still there.
    async fn run_led(self: &Rc<Self>, pgs: &[PgId], mut call: Call) -> Result<Reply, Undelivered> {
        let body = body_of(&mut call).cloned();
        let room = match &body {
            _ if self.lacks_room(pgs[0], needed_room(&call)) => Err(StoreError::Full { volume: VolumeId(0) }),
            Some(body) => self.hand_out(pgs[0], body).await,
            None => Ok(()),
        };
        if let Err(error) = room {
            self.store().release(body.map(|body| body.extents).unwrap_or_default());
            return self.refuse(call, error).await;
        }
        let entered = self.enter(pgs, only_reads(&call)).await?;
        let reply = self.run_here(pgs[0], call).await;
        if let (Some(body), Some(error)) = (&body, error_of(&reply))
            && !matches!(error, EngineError::Store(_))
        {
            // No record names it.
            self.take_back(pgs[0], body.id);
        }
        let is_led = pgs
            .iter()
            .zip(&entered.epochs)
            .all(|(pg, epoch)| self.is_in(*pg, *epoch) && self.may_answer(*pg));
        // After the epoch, rows may be shown to the next primary whose records do not count in the end.
        let is_certain = is_led
            || pgs.iter().all(|pg| {
                let member = self.members[pg].borrow();
                member.shown <= member.group.committed()
            });
        drop(entered);
        match error_of(&reply) {
            // The change was taken back, so it can be made again.
            Some(EngineError::Store(StoreError::RolledBack)) => {}
            Some(EngineError::Store(_)) => return Ok(reply),
            None if changes(&reply) && is_certain => return Ok(reply),
            None if changes(&reply) => return Err(Undelivered::Unreachable),
            _ if is_led => return Ok(reply),
            _ => {}
        }
        self.unpin_later(&reply);
        // The engine frees the body of a change that it does not make.
        Err(if body.is_some() { Undelivered::Unreachable } else { Undelivered::Elsewhere })
    }

    /// The reply to a call for which there is no room.
    async fn refuse(&self, mut call: Call, error: StoreError) -> Result<Reply, Undelivered> {
        if let Some(room) = room_of(&mut call).and_then(Option::take) {
            ReleaseQuota { reservation: room }.run(&self.engine).await;
        }
        match call {
            Call::PutObject(_) => Ok(Reply::PutObject(Err(error.into()))),
            Call::PutVersion(_) => Ok(Reply::PutVersion(Err(error.into()))),
            Call::PutPart(_) => Ok(Reply::PutPart(Err(error.into()))),
            Call::CreateUpload(_) => Ok(Reply::CreateUpload(Err(error.into()))),
            Call::UpdateMetadata(_) => Ok(Reply::UpdateMetadata(Err(error.into()))),
            Call::DeleteVersion(_) => Ok(Reply::DeleteVersion(Err(error.into()))),
            Call::Expire(_) => Ok(Reply::Expire(Err(error.into()))),
            _ => Err(Undelivered::Unreachable),
        }
    }

    /// Gives back the pin of a reply that nobody gets.
    fn unpin_later(self: &Rc<Self>, reply: &Reply) {
        if let Some(pin) = pin_of(reply) {
            let inner = self.clone();
            self.env.spawn(async move { Unpin { pin }.run(&inner.engine).await });
        }
    }

    /// Whether this node is the primary of all these PGs, or about to be.
    fn is_primary(&self, pgs: &[PgId]) -> bool {
        let is_mine = |pg: &PgId| {
            let member = self.members.get(pg);
            member.is_some_and(|member| member.borrow().group.entry().primary == self.me.node)
        };
        pgs.iter().all(is_mine)
    }

    /// Waits until this node takes calls for the PGs, and counts one more until what it returns is dropped. A change also waits while too many records of its
    /// PG do.
    async fn enter<'a>(&'a self, pgs: &'a [PgId], only_reads: bool) -> Result<Entered<'a, E>, Undelivered> {
        let until_ns = self.env.mono_ns() + PATIENCE_NS;
        loop {
            let news = self.news.notified();
            if !self.is_primary(pgs) || self.env.mono_ns() >= until_ns {
                return Err(Undelivered::Elsewhere);
            }
            let has_room = |pg: &PgId| only_reads || self.records.borrow().has_room(*pg);
            if pgs.iter().all(|pg| self.may_answer(*pg) && has_room(pg)) {
                let enter = |pg: &PgId| {
                    let mut member = self.members[pg].borrow_mut();
                    member.running += 1;
                    member.group.entry().epoch
                };
                return Ok(Entered { inner: self, pgs, epochs: pgs.iter().map(enter).collect() });
            }
            self.lacked_record_room.set(self.lacked_record_room.get() || !pgs.iter().all(has_room));
            race(news, self.env.sleep(RETRY_NS)).await;
        }
    }

    /// Runs a call at another node.
    async fn run_there(&self, place: Place, pgs: &[PgId], call: &Call) -> Result<Reply, Undelivered> {
        let mut call = call.clone();
        // The room was promised by a core of this node.
        if let Some(room) = room_of(&mut call) {
            *room = None;
        }
        let ns_max = call_ns_max(body_of(&mut call).map_or(0, |body| body.bytes));
        let only_reads = only_reads(&call);
        let question = Question::Call(pgs.to_vec(), Box::new(call));
        match self.links.ask(place, &question, ns_max).await {
            Ok(Answer::Reply(reply)) => {
                if let Some(pin) = pin_of(&reply) {
                    self.borrow(place, pin);
                }
                Ok(taken_from(place.node, *reply))
            }
            Ok(Answer::Elsewhere) | Err(Lost::Unsent) => Err(Undelivered::Elsewhere),
            Err(Lost::Unanswered) if only_reads => Err(Undelivered::Elsewhere),
            Ok(_) | Err(Lost::Unanswered) => Err(Undelivered::Unreachable),
        }
    }

    /// Runs a call that came from another node.
    pub(super) async fn run_for_another(self: &Rc<Self>, pgs: &[PgId], mut call: Call) -> Answer {
        let mut claimed = None;
        if let Some(body) = body_of(&mut call) {
            match self.bodies.claim(body) {
                Some(stored) => {
                    claimed = Some(stored.clone());
                    *body = stored;
                }
                None if body.node == self.me.node.0 => return Answer::Failed(StoreError::NoResponse),
                None => {}
            }
        }
        let outcome = Cluster(self.clone()).run(pgs, call).await;
        match outcome {
            Ok(reply) => {
                if let Some(pin) = pin_of(&reply) {
                    self.lend(pin);
                }
                Answer::Reply(Box::new(reply))
            }
            Err(Undelivered::Elsewhere) => {
                // The next primary copies it.
                claimed.into_iter().for_each(|body| self.keep_body(body));
                Answer::Elsewhere
            }
            Err(Undelivered::Unreachable) => Answer::Failed(StoreError::NoResponse),
        }
    }
}

/// Frees the large body of a call, which lies here and which no row here will name.
async fn free_body<E: Env>(router: &Router<E>, pg: PgId, call: &mut Call) {
    let Some(body) = body_of(call) else { return };
    let extents = std::mem::take(&mut body.extents);
    // A core that has ended takes its space along.
    let _ = router.run_on(router.owner(pg), Release { extents }).await;
}

/// The large body that a call gives to a row.
fn body_of(call: &mut Call) -> Option<&mut ExtentBody> {
    let body = match call {
        Call::PutObject(call) => &mut call.body,
        Call::PutVersion(call) => &mut call.body,
        Call::PutPart(call) => &mut call.body,
        _ => return None,
    };
    if let NewBody::Extents(body) = body { Some(body) } else { None }
}

/// The room that a call was promised, in a bucket with quotas.
fn room_of(call: &mut Call) -> Option<&mut Option<ReservationId>> {
    match call {
        Call::PutObject(call) => Some(&mut call.reservation),
        Call::PutVersion(call) => Some(&mut call.reservation),
        Call::PutPart(call) => Some(&mut call.reservation),
        Call::CompleteUpload(call) => Some(&mut call.reservation),
        _ => None,
    }
}

/// The pin that a reply gives to its caller.
fn pin_of(reply: &Reply) -> Option<Pin> {
    if let Reply::Lookup(Ok(found)) = reply { found.pin } else { None }
}

/// A reply of another node, whose bodies lie there.
fn taken_from(node: NodeId, mut reply: Reply) -> Reply {
    let body = match &mut reply {
        Reply::Lookup(Ok(found)) => {
            found.pin_node = node.0;
            &mut found.body
        }
        Reply::FindPart(Ok(found)) => &mut found.body,
        _ => return reply,
    };
    if let FoundBody::Extents(body) = body {
        let there = ExtentBody { node: node.0, ..(**body).clone() };
        *body = Arc::new(there);
    }
    reply
}

/// What the members of a PG need room for to take a call.
fn needed_room(call: &Call) -> SpaceLevel {
    match call {
        Call::PutObject(_) | Call::PutVersion(_) | Call::PutPart(_) => SpaceLevel::All,
        Call::CreateUpload(_) | Call::UpdateMetadata(_) => SpaceLevel::Rows,
        // Delete markers.
        Call::DeleteVersion(call) if call.version == VersionSelector::Current => SpaceLevel::Rows,
        Call::Expire(call) if call.state == VersionState::Current && call.mode != Versioning::Off => {
            SpaceLevel::Rows
        }
        _ => SpaceLevel::Deletions,
    }
}

fn only_reads(call: &Call) -> bool {
    matches!(
        call,
        Call::Lookup(_)
            | Call::FindPart(_)
            | Call::ListVersions(_)
            | Call::FindUpload(_)
            | Call::ListParts(_)
            | Call::List(_)
            | Call::ListUploads(_)
            | Call::IsEmpty(_)
    )
}

/// Whether a reply says that something was changed: that was committed, and stays so.
fn changes(reply: &Reply) -> bool {
    match reply {
        Reply::DeleteObject(Ok(deleted)) | Reply::DeleteVersion(Ok(deleted)) => {
            deleted.existed || deleted.is_delete_marker
        }
        Reply::PutObject(Ok(_))
        | Reply::PutVersion(Ok(_))
        | Reply::Expire(Ok(true))
        | Reply::UpdateMetadata(Ok(_))
        | Reply::CreateUpload(Ok(_))
        | Reply::PutPart(Ok(_))
        | Reply::CompleteUpload(Ok(_))
        | Reply::AbortUpload(Ok(())) => true,
        _ => false,
    }
}

pub(super) fn error_of(reply: &Reply) -> Option<&EngineError> {
    match reply {
        Reply::Lookup(Err(error))
        | Reply::FindPart(Err(error))
        | Reply::PutObject(Err(error))
        | Reply::DeleteObject(Err(error))
        | Reply::PutVersion(Err(error))
        | Reply::DeleteVersion(Err(error))
        | Reply::Expire(Err(error))
        | Reply::ListVersions(Err(error))
        | Reply::UpdateMetadata(Err(error))
        | Reply::CreateUpload(Err(error))
        | Reply::FindUpload(Err(error))
        | Reply::PutPart(Err(error))
        | Reply::ListParts(Err(error))
        | Reply::CompleteUpload(Err(error))
        | Reply::AbortUpload(Err(error))
        | Reply::List(Err(error))
        | Reply::ListUploads(Err(error))
        | Reply::IsEmpty(Err(error)) => Some(error),
        _ => None,
    }
}
