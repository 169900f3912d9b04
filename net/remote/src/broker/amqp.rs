//! Publishes events to an AMQP 0-9-1 exchange: persistent, mandatory and with publisher confirms.
//!
//! One task owns the connection. The library panics if a call on an open connection is cancelled,
//! or if the connection is dropped outside the runtime, and that task does neither.

use std::{collections::BTreeMap, sync::Arc};

use amqprs::{
    Ack, BasicProperties, Cancel, CloseChannel, Nack, Return,
    callbacks::ChannelCallback,
    channel::{BasicPublishArguments, Channel, ConfirmSelectArguments},
    connection::{Connection, OpenConnectionArguments},
    error::Error,
    tls::TlsAdaptor,
};
use async_trait::async_trait;
use tokio::sync::{mpsc, oneshot};

use super::{Acknowledge, Destination, Publisher, PublisherTask, malformed};
use crate::{
    Message, RemoteConfig, RemoteError, config::Endpoint, connector::Connector, window::REQUESTS_MIN,
};

/// Maximum length of AMQP's short strings, in bytes.
const NAME_BYTES_MAX: usize = 255;

#[derive(Clone)]
pub(super) struct Exchange {
    virtual_host: String,
    name: String,
    routing_key: String,
}

impl Exchange {
    pub fn parse(endpoint: &Endpoint) -> Result<Self, RemoteError> {
        let [name, routing_key] =
            endpoint.parameters(["exchange", "routing_key"])?.map(Option::unwrap_or_default);
        let virtual_host =
            Some(endpoint.path()?).filter(|path| !path.is_empty()).unwrap_or_else(|| "/".into());
        let is_too_long = [&virtual_host, &name, &routing_key].iter().any(|text| text.len() > NAME_BYTES_MAX);
        if is_too_long || (name.is_empty() && routing_key.is_empty()) {
            return Err(malformed("amqp://HOST/VHOST?exchange=NAME&routing_key=KEY"));
        }
        Ok(Self { virtual_host, name, routing_key })
    }

    /// Publishes messages until the connection fails or their sender is dropped.
    async fn run(
        &self,
        connection: &Connection,
        channel: &Channel,
        mut messages: mpsc::Receiver<(Message, Acknowledge)>,
        mut responses: mpsc::Receiver<BrokerResponse>,
    ) {
        // Delivery tags count a channel's messages from 1.
        let (mut tag, mut unconfirmed) = (0, BTreeMap::<u64, (String, Acknowledge)>::new());
        let failure = loop {
            tokio::select! {
                biased;
                response = responses.recv() => match response {
                    Some(BrokerResponse::Closed(error)) => break error,
                    Some(response) => response.settle(&mut unconfirmed),
                    None => break RemoteError::closed(),
                },
                _ = connection.listen_network_io_failure() => break RemoteError::closed(),
                next = messages.recv() => {
                    let Some((message, acknowledge)) = next else { return };
                    let mut properties = BasicProperties::default();
                    properties.with_persistence(true).with_content_type("application/json");
                    properties.with_message_id(&message.id);
                    tag += 1;
                    unconfirmed.insert(tag, (message.id, acknowledge));
                    let arguments = BasicPublishArguments::new(&self.name, &self.routing_key).mandatory(true).finish();
                    if let Err(error) = channel.basic_publish(properties, message.body.to_vec(), arguments).await {
                        break RemoteError::broken(&error);
                    }
                }
            }
        };
        for (_, acknowledge) in unconfirmed.into_values() {
            let _ = acknowledge.send(Err(failure.clone()));
        }
    }
}

#[async_trait]
impl Destination for Exchange {
    async fn connect(
        &self,
        connector: &Connector,
        config: &RemoteConfig,
    ) -> Result<Arc<dyn Publisher>, RemoteError> {
        let (address, exchange) = (&connector.address, self.clone());
        let (user, secret) = (config.user.as_deref().unwrap_or("guest"), config.secret().unwrap_or("guest"));
        let mut login = OpenConnectionArguments::new(&address.host.to_string(), address.port, user, secret);
        login.virtual_host(&self.virtual_host).connection_name("stria");
        if let Some(tls) = connector.tls().await {
            login.tls_adaptor(TlsAdaptor::new(tls.into(), address.name()));
        }
        let (report, opened) = oneshot::channel();
        tokio::spawn(async move {
            let (respond, responses) = mpsc::channel(4 * REQUESTS_MIN);
            match open(&login, ResponseForwarder(respond)).await {
                Ok((connection, channel)) => {
                    let (sender, messages) = mpsc::channel(REQUESTS_MIN);
                    drop(report.send(Ok(sender)));
                    exchange.run(&connection, &channel, messages, responses).await;
                }
                Err(error) => drop(report.send(Err(error))),
            }
        });
        let sender = opened.await.map_err(|_| RemoteError::closed())?;
        Ok(Arc::new(PublisherTask(sender.map_err(|error| connector.failed(error))?)))
    }
}

async fn open(
    login: &OpenConnectionArguments,
    callback: ResponseForwarder,
) -> Result<(Connection, Channel), Error> {
    // The handshake may be cancelled: the library starts its tasks only after it.
    let connection = tokio::time::timeout(super::LOGIN_TIMEOUT, Connection::open(login)).await;
    let connection = connection.map_err(|_| Error::NetworkError("timed out".into()))??;
    let channel = connection.open_channel(None).await?;
    channel.register_callback(callback).await?;
    channel.confirm_select(ConfirmSelectArguments::default()).await?;
    Ok((connection, channel))
}

enum BrokerResponse {
    /// The outcome of the message with this tag, and of all earlier ones if `multiple` is set.
    Confirmed {
        tag: u64,
        multiple: bool,
        result: Result<(), RemoteError>,
    },
    /// No queue is bound for the message with this id. The broker confirms it afterwards.
    Returned(String),
    Closed(RemoteError),
}

impl BrokerResponse {
    fn settle(self, unconfirmed: &mut BTreeMap<u64, (String, Acknowledge)>) {
        let settled = unconfirmed.extract_if(.., |own, (id, _)| match &self {
            Self::Confirmed { tag, multiple, .. } => own == tag || (*multiple && own < tag),
            Self::Returned(returned) => id == returned,
            Self::Closed(_) => true,
        });
        for (_, (_, acknowledge)) in settled {
            let _ = acknowledge.send(match &self {
                Self::Confirmed { result, .. } => result.clone(),
                Self::Returned(_) => Err(RemoteError::rejected("AMQP: no queue is bound to the routing key")),
                Self::Closed(error) => Err(error.clone()),
            });
        }
    }
}

struct ResponseForwarder(mpsc::Sender<BrokerResponse>);

#[async_trait]
impl ChannelCallback for ResponseForwarder {
    async fn close(&mut self, _: &Channel, close: CloseChannel) -> Result<(), Error> {
        let _ = self.0.send(BrokerResponse::Closed(RemoteError::rejected(format!("AMQP: {close}")))).await;
        // An error skips the library's reply, which panics if the socket has been closed meanwhile.
        Err(Error::ChannelUseError("closed by the broker".into()))
    }

    async fn cancel(&mut self, _: &Channel, _: Cancel) -> Result<(), Error> {
        Ok(())
    }

    async fn flow(&mut self, _: &Channel, active: bool) -> Result<bool, Error> {
        Ok(active)
    }

    async fn publish_ack(&mut self, _: &Channel, ack: Ack) {
        let (tag, multiple) = (ack.delivery_tag(), ack.mutiple());
        let _ = self.0.send(BrokerResponse::Confirmed { tag, multiple, result: Ok(()) }).await;
    }

    async fn publish_nack(&mut self, _: &Channel, nack: Nack) {
        let (tag, multiple) = (nack.delivery_tag(), nack.multiple());
        let result = Err(RemoteError::rejected("AMQP: the broker did not accept the message"));
        let _ = self.0.send(BrokerResponse::Confirmed { tag, multiple, result }).await;
    }

    async fn publish_return(&mut self, _: &Channel, _: Return, properties: BasicProperties, _: Vec<u8>) {
        let _ =
            self.0.send(BrokerResponse::Returned(properties.message_id().cloned().unwrap_or_default())).await;
    }
}
