//! The phases into which the latency of a request is divided.

use crate::wait::Wait;

/// A phase of request processing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(usize)]
pub enum Phase {
    /// Receiving and parsing the head, and waiting for the fair-share scheduler.
    Head,
    /// Authenticating and authorizing the caller.
    Auth,
    /// Running in the storage engine of any core, and its waits that have no phase of their own.
    Storage,
    /// Waiting in the rings to and from another core, and until each core takes the message.
    Ring,
    /// Waiting for reads, writes and flushes of volumes, other than those of the WAL.
    Disk,
    /// Waiting for the group commit of the WAL on a standalone server.
    Wal,
    /// Waiting for other drives, and for the commit of a write on a quorum.
    Replication,
    /// Waiting for the request body.
    Body,
    /// Everything else: hashing, encrypting, building the response, and waiting for memory.
    Work,
    /// Sending the response.
    Send,
}

impl Phase {
    /// All phases, in the order of their numbers.
    pub const ALL: [Self; 10] = [
        Self::Head,
        Self::Auth,
        Self::Storage,
        Self::Ring,
        Self::Disk,
        Self::Wal,
        Self::Replication,
        Self::Body,
        Self::Work,
        Self::Send,
    ];

    /// The name of the phase in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.field().trim_end_matches("_us")
    }

    /// The name of the log field that holds the duration of the phase in microseconds.
    #[must_use]
    pub const fn field(self) -> &'static str {
        match self {
            Self::Head => "head_us",
            Self::Auth => "auth_us",
            Self::Storage => "storage_us",
            Self::Ring => "ring_us",
            Self::Disk => "disk_us",
            Self::Wal => "wal_us",
            Self::Replication => "replication_us",
            Self::Body => "body_us",
            Self::Work => "work_us",
            Self::Send => "send_us",
        }
    }
}

impl From<Wait> for Phase {
    fn from(cause: Wait) -> Self {
        match cause {
            Wait::Ring => Self::Ring,
            Wait::Disk => Self::Disk,
            Wait::Wal => Self::Wal,
            Wait::Replication => Self::Replication,
        }
    }
}
