//! Remembers the last operations of a simulation, for the report of an invariant violation.
//!
//! Recording formats no text and draws no random numbers, so it does not affect the simulation.
//! Each thread has its own log.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    fmt,
};

use tracing_subscriber::{filter::LevelFilter, fmt::format::Writer};

const KEPT: usize = 60;

/// An operation of a simulated client or drive, as the report shows it.
#[derive(Clone, Copy, Debug)]
pub struct Op {
    /// When it happened, in nanoseconds of simulated time.
    pub at_ns: u64,
    /// The name of the operation.
    pub what: &'static str,
    /// Shard, PG or bucket, key, and a number whose meaning depends on the operation; 0 where there
    /// is none.
    pub about: [u64; 4],
}

thread_local! {
    static LAST: RefCell<VecDeque<Op>> = const { RefCell::new(VecDeque::new()) };
    static RUN: RefCell<String> = const { RefCell::new(String::new()) };
    /// The simulated time and the host of the running task, for the product's log.
    static CONTEXT: Cell<(u64, Option<u16>)> = const { Cell::new((0, None)) };
}

/// Prints the product's log on standard error, with the simulated time and the host of each event.
///
/// # Panics
/// If it is called twice.
pub fn print_product_log() {
    let context: fn(&mut Writer<'_>) -> fmt::Result = |out| {
        let (now_ns, host) = CONTEXT.get();
        write!(out, "{now_ns:>12} ns")?;
        host.map_or(Ok(()), |host| write!(out, " host {host}"))
    };
    let log = tracing_subscriber::fmt().with_timer(context).with_max_level(LevelFilter::DEBUG);
    log.with_target(false).with_writer(std::io::stderr).init();
}

pub(crate) fn set_context(now_ns: u64, host: Option<u16>) {
    CONTEXT.set((now_ns, host));
}

/// Records an operation.
pub fn record(at_ns: u64, what: &'static str, about: [u64; 4]) {
    LAST.with_borrow_mut(|last| {
        if last.len() == KEPT {
            last.pop_front();
        }
        last.push_back(Op { at_ns, what, about });
    });
}

/// Adds a line to the description of the simulation, which ends the report.
pub fn describe(more: &str) {
    RUN.with_borrow_mut(|current| {
        current.push('\n');
        current.push_str(more);
    });
}

/// Forgets the operations recorded so far and begins the next simulation. `run` is the command that
/// repeats it.
pub fn begin(run: String) {
    LAST.with_borrow_mut(VecDeque::clear);
    RUN.with_borrow_mut(|current| *current = run);
}

/// The report: the last operations of the simulation, and how to repeat it.
#[must_use]
pub fn report() -> String {
    use std::fmt::Write;
    let mut out = String::new();
    LAST.with_borrow(|last| {
        for op in last {
            let [shard, pg, key, number] = op.about;
            let _ = writeln!(
                out,
                "  {:>12} ns  shard {shard} pg {pg} key {key} #{number}  {}",
                op.at_ns, op.what
            );
        }
    });
    RUN.with_borrow(|run| {
        let _ = writeln!(out, "repeat with: {run}");
    });
    out
}
