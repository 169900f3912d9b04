//! Opens the parts of a multipart object ahead of the client that reads them.
//!
//! The next few parts are looked up, and their keys unwrapped, while the current one is read. That
//! uses only spare memory; without it, each part is opened when it is needed. The object's pin
//! covers every part that has been looked up. Runs on the accepting core.

use std::{
    collections::VecDeque,
    ops::Range,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use stria_base::MIB;
use stria_engine::{
    EngineError,
    calls::{FindPart, FoundBody, ObjectLocator, ReadRange},
    keys,
    object::{PartAt, PartTable},
};
use stria_env::{
    Env,
    sync::{Receiver, oneshot},
    wait::{self, Wait},
};
use stria_identity::keyring::BodyKeys;
use stria_pg::BodySource;
use stria_qos::{MemoryReservation, Pool};

use super::{
    body_reader::{BodyReader, Consumer},
    tiered_body::TieredBody,
};
use crate::context::{CoreState, kms::Kms};

/// The most parts that are opened ahead.
const UPCOMING_MAX: usize = 4;
/// A part is opened once the client is this close to it, in bytes.
const DISTANCE_BYTES_MAX: u64 = 64 * MIB;
/// The estimated memory of an open part, with its checksums or its inline body, in bytes.
const OPEN_PART_BYTES: u64 = 96 << 10;

/// The body of a part, ready to be read.
pub(super) enum OpenPart {
    Bytes(Bytes),
    Stored(Box<BodyReader>),
    Tiered(Box<TieredBody>),
}

/// A range of a multipart object.
pub(super) struct MultipartRange {
    pub(super) locator: ObjectLocator,
    pub(super) table: PartTable,
    /// `None` if the object is not encrypted.
    pub(super) keys: Option<BodyKeys>,
    pub(super) range: Range<u64>,
}

impl MultipartRange {
    async fn open(&self, state: &Rc<CoreState>, part: PartAt) -> Result<OpenPart, EngineError> {
        let ObjectLocator { pg, bucket, .. } = self.locator;
        let range = self.range.start.saturating_sub(part.start)..part.bytes.min(self.range.end - part.start);
        let call = FindPart {
            locator: self.locator.clone(),
            id: self.table.id,
            number: part.number,
            range: ReadRange::between(range.start, range.end),
        };
        let found = state.call(pg, call).await?;
        if found.meta.size != part.bytes {
            return Err(EngineError::UnreadableRow);
        }
        let keys = match &self.keys {
            Some(keys) => Some(Kms(state).body_keys(&found.meta.seal, bucket, keys.kek()).await?),
            None => None,
        };
        let body = match found.body {
            FoundBody::Bytes(bytes) => {
                return Ok(OpenPart::Bytes(match keys {
                    Some(keys) => keys.open_whole(&bytes, part.bytes)?,
                    None => bytes,
                }));
            }
            FoundBody::Tiered => {
                let body = TieredBody::new(state, bucket, &found.meta, part.start, keys.as_ref())?;
                return Ok(OpenPart::Tiered(Box::new(body)));
            }
            FoundBody::Extents(body) => {
                let rows = || vec![keys::part(bucket, self.table.id, part.number)];
                BodySource::new(&state.gateway, body, pg, rows)
            }
            FoundBody::Coded(body, set) => BodySource::coded(&state.gateway, body, pg, *set),
            FoundBody::None | FoundBody::Parts => return Err(EngineError::UnreadableRow),
        };
        Ok(OpenPart::Stored(Box::new(BodyReader::new(body, keys.as_ref(), range))))
    }
}

/// A part that a task of its own opens.
struct UpcomingPart {
    start: u64,
    opening: Receiver<Result<OpenPart, EngineError>>,
    opened: Option<OpenPart>,
    /// Shared with the task, which continues if the client disconnects.
    _memory: Rc<MemoryReservation>,
}

impl UpcomingPart {
    /// Takes the task's result if there is one. An error is dropped, because its cause may be gone
    /// when the client reaches the part.
    fn collect(&mut self) {
        let polled = Pin::new(&mut self.opening).poll(&mut Context::from_waker(Waker::noop()));
        if let Poll::Ready(Some(Ok(opened))) = polled {
            self.opened = Some(opened);
        }
    }
}

/// Opens the parts of a range in order.
pub(super) struct PartPrefetcher {
    object: Rc<MultipartRange>,
    upcoming: VecDeque<UpcomingPart>,
    /// The offset in the object at which the parts end that are open or being opened.
    opened_end: u64,
}

impl PartPrefetcher {
    pub(super) fn new(object: MultipartRange) -> Self {
        Self { opened_end: object.range.start, object: Rc::new(object), upcoming: VecDeque::new() }
    }

    /// Returns the next part, which contains the offset `at`.
    pub(super) async fn next(
        &mut self,
        consumer: &Consumer,
        at: u64,
    ) -> Result<(PartAt, OpenPart), EngineError> {
        let part = self.object.table.at_offset(at).ok_or(EngineError::UnreadableRow)?;
        self.opened_end = self.opened_end.max(part.start + part.bytes);
        let is_upcoming = self.upcoming.front().is_some_and(|next| next.start == part.start);
        let upcoming = if is_upcoming { self.upcoming.pop_front() } else { None };
        self.open_ahead(consumer, at);
        if let Some(mut upcoming) = upcoming {
            upcoming.collect();
            if let Some(opened) = upcoming.opened {
                return Ok((part, opened));
            }
            if let Some(opened) = wait::on(Wait::Ring, pin!(upcoming.opening)).await {
                return Ok((part, opened?));
            }
        }
        Ok((part, self.object.open(&consumer.state, part).await?))
    }

    /// Starts to open the parts that a client at the offset `at` will soon need.
    pub(super) fn open_ahead(&mut self, consumer: &Consumer, at: u64) {
        let Consumer { state, client, .. } = consumer;
        let end = self.object.range.end.min(at + DISTANCE_BYTES_MAX);
        while self.upcoming.len() < UPCOMING_MAX && self.opened_end < end {
            // Not from the pool of buffers, for which the current part may have to wait.
            let now_ns = state.env.runtime().now_ns();
            let Some(memory) = state.shares.take_spare(client, Pool::Retained, OPEN_PART_BYTES, now_ns)
            else {
                return;
            };
            let Some(part) = self.object.table.at_offset(self.opened_end) else { return };
            let memory = Rc::new(memory);
            let (sender, opening) = oneshot();
            self.opened_end = part.start + part.bytes;
            self.upcoming.push_back(UpcomingPart {
                start: part.start,
                opening,
                opened: None,
                _memory: memory.clone(),
            });
            let object = self.object.clone();
            let core = state.clone();
            state.env.spawn(async move {
                sender.send(object.open(&core, part).await);
                drop(memory);
            });
        }
    }

    /// Starts the requests for the next parts in a tier, up to the offset `until`.
    pub(super) fn prefetch_from_tier(&mut self, consumer: &Consumer, until: u64) {
        for part in &mut self.upcoming {
            part.collect();
            let Some(OpenPart::Tiered(body)) = &mut part.opened else { return };
            if !body.prefetch(consumer, part.start..self.object.range.end, until) {
                return;
            }
        }
    }

    /// Starts to read the first span of the next part, if that is open.
    pub(super) fn read_ahead(&mut self, consumer: &Consumer) {
        let Some(next) = self.upcoming.front_mut() else { return };
        next.collect();
        if let Some(OpenPart::Stored(reader)) = &mut next.opened {
            reader.read_ahead(consumer);
        }
    }
}
