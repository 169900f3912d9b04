//! Sends a log to an HTTP collector, one POST per batch of lines.
//!
//! Batches are sent in order, and retried until the collector accepts them or rejects them
//! permanently. Runs on the log's thread, which may block.

use std::{
    io,
    thread::sleep,
    time::{Duration, Instant},
};

use stria_base::Secret;
use stria_client::agent::agent;
use ureq::Agent;

use super::writer::Target;

/// Maximum wait for a response of the collector.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: u64 = 64 << 10;
/// A batch is dropped after retrying for this long, so that later batches can proceed.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// The initial and the maximum retry delay. The delay doubles with each retry.
const PAUSES: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(15)];

/// An HTTP or HTTPS endpoint that receives log lines.
pub struct Collector {
    url: String,
    content_type: &'static str,
    headers: Vec<(String, Secret)>,
    agent: Agent,
}

impl Collector {
    /// Creates a client for `url`. Certificates are verified against the system's current trust
    /// store.
    #[must_use]
    pub fn new(url: String, content_type: &'static str, headers: Vec<(String, Secret)>) -> Self {
        Self { url, content_type, headers, agent: agent(REQUEST_TIMEOUT, 1) }
    }

    /// Sends one batch. The outer error is retryable; the inner one is permanent.
    fn send(&self, lines: &[u8]) -> io::Result<io::Result<()>> {
        let request = self.agent.post(&self.url).header("content-type", self.content_type);
        let request =
            self.headers.iter().fold(request, |request, (name, value)| request.header(name, &value.0));
        let mut answer = request.send(lines).map_err(io::Error::other)?;
        // The connection is reused only if the response has been read.
        let _ = answer.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec();
        let refused = |status: u16| io::Error::other(format!("the collector returned status {status}"));
        match answer.status().as_u16() {
            200..300 => Ok(Ok(())),
            status @ (408 | 429 | 500..) => Err(refused(status)),
            status => Ok(Err(refused(status))),
        }
    }
}

impl Target for Collector {
    fn preferred_bytes(&self) -> usize {
        512 << 10
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        let (give_up, [mut pause, pause_max]) = (Instant::now() + RETRY_TIMEOUT, PAUSES);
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
