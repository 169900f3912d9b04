//! Storage events: one per committed change, emitted once the change is durable. The server counts
//! them for its metrics, and the simulator checks them.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use stria_base::{BucketId, Hlc};

/// An event: one committed change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StorageEvent {
    /// An object became visible.
    ObjectCreated {
        /// Bucket of the object.
        bucket: BucketId,
        /// Key of the object.
        key: Box<[u8]>,
        /// Version of the object; `None` is the null version.
        version_id: Option<u128>,
        /// When the change was sequenced.
        hlc: Hlc,
        /// Size of the object in bytes.
        size: u64,
        /// ETag of the object as clients see it, without quotes.
        etag: String,
    },
    /// An object was removed or covered with a delete marker.
    ObjectDeleted {
        /// Bucket of the object.
        bucket: BucketId,
        /// Key of the object.
        key: Box<[u8]>,
        /// The version that was removed, or that the delete marker got; `None` is the null version.
        version_id: Option<u128>,
        /// When the change was sequenced.
        hlc: Hlc,
        /// Whether a delete marker was put instead of removing data.
        is_delete_marker: bool,
    },
    /// An object's tags changed.
    ObjectTagged {
        /// Bucket of the object.
        bucket: BucketId,
        /// Key of the object.
        key: Box<[u8]>,
        /// Version of the object; `None` is the null version.
        version_id: Option<u128>,
        /// When the change was sequenced.
        hlc: Hlc,
        /// Whether the object has no tags now.
        is_removal: bool,
    },
    /// An object's access control list changed.
    ObjectAclPut {
        /// Bucket of the object.
        bucket: BucketId,
        /// Key of the object.
        key: Box<[u8]>,
        /// Version of the object; `None` is the null version.
        version_id: Option<u128>,
        /// When the change was sequenced.
        hlc: Hlc,
    },
}

/// The kind of change that an event is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub enum EventKind {
    /// Kind of the event [`StorageEvent::ObjectCreated`].
    ObjectCreated,
    /// Kind of the event [`StorageEvent::ObjectDeleted`].
    ObjectDeleted,
    /// Kind of the event [`StorageEvent::ObjectTagged`].
    ObjectTagged,
    /// Kind of the event [`StorageEvent::ObjectAclPut`].
    ObjectAclPut,
    /// A bucket was created. This is only counted, by the core that served the request.
    BucketCreated,
    /// A bucket was deleted. This is only counted, by the core that served the request.
    BucketDeleted,
}

impl EventKind {
    /// All kinds of events, in the order of their numbers.
    pub const ALL: [Self; 6] = [
        Self::ObjectCreated,
        Self::ObjectDeleted,
        Self::ObjectTagged,
        Self::ObjectAclPut,
        Self::BucketCreated,
        Self::BucketDeleted,
    ];

    /// The name of the kind in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::ObjectCreated => "object_created",
            Self::ObjectDeleted => "object_deleted",
            Self::ObjectTagged => "object_tagged",
            Self::ObjectAclPut => "object_acl_put",
            Self::BucketCreated => "bucket_created",
            Self::BucketDeleted => "bucket_deleted",
        }
    }
}

/// Receives the events of one shard. It is called on that shard once a change is durable, in commit
/// order per PG, and must not block.
pub trait EventSink {
    /// Receives one event.
    fn emit(&self, event: StorageEvent);
    /// Counts an event. Called for every event, also when [`EventSink::wants_events`] is false and
    /// no event is built.
    fn note(&self, _kind: EventKind) {}
    /// Whether this sink reads events; if not, no event is built.
    fn wants_events(&self) -> bool {
        true
    }
}

/// Discards all events.
pub struct NoSink;

impl EventSink for NoSink {
    fn emit(&self, _event: StorageEvent) {}
    fn wants_events(&self) -> bool {
        false
    }
}

/// Counts events by kind and discards them: the server's sink while there are no subscribers.
/// Clones share the counts.
#[derive(Clone, Default)]
pub struct CountingSink(Rc<[Cell<u64>; EventKind::ALL.len()]>);

impl CountingSink {
    /// Number of events of each kind so far, in the order of [`EventKind::ALL`].
    #[must_use]
    pub fn counts(&self) -> [u64; EventKind::ALL.len()] {
        std::array::from_fn(|kind| self.0[kind].get())
    }
}

impl EventSink for CountingSink {
    fn emit(&self, _event: StorageEvent) {}
    fn note(&self, kind: EventKind) {
        let count = &self.0[kind as usize];
        count.set(count.get() + 1);
    }
    fn wants_events(&self) -> bool {
        false
    }
}

/// Keeps all events, for tests and the simulator.
#[derive(Clone, Default)]
pub struct CollectingSink(Rc<RefCell<Vec<StorageEvent>>>);

impl CollectingSink {
    /// Returns the events that were collected since the last call.
    #[must_use]
    pub fn take(&self) -> Vec<StorageEvent> {
        std::mem::take(&mut self.0.borrow_mut())
    }
}

impl EventSink for CollectingSink {
    fn emit(&self, event: StorageEvent) {
        self.0.borrow_mut().push(event);
    }
}
