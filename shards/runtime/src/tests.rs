//! Tests of sockets, files, timers and queues between cores, which run on both back ends.
//!
//! Each test is a function of a configuration and runs twice: with the automatically selected back
//! end, which is io_uring wherever the kernel allows it, and with epoll.

mod cores;
mod files;
mod sockets;
mod tasks;

use crate::{Backend, Core, CoreConfig, run};
use std::future::Future;
use stria_base::CoreId;

/// Makes each test twice, once per back end.
macro_rules! on_each_backend {
    ($($(#[$attribute:meta])* $name:ident),* $(,)?) => {
        mod auto {
            $(#[test] $(#[$attribute])* fn $name() { super::$name(crate::tests::small(crate::Backend::Auto)) })*
        }
        mod epoll {
            $(#[test] $(#[$attribute])* fn $name() { super::$name(crate::tests::small(crate::Backend::Epoll)) })*
        }
    };
}
pub(crate) use on_each_backend;

const MS: u64 = 1_000_000;

fn small(backend: Backend) -> CoreConfig {
    CoreConfig { backend, sq_entries: 64, ..CoreConfig::new(CoreId(0)) }
}

/// Runs `main` on a core of its own thread, so that a hang fails the test instead of stopping the
/// suite.
fn go<F: Future<Output = ()>>(config: CoreConfig, main: impl FnOnce(Core) -> F + Send + 'static) {
    let (done, outcome) = std::sync::mpsc::channel();
    let thread = std::thread::Builder::new().spawn(move || {
        run(config, async move |core| {
            main(core.clone()).await;
            assert_eq!(core.stats().completions_stale, 0);
        })
        .expect("the core runs");
        drop(done);
    });
    let thread = thread.expect("a thread");
    let waited = outcome.recv_timeout(std::time::Duration::from_secs(120));
    assert_eq!(waited, Err::<(), _>(std::sync::mpsc::RecvTimeoutError::Disconnected), "the core hangs");
    thread.join().expect("the core's main succeeds");
}
