//! A log that is sent to a collector: each batch of lines is the body of a POST.
//!
//! Invariant: lines are sent in their order, and again until the collector has taken them or answers that it never will. Owned by
//! the log's thread, which may wait.

use std::{
    io,
    thread::sleep,
    time::{Duration, Instant},
};

use ureq::Agent;

use super::writer::Target;
use crate::config::tls::client;

/// Longest wait for an answer of the collector.
const ANSWER_WAIT: Duration = Duration::from_secs(10);
/// Lines that the collector does not take for this long are given up, so that later ones get their turn.
const PATIENCE: Duration = Duration::from_secs(300);
/// Pause before lines are sent again the first time; it doubles up to the second value.
const PAUSES: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(15)];

/// An `http` or `https` address that takes lines.
pub struct Collector {
    url: String,
    agent: Agent,
}

impl Collector {
    /// Prepares to send lines to `url`; nothing is sent yet. Certificates are judged by what this machine trusts now.
    #[must_use]
    pub fn new(url: String) -> Self {
        Self { url, agent: client(ANSWER_WAIT) }
    }

    /// Sends lines once. The inner error says that sending them again is useless.
    fn send(&self, lines: &[u8]) -> io::Result<io::Result<()>> {
        let request = self.agent.post(&self.url).header("content-type", "application/x-ndjson");
        let answer = request.send(lines).map_err(io::Error::other)?;
        let refused = |status: u16| io::Error::other(format!("the collector answers {status}"));
        match answer.status().as_u16() {
            200..300 => Ok(Ok(())),
            status @ (408 | 429 | 500..) => Err(refused(status)),
            status => Ok(Err(refused(status))),
        }
    }
}

impl Target for Collector {
    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        let (give_up, [mut pause, pause_max]) = (Instant::now() + PATIENCE, PAUSES);
        loop {
            match self.send(lines) {
                Ok(settled) => return settled,
                Err(error) if Instant::now() + pause > give_up => return Err(error),
                Err(_) => sleep(pause),
            }
            pause = (2 * pause).min(pause_max);
        }
    }
}
