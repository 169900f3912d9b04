//! Responds with 503 on the admin port during startup. A cluster node may wait hours for its peers,
//! and admin clients should not hang meanwhile.
//!
//! It runs on its own blocking thread, which has exited when [`StartupServer::end`] returns.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::mpsc,
    thread,
    time::Duration,
};

use tokio::{
    signal::unix::{SignalKind, signal},
    sync::oneshot,
};

/// Requests are left pending for this long, so that after a quick start they get a real response.
const RESPONSE_DELAY: Duration = Duration::from_secs(3);
/// Polling interval for new connections.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum wait for a client that does not send or read.
const CLIENT_WAIT: Duration = Duration::from_millis(100);
const TEXT: &str = "the server is still starting; its log shows what it is waiting for\n";

/// The admin listener, and the thread that responds on it during startup.
pub struct StartupServer {
    listener: TcpListener,
    end: mpsc::Sender<()>,
    thread: thread::JoinHandle<()>,
    /// While this is alive, a stop signal exits the process even if it is PID 1 of a container.
    _signals: Option<oneshot::Sender<()>>,
}

/// Exits the process on a stop signal, until the returned sender is dropped. This is the default
/// for other processes, but PID 1 of a container only receives signals that it handles
/// (pid_namespaces(7)).
fn end_at_signals() -> std::io::Result<oneshot::Sender<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let (mut terminate, mut interrupt) = {
        let _entered = runtime.enter();
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?)
    };
    let (end, ended) = oneshot::channel();
    thread::Builder::new().name("signals".into()).spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                biased;
                _ = ended => {}
                _ = terminate.recv() => std::process::exit(0),
                _ = interrupt.recv() => std::process::exit(0),
            }
        });
    })?;
    Ok(end)
}

impl StartupServer {
    /// Takes over `port`, and starts responding on it after a short delay.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub fn start(port: TcpListener) -> std::io::Result<Self> {
        let listener = port.try_clone()?;
        let (end, ended) = mpsc::channel::<()>();
        let is_over = move |pause| ended.recv_timeout(pause) != Err(mpsc::RecvTimeoutError::Timeout);
        let thread = thread::Builder::new().name("starting".into()).spawn(move || {
            // The control thread, which takes over the port, also needs it to be non-blocking.
            if is_over(RESPONSE_DELAY) || listener.set_nonblocking(true).is_err() {
                return;
            }
            let mut pause = POLL_INTERVAL;
            while !is_over(pause) {
                let client = listener.accept();
                pause = if client.is_ok() { Duration::ZERO } else { POLL_INTERVAL };
                let _ = client.and_then(|(client, _)| refuse(client));
            }
        })?;
        let _signals = (std::process::id() == 1).then(end_at_signals).transpose()?;
        Ok(Self { listener: port, end, thread, _signals })
    }

    /// Returns the address of the port.
    ///
    /// # Errors
    /// If `getsockname` fails.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Stops the thread and returns the listener.
    #[must_use]
    pub fn end(self) -> TcpListener {
        drop(self.end);
        // The thread has no result, and a panic in it does not matter.
        let _ = self.thread.join();
        self.listener
    }
}

fn refuse(mut client: TcpStream) -> std::io::Result<()> {
    client.set_nonblocking(false)?;
    client.set_read_timeout(Some(CLIENT_WAIT))?;
    client.set_write_timeout(Some(CLIENT_WAIT))?;
    let _ = client.read(&mut [0; 8_192])?;
    let (length, kind) = (TEXT.len(), "Content-Type: text/plain; charset=utf-8");
    let head = format!(
        "HTTP/1.1 503 Service Unavailable\r\n{kind}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
    );
    client.write_all((head + TEXT).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_start_responds_with_503() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let early = StartupServer::start(listener).expect("a thread");
        let mut client = TcpStream::connect(early.address().expect("bound")).expect("it listens");
        client.write_all(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n").expect("sent");
        let mut answer = String::new();
        client.read_to_string(&mut answer).expect("it answers");
        assert!(answer.starts_with("HTTP/1.1 503 ") && answer.ends_with(TEXT), "{answer}");
        drop(early.end());
    }
}
