//! Requests for an immediate tiering pass, which the PG's primary carries out.
//!
//! The requests are only in memory. After a failover, the caller's next poll makes a new one.

use std::{cell::RefCell, collections::BTreeMap};

use serde::{Deserialize, Serialize};
use stria_base::{BucketId, PgId};
use stria_env::Env;

use crate::{error::EngineError, facets::Tiering};

/// A request that has not been polled for this long is forgotten.
const ABANDONED_NS: u64 = 60_000_000_000;

/// Asks for a pass over one bucket in one PG. Returns its outcome once it has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunTierPass(pub PassRequest);

/// One request for a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PassRequest {
    /// The PG.
    pub pg: PgId,
    /// The bucket.
    pub bucket: BucketId,
    /// A random number, which is the same in every poll.
    pub token: u64,
    /// Whether the pass verifies the bytes of all segments, and not only of those that are due.
    pub verifies_all: bool,
}

/// The work that a pass has done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassOutcome {
    /// The number of bodies that have got a pointer.
    pub moved_bodies: u64,
    /// Their length before compression.
    pub moved_bytes: u64,
    /// The number of segments that were deleted from tiers.
    pub deleted_segments: u64,
    /// The stored bytes that have matched their checksums.
    pub verified_bytes: u64,
    /// The first error, which has left work undone.
    pub error: Option<String>,
}

/// The outcome of each request, if it has one, and the time of its last poll.
#[derive(Default)]
pub(crate) struct PassRequests(RefCell<BTreeMap<PassRequest, (Option<PassOutcome>, u64)>>);

impl<E: Env> Tiering<'_, E> {
    #[expect(clippy::unused_async, reason = "calls are awaited, whichever they are")]
    pub(crate) async fn run_tier_pass(
        self,
        RunTierPass(request): RunTierPass,
    ) -> Result<Option<PassOutcome>, EngineError> {
        let (mut requests, now_ns) =
            (self.engine.0.pass_requests.0.borrow_mut(), self.engine.env().mono_ns());
        requests.retain(|_, (_, polled_ns)| now_ns < *polled_ns + ABANDONED_NS);
        let outcome = requests.remove(&request).and_then(|(outcome, _)| outcome);
        if outcome.is_none() {
            requests.insert(request, (None, now_ns));
        }
        Ok(outcome)
    }

    /// Returns a request that waits for its pass.
    #[must_use]
    pub fn requested_tier_pass(self) -> Option<PassRequest> {
        self.engine
            .0
            .pass_requests
            .0
            .borrow()
            .iter()
            .find(|(_, (outcome, _))| outcome.is_none())
            .map(|(request, _)| *request)
    }

    /// Records the outcome of a requested pass.
    pub fn finish_tier_pass(self, request: PassRequest, outcome: PassOutcome) {
        if let Some((stored, _)) = self.engine.0.pass_requests.0.borrow_mut().get_mut(&request) {
            *stored = Some(outcome);
        }
    }
}
