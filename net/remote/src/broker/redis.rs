//! Appends events to a Redis stream with `XADD`, in the field `event`.

use std::sync::Arc;

use async_trait::async_trait;
use redis::{AsyncConnectionConfig, RedisConnectionInfo, RedisError, aio::MultiplexedConnection};

use super::{Destination, Publisher, malformed};
use crate::{Message, RemoteConfig, RemoteError, ServiceTask, config::Endpoint, connector::Connector};

pub(super) struct RedisStream {
    database: u16,
    name: String,
}

impl RedisStream {
    pub fn parse(endpoint: &Endpoint) -> Result<Self, RemoteError> {
        let ([name], path) = (endpoint.parameters(["stream"])?, endpoint.path()?);
        match (if path.is_empty() { Ok(0) } else { path.parse() }, name) {
            (Ok(database), Some(name)) if !name.is_empty() => Ok(Self { database, name }),
            _ => Err(malformed("redis://HOST/DATABASE_NUMBER?stream=NAME")),
        }
    }
}

#[async_trait]
impl Destination for RedisStream {
    async fn connect(
        &self,
        connector: &Connector,
        config: &RemoteConfig,
    ) -> Result<Arc<dyn Publisher>, RemoteError> {
        let mut login = RedisConnectionInfo::default().set_db(self.database.into());
        if let Some(user) = &config.user {
            login = login.set_username(user);
        }
        if let Some(secret) = config.secret() {
            login = login.set_password(secret);
        }
        let settings = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let stream = connector.connect().await?;
        let (connection, driver) =
            MultiplexedConnection::new_with_config(&login, stream, settings).await.map_err(classify)?;
        Ok(Arc::new(RedisPublisher {
            connection,
            stream: self.name.clone(),
            _driver: ServiceTask::spawn(driver),
        }))
    }
}

struct RedisPublisher {
    connection: MultiplexedConnection,
    stream: String,
    _driver: ServiceTask<()>,
}

#[async_trait]
impl Publisher for RedisPublisher {
    async fn publish(&self, message: &Message) -> Result<(), RemoteError> {
        let mut command = redis::cmd("XADD");
        command.arg(&self.stream).arg("*").arg("event").arg(&message.body[..]);
        command.exec_async(&mut self.connection.clone()).await.map_err(classify)
    }
}

fn classify(error: RedisError) -> RemoteError {
    if error.is_io_error() {
        RemoteError::broken(&error)
    } else {
        RemoteError::rejected(format!("Redis: {error}"))
    }
}
