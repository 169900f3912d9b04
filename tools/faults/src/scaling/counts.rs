//! The counters, and how they are read from a server.

use std::{collections::BTreeMap, fs, io, path::Path};

use serde::{Deserialize, Serialize};

use crate::{faults::ensure, server::Metrics};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Counter {
    /// Index rows visited.
    #[default]
    Rows,
    /// Calls of gateways to the engine, plus the requests that the shards of a cluster receive.
    Calls,
    /// Reads and writes of volumes.
    Io,
    Flushes,
    /// Bytes read from and written to volumes.
    Bytes,
    /// Bytes allocated on the heap. It stands for work without a counter, such as copying metadata.
    Allocated,
    /// The part of those bytes by which the heap has grown.
    Retained,
}

impl Counter {
    pub const ALL: [Self; 7] =
        [Self::Rows, Self::Calls, Self::Io, Self::Flushes, Self::Bytes, Self::Allocated, Self::Retained];

    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// The difference that means nothing, such as a replica's write that follows the response.
    pub fn slack(self) -> f64 {
        match self {
            Self::Rows => 32.0,
            Self::Calls | Self::Io | Self::Flushes => 4.0,
            Self::Bytes | Self::Retained => 65_536.0,
            Self::Allocated => 16_384.0,
        }
    }
}

/// A value for every counter.
pub type Counts = BTreeMap<Counter, f64>;

pub fn counts(value: impl Fn(Counter) -> f64) -> Counts {
    Counter::ALL.into_iter().map(|counter| (counter, value(counter))).collect()
}

/// The heap counters of a server's main process. Reading them causes no work in that process.
#[derive(Clone, Copy, Default)]
pub struct Heap {
    pub allocated: f64,
    freed: f64,
}

impl Heap {
    pub fn read(path: &Path) -> io::Result<Self> {
        let bytes = fs::read(path).unwrap_or_default();
        let [allocated, freed] = bytes.as_chunks::<8>().0 else {
            return Err(io::Error::other("the server counts no allocations\nhint: use a newer --binary"));
        };
        Ok(Self {
            allocated: u64::from_ne_bytes(*allocated) as f64,
            freed: u64::from_ne_bytes(*freed) as f64,
        })
    }
}

/// All counters at one moment. The default is that of a server which has not started.
#[derive(Default)]
pub struct Reading {
    pub metrics: Metrics,
    pub heap: Heap,
}

impl Reading {
    pub fn since(&self, before: &Self) -> io::Result<Counts> {
        let sum = |name: &str, label: &str| -> io::Result<f64> {
            Ok(increases(&before.metrics, &self.metrics, name, label)?.iter().sum())
        };
        let operations = |kind: &str| sum("stria_volume_io_operations_total", &format!("kind=\"{kind}\""));
        let allocated = self.heap.allocated - before.heap.allocated;
        Ok(Counts::from([
            (Counter::Rows, sum("stria_index_rows_visited_total", "")?),
            (Counter::Calls, sum("stria_calls_total", "")? + sum("stria_replica_requests_total", "")?),
            (Counter::Io, operations("read")? + operations("write")?),
            (Counter::Flushes, operations("flush")?),
            (Counter::Bytes, sum("stria_volume_io_bytes_total", "")?),
            (Counter::Allocated, allocated),
            (Counter::Retained, (allocated - (self.heap.freed - before.heap.freed)).max(0.0)),
        ]))
    }
}

/// Returns the increase of each series of a metric whose labels contain `label`. A series that has
/// decreased was reset by the restart of its drive.
///
/// # Errors
/// If there is no such series.
pub fn increases(before: &Metrics, after: &Metrics, name: &str, label: &str) -> io::Result<Vec<f64>> {
    let earlier = BTreeMap::from_iter(before.series(name).filter(|(_, value)| *value > 0.0));
    let series = after.series(name).filter(|(labels, _)| labels.contains(label));
    let increases = Vec::from_iter(series.map(|(labels, value)| {
        value - earlier.get(labels).copied().filter(|old| *old <= value).unwrap_or(0.0)
    }));
    ensure(!increases.is_empty(), || format!("the server has no metric {name}{{{label}}}"))?;
    Ok(increases)
}

/// Returns the CPU time of the running threads of a process, in microseconds.
pub fn cpu_us(pid: u32) -> u64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let statistics = threads.filter_map(|thread| fs::read_to_string(thread.path().join("schedstat")).ok());
    statistics.filter_map(|text| text.split(' ').next()?.parse::<u64>().ok()).sum::<u64>() / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_series_counts_from_zero_and_an_absent_one_is_an_error() {
        let before = Metrics("# TYPE\nrows{a} 5\nrows{b} 9\n".to_owned());
        let after = Metrics("# TYPE\nrows{a} 7\nrows{b} 3\nrows_total 1\n".to_owned());
        assert_eq!(increases(&before, &after, "rows", "").expect("present"), [2.0, 3.0]);
        assert!(increases(&before, &after, "row", "").is_err());
        assert!(increases(&before, &after, "rows", "c").is_err());
    }
}
