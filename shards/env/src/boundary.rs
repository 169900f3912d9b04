//! Boundaries at which the machine code of a future is generated once.
//!
//! In an optimized build, every crate that awaits a future compiles its own copy of it, and of all
//! futures that it awaits in turn. Without these boundaries, the gateway and the server would each
//! contain the whole data core.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

/// A future that stays on its core. If a function that is not generic returns one, its code is
/// generated in that function's crate. This costs an allocation, so it suits rare calls.
pub type LocalBoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Polls a future through a function that is never inlined. The compiler reuses such a function
/// from the lowest crate that has instantiated it. This costs one call per poll, and no allocation.
#[must_use]
pub struct OutOfLine<'a, F>(pub Pin<&'a mut F>);

impl<F: Future> Future for OutOfLine<'_, F> {
    type Output = F::Output;

    #[inline(never)]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        self.0.as_mut().poll(context)
    }
}
