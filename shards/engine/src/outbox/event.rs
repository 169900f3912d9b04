//! The events that notification queues, change feeds and watchers receive.
//!
//! The types are stored by position (docs/internals/format/rows.md): add variants at the end, and
//! change no fields.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stria_base::Hlc;
use stria_bucket::events::EventName;

use crate::object::{ContentHeader, Etag, ObjectMeta, StorageClass, Version};

/// The bytes of metadata in an event, beyond which content headers are left out.
const METADATA_BYTES_MAX: usize = 4 << 10;

/// The request that made a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// The event that follows from the operation and not from its change: `Post` or `Copy` for a
    /// new object, and `Delete` for DeleteObjects, which also reports keys that do not exist.
    pub implied_event: Option<EventName>,
    /// The id of the caller. This and the next two are empty for the server's own changes.
    pub principal: String,
    /// The address of the client.
    pub address: String,
    /// The id of the request.
    pub request_id: String,
    /// Whether a lifecycle rule made the change.
    pub is_lifecycle: bool,
}

impl Cause {
    pub(crate) fn lifecycle() -> Self {
        Self { is_lifecycle: true, ..Self::default() }
    }
}

/// A committed change of an object, with everything that its message needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectEvent {
    /// The kind of the change.
    pub name: EventName,
    /// The object key.
    pub key: Bytes,
    /// The version that was created, changed or removed.
    pub version: Option<Version>,
    /// The object's size and ETag; `None` for removals and delete markers.
    pub content: Option<(u64, Etag)>,
    /// The time of the change, in milliseconds since 1970.
    pub time_ms: u64,
    /// Orders the events of a key. Unlike the number of a record, it also rises in a restored store
    /// and at another site, because it follows the wall clock and the changes that arrive there.
    pub hlc: Hlc,
    /// The facts that only some kinds of events have.
    pub details: Option<EventDetails>,
    /// The request that made the change.
    pub cause: Cause,
}

/// The facts that only some kinds of events have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventDetails {
    /// A lifecycle rule has changed the storage class.
    Transition {
        /// The new class.
        class: StorageClass,
    },
    /// A restore has completed.
    Restore {
        /// The class from which the object was restored.
        class: StorageClass,
        /// The end of the restore, in milliseconds since 1970.
        until_ms: u64,
    },
    /// A replication has failed.
    Replication {
        /// The id of the rule; empty if no rule selects the version any more.
        rule: String,
        /// The destination bucket.
        bucket: String,
    },
    /// The metadata of the version, which only rules with a MinIO ARN receive.
    Metadata {
        /// The storage class.
        class: StorageClass,
        /// The content headers.
        headers: Vec<(ContentHeader, Box<[u8]>)>,
        /// See [`ObjectMeta::user`].
        user: Vec<(Box<[u8]>, Box<[u8]>)>,
    },
}

impl ObjectEvent {
    /// Adds the metadata of its version to an event that has content and no other details.
    pub(super) fn with_metadata(mut self, meta: &ObjectMeta) -> Self {
        if self.content.is_none() || self.details.is_some() {
            return self;
        }
        let user_bytes = meta.user.iter().map(|(name, value)| name.len() + value.len()).sum();
        let mut room = METADATA_BYTES_MAX.saturating_sub(user_bytes);
        let mut headers = meta.headers.clone();
        headers.sort_by_key(|(header, _)| *header != ContentHeader::ContentType);
        headers.retain(|(_, value)| room.checked_sub(value.len()).inspect(|left| room = *left).is_some());
        let (class, user) = (meta.storage_class, meta.user.clone());
        self.details = Some(EventDetails::Metadata { class, headers, user });
        self
    }
}
