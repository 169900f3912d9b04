//! Answers on the admin port while the server starts: a node of a cluster may wait for the others for hours, and whoever asks about it should not.
//!
//! Invariant: nobody is answered any more when [`Early::end`] has returned. A thread of its own, which may block.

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

/// Starts that take less answer nobody before they are done: a first question then waits for its answer.
const PATIENCE: Duration = Duration::from_secs(3);
/// Pause between two looks for connections.
const LOOK: Duration = Duration::from_millis(100);
/// Longest wait for a client that does not send or read.
const CLIENT_WAIT: Duration = Duration::from_millis(100);
const TEXT: &str = "this server starts, and says in its log what it waits for\n";

/// The admin port with the thread that answers there.
pub struct Early {
    listener: TcpListener,
    end: mpsc::Sender<()>,
    thread: thread::JoinHandle<()>,
    /// While this is kept, a signal to stop ends the first process of a container.
    _signals: Option<oneshot::Sender<()>>,
}

/// Ends the process at a signal to stop, until the answer is dropped. Others end without that; to the first process of a container the kernel gives only
/// signals that it handles (pid_namespaces(7)).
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

impl Early {
    /// Takes over `port`, and answers whoever connects there, after a while.
    ///
    /// # Errors
    /// When the system gives no thread.
    pub fn start(port: TcpListener) -> std::io::Result<Self> {
        let listener = port.try_clone()?;
        let (end, ended) = mpsc::channel::<()>();
        let is_over = move |pause| ended.recv_timeout(pause) != Err(mpsc::RecvTimeoutError::Timeout);
        let thread = thread::Builder::new().name("starting".into()).spawn(move || {
            // The control thread, which takes the port over, does not block in it either.
            if is_over(PATIENCE) || listener.set_nonblocking(true).is_err() {
                return;
            }
            let mut pause = LOOK;
            while !is_over(pause) {
                let client = listener.accept();
                pause = if client.is_ok() { Duration::ZERO } else { LOOK };
                let _ = client.and_then(|(client, _)| refuse(client));
            }
        })?;
        let _signals = (std::process::id() == 1).then(end_at_signals).transpose()?;
        Ok(Self { listener: port, end, thread, _signals })
    }

    /// The address of the port.
    ///
    /// # Errors
    /// Of the system.
    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Ends the thread, and gives the port back.
    #[must_use]
    pub fn end(self) -> TcpListener {
        drop(self.end);
        // The thread has nothing to say, not even when it panicked.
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
    fn whoever_asks_about_a_long_start_is_answered() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let early = Early::start(listener).expect("a thread");
        let mut client = TcpStream::connect(early.address().expect("bound")).expect("it listens");
        client.write_all(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n").expect("sent");
        let mut answer = String::new();
        client.read_to_string(&mut answer).expect("it answers");
        assert!(answer.starts_with("HTTP/1.1 503 ") && answer.ends_with(TEXT), "{answer}");
        drop(early.end());
    }
}
