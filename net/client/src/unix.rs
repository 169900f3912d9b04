//! HTTP over a connected Unix socket.

use std::{
    io::{ErrorKind, Read, Write},
    os::unix::net::UnixStream,
    time::{Duration, Instant},
};

use ureq::{
    Error,
    unversioned::transport::{Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport},
};

/// The timeout of a read whose time is up, because a socket refuses zero.
const TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// A connection for one request.
#[derive(Debug)]
pub(crate) struct LocalSocket(pub UnixStream);

impl Connector for LocalSocket {
    type Out = LocalTransport;

    fn connect(&self, details: &ConnectionDetails, _: Option<()>) -> Result<Option<LocalTransport>, Error> {
        let buffers =
            LazyBuffers::new(details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(LocalTransport { stream: self.0.try_clone()?, buffers }))
    }
}

/// Carries one request over a [`LocalSocket`].
#[derive(Debug)]
pub(crate) struct LocalTransport {
    stream: UnixStream,
    buffers: LazyBuffers,
}

fn to_error(error: std::io::Error, timeout: NextTimeout) -> Error {
    if error.kind() == ErrorKind::WouldBlock { Error::Timeout(timeout.reason) } else { error.into() }
}

impl Transport for LocalTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.stream.set_write_timeout(timeout.not_zero().map(|limit| *limit))?;
        self.stream.write_all(&self.buffers.output()[..amount]).map_err(|error| to_error(error, timeout))
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        let started = Instant::now();
        // The kernel does not restart a read that has a timeout, not even after SIGCONT.
        let bytes = loop {
            let left = timeout.not_zero().map(|limit| limit.saturating_sub(started.elapsed()));
            self.stream.set_read_timeout(left.map(|left| left.max(TIMEOUT_MIN)))?;
            match self.stream.read(self.buffers.input_append_buf()) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                outcome => break outcome.map_err(|error| to_error(error, timeout))?,
            }
        };
        self.buffers.input_appended(bytes);
        Ok(bytes > 0)
    }

    fn is_open(&mut self) -> bool {
        false
    }
}
