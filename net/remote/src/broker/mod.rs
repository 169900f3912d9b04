//! Remotes that are message brokers or databases, each through its client library.
//!
//! A remote has one connection, which all messages share. After an error that concerns more than
//! one message, the connection is dropped and the next message opens a new one. The libraries' own
//! reconnection is not relied on, because it can report success for a message that was lost.

mod amqp;
mod kafka;
mod mqtt;
mod nats;
mod postgres;
pub(crate) mod process;
mod redis;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use tokio::{
    sync::{Mutex, mpsc, oneshot},
    time::{Instant, timeout},
};

use crate::{
    Message, RemoteConfig, RemoteError, RemoteErrorKind, RemoteKind, client::TIMEOUT, config::Endpoint,
    connector::Connector,
};

/// Time for connecting and logging in.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The destination within a broker, such as a topic or a table.
#[async_trait]
trait Destination: Send + Sync {
    async fn connect(
        &self,
        connector: &Connector,
        config: &RemoteConfig,
    ) -> Result<Arc<dyn Publisher>, RemoteError>;
}

/// A connection to a [`Destination`]. It may be dropped on any thread.
#[async_trait]
trait Publisher: Send + Sync {
    /// Returns when the broker has acknowledged `message`.
    async fn publish(&self, message: &Message) -> Result<(), RemoteError>;
}

#[derive(Default)]
enum BrokerConnection {
    #[default]
    Closed,
    Open(Arc<dyn Publisher>),
    /// Connecting failed at this time. Messages that were waiting for that attempt share its error.
    Failed(Instant, RemoteError),
}

/// The client of one broker.
pub(crate) struct BrokerClient {
    config: RemoteConfig,
    connector: Connector,
    destination: Box<dyn Destination>,
    connection: Mutex<BrokerConnection>,
}

impl BrokerClient {
    pub fn new(config: RemoteConfig, endpoint: &Endpoint) -> Result<Self, RemoteError> {
        if !config.headers.is_empty() || config.login.is_some() {
            return Err(RemoteError::invalid("only HTTP remotes have headers or a login"));
        }
        let destination: Box<dyn Destination> = match endpoint.kind {
            RemoteKind::Amqp => Box::new(amqp::Exchange::parse(endpoint)?),
            RemoteKind::Kafka => Box::new(kafka::KafkaTopic::parse(endpoint)?),
            RemoteKind::Mqtt => Box::new(mqtt::MqttTopic::parse(endpoint)?),
            RemoteKind::Nats => Box::new(nats::Subject::parse(endpoint)?),
            RemoteKind::Postgres => Box::new(postgres::Table::parse(endpoint)?),
            RemoteKind::Redis => Box::new(redis::RedisStream::parse(endpoint)?),
            kind => unreachable!("{kind:?} is not a broker"),
        };
        let connector = Connector::new(&config, endpoint)?;
        Ok(Self { config, connector, destination, connection: Mutex::default() })
    }

    /// Sends `message`. The connection may have broken while it was idle, so a message that finds
    /// it broken is sent once more on a new one.
    pub async fn publish(&self, message: &Message) -> Result<(), RemoteError> {
        let was_open = matches!(self.connection.try_lock().as_deref(), Ok(BrokerConnection::Open(_)));
        match self.publish_once(message).await {
            Err(error) if was_open && error.kind == RemoteErrorKind::Unreachable => {
                self.publish_once(message).await
            }
            result => result,
        }
    }

    async fn publish_once(&self, message: &Message) -> Result<(), RemoteError> {
        let publisher = self.publisher().await?;
        let result = timeout(TIMEOUT, publisher.publish(message)).await;
        let result = result.unwrap_or_else(|_| Err(RemoteError::timed_out()));
        if result.as_ref().is_err_and(|error| error.kind != RemoteErrorKind::Refused) {
            let mut connection = self.connection.lock().await;
            if matches!(&*connection, BrokerConnection::Open(open) if Arc::ptr_eq(open, &publisher)) {
                *connection = BrokerConnection::Closed;
            }
        }
        result
    }

    async fn publisher(&self) -> Result<Arc<dyn Publisher>, RemoteError> {
        let arrival = Instant::now();
        let mut connection = self.connection.lock().await;
        match &*connection {
            BrokerConnection::Open(publisher) => return Ok(publisher.clone()),
            BrokerConnection::Failed(time, error) if *time > arrival => return Err(error.clone()),
            _ => {}
        }
        let result = timeout(LOGIN_TIMEOUT, self.destination.connect(&self.connector, &self.config)).await;
        let result = result.unwrap_or_else(|_| Err(self.connector.failed("timed out")));
        *connection = match &result {
            Ok(publisher) => BrokerConnection::Open(publisher.clone()),
            Err(error) => BrokerConnection::Failed(Instant::now(), error.clone()),
        };
        result
    }
}

/// Receives the broker's response to one message.
type Acknowledge = oneshot::Sender<Result<(), RemoteError>>;

/// A connection that a task owns. The task ends when this sender is dropped.
struct PublisherTask(mpsc::Sender<(Message, Acknowledge)>);

#[async_trait]
impl Publisher for PublisherTask {
    async fn publish(&self, message: &Message) -> Result<(), RemoteError> {
        let (acknowledge, acknowledged) = oneshot::channel();
        self.0.send((message.clone(), acknowledge)).await.map_err(|_| RemoteError::closed())?;
        acknowledged.await.map_err(|_| RemoteError::closed())?
    }
}

fn malformed(form: &str) -> RemoteError {
    RemoteError::invalid(format!("the URL must have the form {form}"))
}
