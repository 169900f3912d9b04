//! Decides whether a resource grows without bound in the steady state.
//!
//! The samples are divided into thirds. A resource fails if its median rises by more than an
//! allowance at both steps. A leak does that, but neither a spike nor a cache that fills once.

use std::{io, time::Duration};

use super::{
    DRIVES, Soak,
    monitor::{Measure, Sample, mebibytes},
};
use crate::faults::ensure;

/// In a shorter steady state, warming up looks like a leak.
const STEADY_TIME_MIN: Duration = Duration::from_secs(300);
const SAMPLES_MIN: usize = 15;
/// A WAL is compacted only above this size, in MiB, and above twice its live bytes.
const UNCOMPACTED_WAL_MIB: f64 = 256.0;

struct Resource {
    name: &'static str,
    measure: Measure,
    /// The rise from one third to the next that is tolerated.
    allowance: f64,
}

/// Returns the median of each third of at least three values.
fn medians(values: &[f64]) -> [f64; 3] {
    [0, 1, 2].map(|third: usize| {
        let mut part = values[third * values.len() / 3..(third + 1) * values.len() / 3].to_vec();
        part.sort_by(f64::total_cmp);
        part[part.len() / 2]
    })
}

fn keeps_growing(medians: [f64; 3], allowance: f64) -> bool {
    medians[1] - medians[0] > allowance && medians[2] - medians[1] > allowance
}

fn resources(memory_mib: f64, data_mib: f64) -> [Resource; 5] {
    [
        Resource { name: "descriptors", measure: |sample| sample.descriptors, allowance: 4.0 },
        Resource { name: "threads", measure: |sample| sample.threads, allowance: 4.0 },
        Resource {
            name: "MiB of memory beside the index and the cache",
            measure: |sample| Some(sample.rss? + sample.metadata_rss? - sample.caches?),
            allowance: 0.03 * memory_mib,
        },
        Resource {
            name: "MiB of space outside the WAL",
            measure: |sample| sample.data,
            allowance: 64.0 + 0.01 * data_mib,
        },
        Resource {
            name: "MiB of WAL that is due for compaction",
            measure: |sample| {
                Some((sample.wal? - 2.0 * sample.live_wal? - DRIVES as f64 * UNCOMPACTED_WAL_MIB).max(0.0))
            },
            allowance: 64.0,
        },
    ]
}

/// Prints the course of each resource in the steady state, and fails if one keeps growing.
pub(super) fn check(soak: &Soak, samples: &[Sample]) -> io::Result<()> {
    if soak.planned(0.25) < STEADY_TIME_MIN {
        println!("growth        not evaluated: that needs a steady state of {STEADY_TIME_MIN:?}");
        return Ok(());
    }
    let steady: Vec<&Sample> = samples.iter().filter(|sample| sample.is_steady).collect();
    let data_mib = steady.iter().find_map(|sample| sample.data).unwrap_or(0.0);
    let mut growing = Vec::new();
    for Resource { name, measure, allowance } in resources(mebibytes(soak.memory_bytes as f64), data_mib) {
        let values: Vec<f64> = steady.iter().copied().filter_map(measure).collect();
        ensure(values.len() >= SAMPLES_MIN, || format!("the steady state has too few samples of {name}"))?;
        let medians = medians(&values);
        println!("growth        {name}: {medians:.0?}; the allowance is {allowance:.0}");
        if keeps_growing(medians, allowance) {
            growing.push(name);
        }
    }
    ensure(growing.is_empty(), || format!("these keep growing: {}", growing.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leak_fails_but_warming_up_and_spikes_pass() {
        let fails = |value: fn(f64) -> f64| {
            let values: Vec<f64> = (0..90_u8).map(f64::from).map(value).collect();
            keeps_growing(medians(&values), 4.0)
        };
        assert!(fails(|time| time / 5.0));
        assert!(!fails(|time| time / 10.0), "within the allowance");
        assert!(!fails(|time| time.min(45.0)), "a cache that has filled");
        assert!(!fails(|time| if time % 10.0 < 1.0 { 100.0 * time } else { 7.0 }), "spikes");
    }
}
