//! Inserts events into a PostgreSQL table, which is created if it does not exist.
//!
//! The event's id is the primary key, so a redelivery adds no row.

use std::sync::Arc;

use async_trait::async_trait;
use tokio_postgres::{Config, NoTls, Statement, config::SslMode, error::SqlState, tls::MakeTlsConnect};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::{Destination, Publisher, malformed};
use crate::{Message, RemoteConfig, RemoteError, ServiceTask, config::Endpoint, connector::Connector};

pub(super) struct Table {
    database: String,
    /// The name as quoted SQL, with its schema if it has one.
    name: String,
}

impl Table {
    pub fn parse(endpoint: &Endpoint) -> Result<Self, RemoteError> {
        let ([table], database) = (endpoint.parameters(["table"])?, endpoint.path()?);
        let table = table.unwrap_or_default();
        let is_name = |part: &str| {
            (1..64).contains(&part.len())
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        };
        if database.is_empty() || !table.splitn(2, '.').all(is_name) {
            return Err(malformed("postgres://HOST/DATABASE?table=[SCHEMA.]NAME"));
        }
        Ok(Self { database, name: format!("\"{}\"", table.replace('.', "\".\"")) })
    }

    /// Prepares the insert. Creating comes second, because it needs a privilege that inserting does
    /// not.
    async fn prepare(&self, client: &tokio_postgres::Client) -> Result<Statement, tokio_postgres::Error> {
        let name = &self.name;
        let insert =
            format!("INSERT INTO {name} (id, event) VALUES ($1, $2::text::jsonb) ON CONFLICT DO NOTHING");
        match client.prepare(&insert).await {
            Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {
                let create = format!("CREATE TABLE IF NOT EXISTS {name} (id text PRIMARY KEY, event jsonb)");
                // Another host may create the table at the same time.
                let created = client.batch_execute(&create).await;
                client.prepare(&insert).await.map_err(|error| created.err().unwrap_or(error))
            }
            prepared => prepared,
        }
    }
}

#[async_trait]
impl Destination for Table {
    async fn connect(
        &self,
        connector: &Connector,
        config: &RemoteConfig,
    ) -> Result<Arc<dyn Publisher>, RemoteError> {
        let mut login = Config::new();
        login
            .dbname(&self.database)
            .application_name("stria")
            .user(config.user.as_deref().unwrap_or("postgres"));
        if let Some(secret) = config.secret() {
            login.password(secret);
        }
        let stream = connector.connect_tcp().await?;
        let (client, driver) = if let Some(tls) = connector.tls().await {
            let mut tls = MakeRustlsConnect::new((*tls).clone());
            let Ok(tls) = MakeTlsConnect::<tokio::net::TcpStream>::make_tls_connect(
                &mut tls,
                &connector.address.name(),
            );
            let (client, driver) =
                login.ssl_mode(SslMode::Require).connect_raw(stream, tls).await.map_err(classify)?;
            (client, ServiceTask::spawn(driver))
        } else {
            let (client, driver) =
                login.ssl_mode(SslMode::Disable).connect_raw(stream, NoTls).await.map_err(classify)?;
            (client, ServiceTask::spawn(driver))
        };
        let insert = self.prepare(&client).await.map_err(classify)?;
        Ok(Arc::new(PostgresPublisher { client, insert, _driver: driver }))
    }
}

struct PostgresPublisher {
    client: tokio_postgres::Client,
    insert: Statement,
    _driver: ServiceTask<Result<(), tokio_postgres::Error>>,
}

#[async_trait]
impl Publisher for PostgresPublisher {
    async fn publish(&self, message: &Message) -> Result<(), RemoteError> {
        let event = String::from_utf8_lossy(&message.body);
        self.client.execute(&self.insert, &[&message.id, &event]).await.map(drop).map_err(classify)
    }
}

fn classify(error: tokio_postgres::Error) -> RemoteError {
    let Some(reported) = error.as_db_error() else { return RemoteError::broken(&error) };
    let message = format!("PostgreSQL: {}", reported.message());
    // Class 22 is "data exception": for example, `jsonb` cannot hold a key with U+0000.
    if reported.code().code().starts_with("22") {
        RemoteError::refused(message)
    } else {
        RemoteError::rejected(message)
    }
}
