//! A seeded random number generator for reproducible tests.
//!
//! Its output is predictable, so it must never be used for secrets.

/// A generator of random numbers (xorshift64*).
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// The generator with this seed.
    ///
    /// # Panics
    /// When `seed` is 0, after which only zeros would come.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        assert_ne!(seed, 0, "a seed of 0 generates only zeros");
        Self(seed)
    }

    /// A number below `bound`.
    ///
    /// # Panics
    /// When `bound` is 0.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) as usize % bound
    }

    /// True in half of all cases.
    pub fn coin(&mut self) -> bool {
        self.below(2) == 0
    }

    /// One of the values in `from`.
    ///
    /// # Panics
    /// When there is none.
    pub fn one_of<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())].clone()
    }
}
