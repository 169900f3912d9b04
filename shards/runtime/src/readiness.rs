//! Waits until a descriptor that the runtime does not read itself becomes readable.

use std::{
    future::poll_fn,
    os::fd::{self, IntoRawFd},
    rc::Rc,
};

use crate::{
    core::{Core, Inner, OpHandle},
    ops::{OpData, OwnedFd},
    sys::Sys,
};

/// A descriptor whose readiness a core watches.
pub struct Readiness {
    core: Rc<Inner>,
    fd: Rc<OwnedFd>,
    waiting: Option<OpHandle>,
}

impl Core {
    /// Starts watching `fd`, and takes ownership of it.
    #[must_use]
    pub fn watch(&self, fd: fd::OwnedFd) -> Readiness {
        let fd =
            Rc::new(OwnedFd { fd: fd.into_raw_fd(), forget: Some(Rc::downgrade(&self.0)), shared: None });
        Readiness { core: self.0.clone(), fd, waiting: None }
    }
}

impl Readiness {
    /// Completes when the descriptor is readable, and sometimes spuriously. If the future is
    /// dropped, the next call continues the same wait without a system call.
    pub async fn readable(&mut self) {
        let start = || self.core.submit(&Sys::Readable { fd: self.fd.fd }, OpData::Poll(self.fd.clone()));
        let waiting = self.waiting.get_or_insert_with(start);
        poll_fn(|context| waiting.poll(context.waker())).await;
        self.waiting = None;
    }
}
