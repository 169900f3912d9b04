//! Runs the client of each broker in a [child process](crate::child) of its own.
//!
//! If that process crashes, its messages fail, and the next one starts another. It has the argument
//! [`BROKER_COMMAND`], and reads first the settings and then messages.

use std::{collections::BTreeMap, io, process::Stdio, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::UnixStream,
    sync::{Mutex, mpsc},
    time::timeout,
};

use super::{Acknowledge, BrokerClient, Publisher, PublisherTask};
use crate::{
    Egress, Message, RemoteConfig, RemoteError,
    child::{self, ChildProcess, write_line},
    config::Endpoint,
    window::REQUESTS_MIN,
};

/// The hidden subcommand that must call [`serve_parent`].
pub const BROKER_COMMAND: &str = "broker-client";
/// A process that takes longer for a message has exceeded all its own timeouts, and is replaced.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// The part of [`RemoteConfig`] that applies to a broker.
#[derive(Serialize, Deserialize)]
struct BrokerSettings {
    url: String,
    user: Option<String>,
    secret: Option<String>,
    tls: bool,
    ca_pem: Option<String>,
}

/// The server's side of one broker's process.
pub(crate) struct BrokerProcess {
    config: RemoteConfig,
    running: Mutex<Option<Arc<PublisherTask>>>,
}

impl BrokerProcess {
    /// Validates `config`. The process starts with the first message.
    pub fn new(config: RemoteConfig, endpoint: &Endpoint) -> Result<Self, RemoteError> {
        BrokerClient::new(config.clone(), endpoint)?;
        Ok(Self { config, running: Mutex::default() })
    }

    pub async fn publish(&self, message: &Message) -> Result<(), RemoteError> {
        let publisher = {
            let mut running = self.running.lock().await;
            running.take_if(|task| task.0.is_closed());
            match &*running {
                Some(task) => task.clone(),
                None => {
                    let failed = |error| {
                        RemoteError::unreachable(format!("cannot start the broker's client: {error}"))
                    };
                    running.insert(Arc::new(self.start().map_err(failed)?)).clone()
                }
            }
        };
        let Ok(outcome) = timeout(RESPONSE_TIMEOUT, publisher.publish(message)).await else {
            self.running.lock().await.take_if(|task| Arc::ptr_eq(task, &publisher));
            return Err(RemoteError::timed_out());
        };
        outcome
    }

    fn start(&self) -> io::Result<PublisherTask> {
        let (process, socket) = ChildProcess::spawn(BROKER_COMMAND, Stdio::inherit())?;
        let RemoteConfig { url, user, secret, tls, ca_pem, .. } = self.config.clone();
        let settings = BrokerSettings { url, user, secret: secret.as_deref().cloned(), tls, ca_pem };
        let (sender, messages) = mpsc::channel(REQUESTS_MIN);
        tokio::spawn(async move {
            let _ = relay(socket, &settings, messages).await;
            drop(process);
        });
        Ok(PublisherTask(sender))
    }
}

/// Passes messages to the process and outcomes back, until either side ends.
async fn relay(
    socket: UnixStream,
    settings: &BrokerSettings,
    mut messages: mpsc::Receiver<(Message, Acknowledge)>,
) -> io::Result<()> {
    let (reader, mut writer) = socket.into_split();
    let (mut outcomes, mut waiting, mut number) = (BufReader::new(reader).lines(), BTreeMap::new(), 0_u64);
    write_line(&mut writer, settings).await?;
    loop {
        tokio::select! {
            next = messages.recv() => {
                let Some((message, acknowledge)) = next else { return Ok(()) };
                number += 1;
                waiting.insert(number, acknowledge);
                let line = (number, &message.id, &message.key, String::from_utf8_lossy(&message.body));
                timeout(RESPONSE_TIMEOUT, write_line(&mut writer, &line)).await??;
            }
            line = outcomes.next_line() => {
                let Ok(Some(line)) = line else {
                    tracing::warn!("the client of a broker has crashed; starting another");
                    return Ok(());
                };
                let (number, outcome): (u64, Result<(), RemoteError>) = serde_json::from_str(&line)?;
                waiting.remove(&number).map(|acknowledge| acknowledge.send(outcome));
            }
        }
    }
}

/// Runs a broker's client for the server that has started this process.
///
/// # Errors
/// If the standard input is not that server's socket.
pub fn serve_parent() -> io::Result<()> {
    child::serve(publish_all)
}

async fn publish_all(socket: UnixStream) -> io::Result<()> {
    let (reader, writer) = socket.into_split();
    let (mut lines, writer) = (BufReader::new(reader).lines(), Arc::new(Mutex::new(writer)));
    let BrokerSettings { url, user, secret, tls, ca_pem } =
        serde_json::from_str(&lines.next_line().await?.unwrap_or_default())?;
    let (secret, egress) = (secret.map(Into::into), Egress::Unrestricted);
    let config = RemoteConfig { url, user, secret, tls, ca_pem, egress, ..RemoteConfig::default() };
    let client = Endpoint::parse(&config).and_then(|endpoint| BrokerClient::new(config, &endpoint));
    let client = Arc::new(client.map_err(io::Error::other)?);
    while let Ok(Some(line)) = lines.next_line().await {
        let (number, id, key, body): (u64, String, String, String) = serde_json::from_str(&line)?;
        let (client, writer) = (client.clone(), writer.clone());
        tokio::spawn(async move {
            let outcome = client.publish(&Message { id, key, body: body.into() }).await;
            write_line(&mut *writer.lock().await, &(number, outcome)).await
        });
    }
    Ok(())
}
