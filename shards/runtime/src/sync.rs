//! The atomics and cells of structures that cores share, under one name, so that the model checker
//! of `tools/loom` can replace them by its own: it compiles `spsc.rs`, `parking.rs` and
//! `returns.rs` as they are.
//!
//! Invariant: every type here behaves like std's type of the same name.

pub(crate) use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering, fence},
};

/// std's cell, reached through closures: that is where a model checker looks for races.
pub(crate) struct UnsafeCell<T>(std::cell::UnsafeCell<T>);

impl<T> UnsafeCell<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(std::cell::UnsafeCell::new(value))
    }

    #[inline(always)]
    pub(crate) fn with_mut<R>(&self, access: impl FnOnce(*mut T) -> R) -> R {
        access(self.0.get())
    }
}
