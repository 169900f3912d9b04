//! The hardware of the timing mode: drives, network ports and cores as queues in virtual time.
//!
//! Without these models, every operation takes a random time whatever its size and the load, which
//! finds races but says nothing about speed. The models draw no random numbers.

use std::{cell::Cell, rc::Rc};

/// One second, in nanoseconds.
pub const SECOND_NS: u64 = 1_000_000_000;

/// Returns the nanoseconds that `amount` takes at `per_second`. A rate of 0 is unlimited.
pub(super) fn ns_at_rate(amount: u64, per_second: u64) -> u64 {
    (amount * SECOND_NS).checked_div(per_second).unwrap_or(0)
}

/// A resource that serves one request at a time, in the order of arrival.
#[derive(Default)]
pub(super) struct FifoQueue {
    pub(super) idle_at_ns: Cell<u64>,
    /// The sum of all service times.
    pub(super) busy_ns: Cell<u64>,
}

impl FifoQueue {
    /// Appends a request, and returns the time at which its service ends.
    pub(super) fn reserve(&self, now_ns: u64, service_ns: u64) -> u64 {
        self.busy_ns.update(|busy_ns| busy_ns + service_ns);
        self.idle_at_ns.update(|idle_at_ns| idle_at_ns.max(now_ns) + service_ns);
        self.idle_at_ns.get()
    }
}

/// The speed of a drive. A rate of 0 is unlimited.
#[derive(Clone, Copy, Debug, Default)]
pub struct DriveModel {
    /// The bandwidth.
    pub bytes_per_s: u64,
    /// The number of reads, writes and flushes per second.
    pub iops: u64,
    /// The time that each operation takes in addition, without occupying the drive.
    pub latency_ns: u64,
    /// The time for which a flush or a durable write occupies the drive in addition.
    pub flush_ns: u64,
    /// The same for a transfer that does not begin where the previous one ended.
    pub seek_ns: u64,
    /// If this is not 0, the rates are those of a Linux cgroup. Reads and writes then each have the
    /// full rates, and may run ahead of them by this time.
    pub throttle_slice_ns: u64,
}

impl DriveModel {
    /// An NVMe drive with power-loss protection.
    pub const NVME: Self = Self {
        bytes_per_s: 2_000_000_000,
        iops: 500_000,
        latency_ns: 80_000,
        flush_ns: 10_000,
        seek_ns: 0,
        throttle_slice_ns: 0,
    };
    /// A hard disk without a write cache, and with 100 seeks per second.
    pub const HARD_DISK: Self =
        Self { bytes_per_s: 200_000_000, iops: 0, flush_ns: 0, seek_ns: 10_000_000, ..Self::NVME };
}

/// The kind of an operation of a drive.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IoKind {
    Read,
    Write,
    DurableWrite,
    Flush,
}

/// The queue that all volumes of one drive share.
#[derive(Default)]
pub struct DriveQueue {
    /// The speed for operations that are submitted from now on.
    pub model: Cell<DriveModel>,
    queue: FifoQueue,
    throttled_reads: FifoQueue,
    /// The volume and the offset at which the last transfer ended.
    head: Cell<Option<(u64, u64)>>,
}

impl DriveQueue {
    /// Creates the queue of an idle drive.
    #[must_use]
    pub fn new(model: DriveModel) -> Rc<Self> {
        Rc::new(Self { model: Cell::new(model), ..Self::default() })
    }

    /// Returns the time for which the drive has been occupied since the last call.
    pub fn take_busy_ns(&self) -> u64 {
        self.queue.busy_ns.take().max(self.throttled_reads.busy_ns.take())
    }

    /// Queues an operation, and returns the time of its completion.
    pub(super) fn submit(&self, now_ns: u64, kind: IoKind, volume: u64, offset: u64, bytes: u64) -> u64 {
        let model = self.model.get();
        let mut service_ns = ns_at_rate(bytes, model.bytes_per_s).max(ns_at_rate(1, model.iops));
        if kind != IoKind::Flush
            && self.head.replace(Some((volume, offset + bytes))) != Some((volume, offset))
        {
            service_ns += model.seek_ns;
        }
        if matches!(kind, IoKind::DurableWrite | IoKind::Flush) {
            service_ns += model.flush_ns;
        }
        let is_throttled_read = kind == IoKind::Read && model.throttle_slice_ns > 0;
        let queue = if is_throttled_read { &self.throttled_reads } else { &self.queue };
        let served_ns = queue.reserve(now_ns, service_ns).saturating_sub(model.throttle_slice_ns);
        served_ns.max(now_ns) + model.latency_ns
    }
}

/// The speed of the network between hosts. Its switches never congest, and it loses no packets.
#[derive(Clone, Copy, Debug)]
pub struct NetworkModel {
    /// The bandwidth of each host in each direction; 0 is unlimited.
    pub bytes_per_s: u64,
    /// The round-trip time between idle hosts.
    pub round_trip_ns: u64,
    /// The most bytes of one direction of a connection that are unacknowledged or unread.
    pub socket_buffer_bytes: u64,
    /// The time for which a core runs nothing else after it has sent or received 1 KiB.
    pub cpu_ns_per_kib: u64,
}

impl NetworkModel {
    /// 100 GbE within a data center, with Linux's default limit on a send buffer.
    pub const ETHERNET_100G: Self = Self {
        bytes_per_s: 12_500_000_000,
        round_trip_ns: 200_000,
        socket_buffer_bytes: 4 << 20,
        cpu_ns_per_kib: 0,
    };
}

/// The two directions of a host's network port.
#[derive(Default)]
pub(super) struct NetworkPort {
    pub(super) outbound: FifoQueue,
    pub(super) inbound: FifoQueue,
}
