//! Hash maps whose order is the same in every process, for ids that no client chooses.
//!
//! The default hasher of std is seeded again in each process, so simulations could not be repeated
//! with it. Keys that clients choose belong into a `BTreeMap` instead: with a fixed hash function
//! clients could pick keys that collide.

use std::hash::{BuildHasherDefault, Hasher};

/// A hash map for ids that the server itself chooses.
#[expect(clippy::disallowed_types, reason = "the fixed hasher makes its order reproducible")]
pub type FixedMap<K, V> = std::collections::HashMap<K, V, BuildHasherDefault<IdHasher>>;
/// A hash set for ids that the server itself chooses.
#[expect(clippy::disallowed_types, reason = "the fixed hasher makes its order reproducible")]
pub type FixedSet<K> = std::collections::HashSet<K, BuildHasherDefault<IdHasher>>;

/// Multiply-and-rotate hash for small integer ids.
#[derive(Default)]
pub struct IdHasher(u64);

impl IdHasher {
    #[inline]
    fn mix(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95);
    }
}

impl Hasher for IdHasher {
    #[inline]
    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 29)
    }
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.mix(crate::hash::hash64(0, bytes));
    }
    #[inline]
    fn write_u8(&mut self, n: u8) {
        self.mix(u64::from(n));
    }
    #[inline]
    fn write_u16(&mut self, n: u16) {
        self.mix(u64::from(n));
    }
    #[inline]
    fn write_u32(&mut self, n: u32) {
        self.mix(u64::from(n));
    }
    #[inline]
    fn write_u64(&mut self, n: u64) {
        self.mix(n);
    }
    #[inline]
    fn write_u128(&mut self, n: u128) {
        self.mix(n as u64);
        self.mix((n >> 64) as u64);
    }
    #[inline]
    fn write_usize(&mut self, n: usize) {
        self.mix(n as u64);
    }
}
