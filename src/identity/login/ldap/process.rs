//! Both sides of the child process in which the LDAP library runs.
//!
//! The child reads the settings, and then answers each request with one response. It exits after an
//! error.

use std::{fs, io, process::Stdio, sync::Arc, time::Duration};

use stria_remote::child::{self, ChildProcess, write_line};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    net::UnixStream,
    runtime::Handle,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{
    DirectoryError, DirectoryResponse, TIMEOUT,
    client::{DirectoryClient, DirectoryRequest, DirectorySettings},
};

/// The hidden subcommand that must call [`serve_parent`].
pub const SUBCOMMAND: &str = "ldap-client";
/// The largest result of an exchange, which has space for several thousand groups.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
/// A child with more resident memory than this gives up. A resource limit cannot be this tight,
/// because it also counts the address space that the allocator merely reserves.
const MEMORY_KIB_MAX: u64 = 64 << 10;
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// A child that takes this long has missed its own timeout.
const RESPONSE_TIMEOUT: Duration = TIMEOUT.saturating_mul(2);

/// The server's side of one child.
pub(super) struct ClientProcess {
    child: ChildProcess,
    socket: BufReader<UnixStream>,
}

impl ClientProcess {
    pub async fn start(settings: &DirectorySettings) -> io::Result<Self> {
        // The message of a panic may quote a whole response, so it stays out of the log.
        let spawn = || ChildProcess::spawn(SUBCOMMAND, Stdio::null());
        let (child, mut socket) = spawn_blocking(spawn).await??;
        write_line(&mut socket, settings).await?;
        Ok(Self { child, socket: BufReader::new(socket) })
    }

    pub fn is_running(&mut self) -> bool {
        self.child.is_running()
    }

    /// Runs one exchange. The process must be dropped unless this succeeds.
    pub async fn call(&mut self, request: &DirectoryRequest) -> DirectoryResponse {
        let response = timeout(RESPONSE_TIMEOUT, self.round_trip(request)).await;
        response.map_err(|_| DirectoryError::Timeout)?.unwrap_or(Err(DirectoryError::Malformed))
    }

    async fn round_trip(&mut self, request: &DirectoryRequest) -> io::Result<DirectoryResponse> {
        write_line(&mut self.socket, request).await?;
        let mut line = Vec::new();
        let mut limited = (&mut self.socket).take(RESPONSE_BYTES_MAX);
        limited.read_until(b'\n', &mut line).await?;
        if limited.limit() == 0 {
            return Ok(Err(DirectoryError::TooLarge));
        }
        Ok(serde_json::from_slice(&line)?)
    }
}

/// Returns the resident memory of this process, without the pages of files.
fn resident_kib() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    value.split_whitespace().next()?.parse().ok()
}

/// Executes `request` on another thread, so that this one notices a parser that keeps allocating.
async fn execute_within_memory(client: Arc<DirectoryClient>, request: DirectoryRequest) -> DirectoryResponse {
    let exchange = spawn_blocking(move || Handle::current().block_on(client.execute(request)));
    let memory_exceeded = async {
        while resident_kib().is_none_or(|kib| kib <= MEMORY_KIB_MAX) {
            sleep(MEMORY_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        response = exchange => response.unwrap_or(Err(DirectoryError::Malformed)),
        () = memory_exceeded => Err(DirectoryError::TooLarge),
    }
}

/// Runs the LDAP client for the server that has started this process.
///
/// # Errors
/// If the standard input is not that server's socket.
pub fn serve_parent() -> io::Result<()> {
    // If memory runs out, the kernel should end this process instead of the server.
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    // Nobody reads a backtrace, and resolving its symbols could exceed the memory limit.
    std::panic::set_hook(Box::new(|_| {}));
    child::serve(async |socket: UnixStream| {
        let (reader, mut writer) = socket.into_split();
        let mut lines = BufReader::new(reader).lines();
        let settings = serde_json::from_str(&lines.next_line().await?.unwrap_or_default())?;
        let client = Arc::new(DirectoryClient::new(settings));
        while let Some(line) = lines.next_line().await? {
            let response = execute_within_memory(client.clone(), serde_json::from_str(&line)?).await;
            write_line(&mut writer, &response).await?;
            if response.is_err() {
                break;
            }
        }
        Ok(())
    })
}
