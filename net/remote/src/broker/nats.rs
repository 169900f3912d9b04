//! Publishes events to a NATS subject, with or without JetStream.
//!
//! Core NATS has no acknowledgements, and the library's flush only empties its own buffer. Each
//! message is therefore followed by a request to an unused inbox. The server handles a connection's
//! commands in order, so its "no responders" shows that it has handled the message.

use std::sync::{Arc, atomic::Ordering};

use async_nats::{
    ConnectErrorKind, ConnectOptions, Event, HeaderMap, RequestErrorKind, client,
    header::NATS_MESSAGE_ID,
    jetstream::{self, context::PublishErrorKind},
};
use async_trait::async_trait;
use tokio::sync::watch;

use super::{Destination, Publisher, malformed};
use crate::{Message, RemoteConfig, RemoteError, client::TIMEOUT, config::Endpoint, connector::Connector};

pub(super) struct Subject {
    name: String,
    jetstream: bool,
}

impl Subject {
    pub fn parse(endpoint: &Endpoint) -> Result<Self, RemoteError> {
        let ([jetstream], name) = (endpoint.parameters(["jetstream"])?, endpoint.path()?);
        let is_valid = !name.contains([' ', '*', '>']) && !name.split('.').any(str::is_empty);
        match jetstream.as_deref() {
            None | Some("" | "true") if is_valid => Ok(Self { name, jetstream: jetstream.is_some() }),
            _ => Err(malformed("nats://HOST/SUBJECT[?jetstream], without wildcards")),
        }
    }
}

#[async_trait]
impl Destination for Subject {
    async fn connect(
        &self,
        connector: &Connector,
        config: &RemoteConfig,
    ) -> Result<Arc<dyn Publisher>, RemoteError> {
        let (report, failure) = watch::channel(None);
        let mut options =
            ConnectOptions::new().name("stria").request_timeout(None).event_callback(move |event| {
                match event {
                    Event::Disconnected | Event::Closed => drop(report.send(Some(RemoteError::closed()))),
                    Event::ServerError(error) => {
                        drop(report.send(Some(RemoteError::rejected(format!("NATS: {error}")))))
                    }
                    _ => {}
                }
                std::future::ready(())
            });
        // Without a limit, the library would keep reconnecting after the client has been dropped.
        options = options.max_reconnects(1);
        options = match (&config.user, config.secret()) {
            (Some(user), secret) => {
                options.user_and_password(user.clone(), secret.unwrap_or_default().to_owned())
            }
            (None, Some(token)) => options.token(token.to_owned()),
            (None, None) => options,
        };
        // The library builds TLS settings of its own if the server demands TLS.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        if let Some(tls) = connector.tls().await {
            options = options.require_tls(true).tls_client_config((*tls).clone());
        }
        let client = options.connect(format!("nats://{}", connector.address)).await.map_err(|error| {
            match error.kind() {
                ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => {
                    RemoteError::rejected(format!("NATS: {error}"))
                }
                _ => connector.failed(error),
            }
        })?;
        let jetstream = self.jetstream.then(|| {
            let mut context = jetstream::new(client.clone());
            context.set_timeout(TIMEOUT);
            context
        });
        Ok(Arc::new(NatsPublisher { client, jetstream, subject: self.name.clone(), failure }))
    }
}

struct NatsPublisher {
    client: async_nats::Client,
    jetstream: Option<jetstream::Context>,
    subject: String,
    /// Set when the connection breaks or the server reports an error, such as a missing permission.
    failure: watch::Receiver<Option<RemoteError>>,
}

impl NatsPublisher {
    async fn send(&self, message: &Message) -> Result<(), RemoteError> {
        let mut headers = HeaderMap::new();
        headers.insert(NATS_MESSAGE_ID, message.id.as_str());
        let (subject, body) = (self.subject.clone(), message.body.clone());
        if let Some(jetstream) = &self.jetstream {
            let stored = async { jetstream.publish_with_headers(subject, headers, body).await?.await };
            return stored.await.map(drop).map_err(|error| match error.kind() {
                PublishErrorKind::MaxPayloadExceeded => RemoteError::refused(format!("JetStream: {error}")),
                PublishErrorKind::TimedOut => RemoteError::timed_out(),
                PublishErrorKind::BrokenPipe => RemoteError::closed(),
                _ => RemoteError::rejected(format!("JetStream: {error}")),
            });
        }
        let connections = || self.client.statistics().connects.load(Ordering::Relaxed);
        let before = connections();
        self.client.publish_with_headers(subject, headers, body).await.map_err(|error| {
            match error.kind() {
                client::PublishErrorKind::MaxPayloadExceeded => {
                    RemoteError::refused(format!("NATS: {error}"))
                }
                _ => RemoteError::broken(&error),
            }
        })?;
        match self.client.request(self.client.new_inbox(), bytes::Bytes::new()).await {
            Err(error) if error.kind() != RequestErrorKind::NoResponders => Err(RemoteError::broken(&error)),
            _ if connections() != before => Err(RemoteError::closed()),
            _ => Ok(()),
        }
    }
}

#[async_trait]
impl Publisher for NatsPublisher {
    async fn publish(&self, message: &Message) -> Result<(), RemoteError> {
        let mut failure = self.failure.clone();
        let failed = async { failure.wait_for(Option::is_some).await.ok().and_then(|error| error.clone()) };
        tokio::select! {
            biased;
            error = failed => Err(error.unwrap_or_else(RemoteError::closed)),
            result = self.send(message) => result,
        }
    }
}
