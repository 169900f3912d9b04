//! Ends a benchmark early, so that it can still clean up and report.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::signal::unix::{SignalKind, signal};

/// A flag that asks a benchmark to stop. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// The exit status of a process that was interrupted, as shells report it for `SIGINT`.
    pub const EXIT_STATUS: u8 = 130;

    /// Returns a flag that the first `SIGINT` or `SIGTERM` sets. A second signal exits the process.
    ///
    /// # Errors
    /// If the signal handlers or their thread cannot be created.
    pub fn on_signal() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let (mut interrupt, mut terminate) = {
            let _context = runtime.enter();
            (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
        };
        let flag = Self::default();
        let shared = flag.0.clone();
        let watch = async move {
            loop {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
                if shared.swap(true, Ordering::Relaxed) {
                    std::process::exit(Self::EXIT_STATUS.into());
                }
            }
        };
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || runtime.block_on(watch))?;
        Ok(flag)
    }

    /// Whether the benchmark should stop.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
