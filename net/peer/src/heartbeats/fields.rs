//! The fields of a heartbeat that have changed since the previous one.
//!
//! Unknown fields are ignored and missing ones keep their default, so that adjacent releases can
//! exchange heartbeats before they know each other's versions.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize};
use stria_base::SpaceUsage;
use stria_placement::{
    BackfillStats, ClusterGeneration, DriveId, DurablePosition, ErasureCounters, ErasureStats,
    HistoryPosition, HostId, PgSizes, RaftPosition,
};
use stria_supervisor::{CallLoad, DriveStats, Heartbeat, StateDigests};

use super::HostHeader;

/// The new values of the fields in which two structs differ.
pub(super) trait FieldChanges {
    type Target;

    fn between(old: &Self::Target, new: &Self::Target) -> Self;

    fn is_empty(&self) -> bool;

    fn apply_to(self, target: &mut Self::Target);
}

/// Decodes a field that the message has, even if its value is `null`.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// Defines the [`FieldChanges`] of a struct. It compiles only if each field of that struct is
/// listed: as one that is sent `whole`, as `nested` changes, or as one that is sent `elsewhere`.
macro_rules! field_changes {
    ($name:ident of $target:ident {
        whole { $($field:ident: $type:ty,)* }
        nested { $($part:ident: $changes:ty,)* }
        elsewhere { $($other:ident,)* }
    }) => {
        #[derive(Default, Serialize, Deserialize)]
        #[serde(default)]
        pub(super) struct $name {
            $(
                #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
                $field: Option<$type>,
            )*
            $(
                #[serde(skip_serializing_if = "FieldChanges::is_empty")]
                $part: $changes,
            )*
        }

        impl FieldChanges for $name {
            type Target = $target;

            fn between(old: &$target, new: &$target) -> Self {
                let $target { $($field,)* $($part,)* $($other: _,)* } = new;
                Self {
                    $($field: (old.$field != *$field).then(|| Clone::clone($field)),)*
                    $($part: FieldChanges::between(&old.$part, $part),)*
                }
            }

            fn is_empty(&self) -> bool {
                [$(self.$field.is_none(),)* $(self.$part.is_empty(),)*].iter().all(|is_same| *is_same)
            }

            fn apply_to(self, target: &mut $target) {
                $(if let Some(value) = self.$field {
                    target.$field = value;
                })*
                $(self.$part.apply_to(&mut target.$part);)*
            }
        }
    };
}

field_changes!(HeaderChanges of HostHeader {
    whole {
        id: HostId,
        process_id: u64,
        version_min: u16,
        version_max: u16,
        clock_ms: Option<u64>,
        cluster_time_ms: Option<u64>,
        initial_drives: Arc<BTreeSet<DriveId>>,
        uses_discovery: bool,
        advertised_address: Option<String>,
        listener_address: Option<SocketAddr>,
    }
    nested {}
    elsewhere {}
});

field_changes!(HeartbeatChanges of Heartbeat {
    whole {
        incarnation: u64,
        store: String,
        pg_count: u16,
        key_ids: Vec<String>,
        root_credentials_hash: Option<u64>,
        has_cluster: bool,
        is_serving: bool,
        digests: StateDigests,
        is_metadata_full: bool,
        failed_probes: BTreeSet<DriveId>,
        voters: Option<BTreeSet<DriveId>>,
        generation: Option<ClusterGeneration>,
        applied: Option<RaftPosition>,
        history: Option<HistoryPosition>,
        upgrade_hold: Option<u16>,
        pg_sizes: PgSizes,
    }
    nested {
        stats: StatsChanges,
    }
    elsewhere {
        drive, drives, reachable,
        host, process_id, version_min, version_max, clock_ms, cluster_time_ms, initial_drives,
    }
});

field_changes!(StatsChanges of DriveStats {
    whole {
        flush_us: Option<u64>,
        stalled_ms: Option<u64>,
        pgs_backfilling: u64,
        learners_backfilling: u64,
        backfill: BackfillStats,
        lagging_replicas: u64,
        is_full: bool,
        used_bytes: u64,
        space: Option<SpaceUsage>,
        used_percent: u8,
        lag_records: u64,
        corrupt_replicas: u64,
        pgs_unsurveyed: u64,
        load: CallLoad,
    }
    nested {
        erasure: ErasureChanges,
        position: PositionChanges,
    }
    elsewhere { round_trip_us, }
});

field_changes!(ErasureChanges of ErasureStats {
    whole {
        bytes_by_margin: [u64; 6],
        domain_margin: Option<u8>,
        degraded_bytes: u64,
        unreadable_bodies: u64,
        repair_bytes: u64,
        repair_bytes_per_s: u64,
        rebuild_bytes: u64,
        unplaced_bytes: u64,
        unconverted_bytes: u64,
        packed_bytes: u64,
        dead_bytes: u64,
        unpacked_bytes: u64,
        inconsistent_packs: u64,
        fragments: u64,
        fragment_bytes: u64,
        counters: ErasureCounters,
    }
    nested {}
    elsewhere {}
});

field_changes!(PositionChanges of DurablePosition {
    whole {
        frames: u64,
        applied: RaftPosition,
    }
    nested {}
    elsewhere { time_ms, }
});

/// The statistics that change in every heartbeat, but are usually equal among siblings.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Readings {
    time_ms: u64,
    round_trip_us: Option<u64>,
}

impl Readings {
    pub fn of(heartbeat: &Heartbeat) -> Self {
        Self { time_ms: heartbeat.stats.position.time_ms, round_trip_us: heartbeat.stats.round_trip_us }
    }

    pub fn apply_to(self, heartbeat: &mut Heartbeat) {
        heartbeat.stats.position.time_ms = self.time_ms;
        heartbeat.stats.round_trip_us = self.round_trip_us;
    }
}
