//! One client of the soak test: its share of the fill, of the mixed load and of the audit.

use std::{
    io,
    ops::RangeInclusive,
    thread,
    time::{Duration, Instant},
};

use stria_bench::Random;

use super::{
    Phase, Soak,
    keyspace::{Bucket, Keyspace},
    lock,
    session::Session,
};
use crate::options::Options;

/// Enough connections for a thousand durable writes a second on slow drives.
pub(super) const WORKERS: u64 = 64;
const MEDIUM_KEYS: usize = 4;
const VERSIONED_KEYS: usize = 4;
/// A worker has one packed object for this many small ones, within [`PACKED_KEYS`].
const SMALL_PER_PACKED: u64 = 100;
const PACKED_KEYS: RangeInclusive<u64> = 4..=64;
const IDLE_PAUSE: Duration = Duration::from_millis(40);
/// The number of objects in a listing of the mixed load.
const LISTED_OBJECTS: usize = 100;
/// A prime above any number of keys, so that steps of this size visit each key once.
const AUDIT_STRIDE: usize = 2_147_483_647;

/// A client and its keys.
pub(super) struct Worker {
    random: Random,
    /// The number of small objects that it must have at the end.
    quota: u64,
    small: Keyspace,
    medium: Keyspace,
    versioned: Keyspace,
    packed: Keyspace,
}

impl Worker {
    pub fn new(options: &Options, number: u64) -> Self {
        let quota = options.objects.div_ceil(WORKERS);
        let packed_keys = (quota / SMALL_PER_PACKED).clamp(*PACKED_KEYS.start(), *PACKED_KEYS.end());
        Self {
            random: Random::new(options.seed ^ ((number + 1) << 48)),
            quota,
            small: Keyspace::new(Bucket::Small, number, options.seed, 1),
            medium: Keyspace::new(Bucket::Medium, number, options.seed, MEDIUM_KEYS),
            versioned: Keyspace::new(Bucket::Versioned, number, options.seed, VERSIONED_KEYS),
            packed: Keyspace::new(Bucket::Packed, number, options.seed, packed_keys as usize),
        }
    }

    /// Sends requests until the audit begins. The fill catches up after an outage, and replaces the
    /// objects that were deleted. Mixed operations that were missed are dropped.
    pub fn load(&mut self, soak: &Soak) -> io::Result<()> {
        let mut session = Session::new(soak);
        (0..self.packed.key_count()).try_for_each(|index| self.packed.replace(&mut session, index, true))?;
        let interval = Duration::from_secs_f64(WORKERS as f64 / soak.options.rate.max(1) as f64);
        // Workers that act in step would send bursts.
        let offset = self.random.below(1000) as f64 / 1000.0;
        let mut next_operation = Instant::now() + interval.mul_f64(offset);
        let mut has_filled = false;
        while soak.phase() < Phase::Audit {
            soak.check()?;
            let progress = soak.begun.elapsed().div_duration_f64(soak.planned(0.75));
            let due = ((self.quota as f64 * progress + offset) as u64).min(self.quota);
            let is_behind = self.small.live_count() < due;
            if is_behind {
                self.small.append(&mut session)?;
            }
            if !has_filled && self.small.live_count() >= self.quota {
                has_filled = true;
                soak.report_filled();
            }
            if Instant::now() >= next_operation {
                self.operate(&mut session)?;
                next_operation = (next_operation + interval).max(Instant::now());
            } else if !is_behind {
                thread::sleep(IDLE_PAUSE);
            }
        }
        while self.small.live_count() < self.quota {
            self.small.append(&mut session)?;
        }
        Ok(())
    }

    /// Performs one operation of the mixed load.
    fn operate(&mut self, session: &mut Session<'_>) -> io::Result<()> {
        let random = &mut self.random;
        let keys = match random.below(100) {
            0..4 => &mut self.medium,
            4..14 => &mut self.versioned,
            14..18 => &mut self.packed,
            _ => &mut self.small,
        };
        let index = keys.random_index(random);
        match random.below(100) {
            0..25 => keys.replace(session, index, true),
            25..35 => keys.replace(session, index, false),
            35..37 => keys.verify_listing(session, index, LISTED_OBJECTS),
            37..57 => keys.verify_range(session, random),
            57..67 => keys.verify_snapshot(session, index),
            _ => keys.verify(session, index).map(drop),
        }
    }

    /// Lists all keys, and reads them. Reading the small objects takes at most an eighth of the
    /// planned duration.
    pub fn audit(&self, soak: &Soak) -> io::Result<()> {
        let mut session = Session::new(soak);
        for keys in [&self.small, &self.medium, &self.versioned, &self.packed] {
            keys.verify_listing(&mut session, 0, usize::MAX)?;
        }
        for keys in [&self.medium, &self.versioned, &self.packed] {
            for index in 0..keys.key_count() {
                keys.verify(&mut session, index)?;
                keys.verify_snapshot(&mut session, index)?;
            }
        }
        let end = Instant::now() + soak.planned(0.125);
        let key_count = self.small.key_count();
        for step in (0..key_count).take_while(|_| Instant::now() < end) {
            let response = self.small.verify(&mut session, step * AUDIT_STRIDE % key_count)?;
            lock(&soak.statistics).audited += u64::from(response.is_success());
        }
        Ok(())
    }
}
