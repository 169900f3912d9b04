//! Publishes events to an MQTT 3.1.1 topic with QoS 1.
//!
//! The library supplies only the codec, because its event loop cannot use our TLS settings and does
//! not tell which message an acknowledgement belongs to.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::BytesMut;
use rumqttc::mqttbytes::{
    Error, QoS,
    v4::{Connect, ConnectReturnCode, Packet, Publish},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::mpsc,
    time::{Instant, interval_at, timeout},
};

use super::{Acknowledge, Destination, Publisher, PublisherTask, malformed};
use crate::{
    Message, RemoteConfig, RemoteError,
    client::TIMEOUT,
    config::Endpoint,
    connector::{ByteStream, Connector},
    window::REQUESTS_MIN,
};

const PING_INTERVAL: Duration = Duration::from_secs(30);
/// A publisher receives only acknowledgements, which have a few bytes.
const INCOMING_BYTES_MAX: usize = 1024;

pub(super) struct MqttTopic(String);

impl MqttTopic {
    pub fn parse(endpoint: &Endpoint) -> Result<Self, RemoteError> {
        let ([], topic) = (endpoint.parameters([])?, endpoint.path()?);
        if topic.is_empty() || topic.contains(['+', '#']) {
            return Err(malformed("mqtt://HOST/TOPIC, without wildcards"));
        }
        Ok(Self(topic))
    }
}

#[async_trait]
impl Destination for MqttTopic {
    async fn connect(
        &self,
        connector: &Connector,
        config: &RemoteConfig,
    ) -> Result<Arc<dyn Publisher>, RemoteError> {
        // Brokers disconnect a client when another one uses its id, which may have 23 characters.
        let mut random = [0; 9];
        aws_lc_rs::rand::fill(&mut random).map_err(|_| connector.failed("no random numbers"))?;
        let mut login = Connect::new(format!("stria{}", const_hex::encode(random)));
        login.keep_alive = 2 * PING_INTERVAL.as_secs() as u16;
        if let Some(user) = &config.user {
            login.set_login(user, config.secret().unwrap_or_default());
        }
        let mut connection = MqttConnection { stream: connector.connect().await?, received: BytesMut::new() };
        connection.write(Packet::Connect(login)).await?;
        match connection.read().await? {
            Packet::ConnAck(response) if response.code == ConnectReturnCode::Success => {}
            Packet::ConnAck(response) => {
                return Err(RemoteError::rejected(format!("MQTT: {:?}", response.code)));
            }
            _ => return Err(connector.failed("the server does not speak MQTT")),
        }
        let (sender, messages) = mpsc::channel(REQUESTS_MIN);
        tokio::spawn(connection.run(self.0.clone(), messages));
        Ok(Arc::new(PublisherTask(sender)))
    }
}

struct MqttConnection {
    stream: Box<dyn ByteStream>,
    received: BytesMut,
}

impl MqttConnection {
    async fn run(
        mut self,
        topic: String,
        mut messages: mpsc::Receiver<(Message, Acknowledge)>,
    ) -> Result<(), RemoteError> {
        let mut unacknowledged = BTreeMap::<u16, Acknowledge>::new();
        let mut packet_id = 0;
        let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
        loop {
            tokio::select! {
                packet = self.read() => {
                    if let Packet::PubAck(response) = packet?
                        && let Some(acknowledge) = unacknowledged.remove(&response.pkid)
                    {
                        let _ = acknowledge.send(Ok(()));
                    }
                }
                next = messages.recv() => {
                    let Some((message, acknowledge)) = next else { return self.write(Packet::Disconnect).await };
                    packet_id = packet_id % u16::MAX + 1;
                    if unacknowledged.insert(packet_id, acknowledge).is_some() {
                        // The next acknowledgement of this id could belong to either message.
                        return Err(RemoteError::timed_out());
                    }
                    let publish = Publish::from_bytes(&topic, QoS::AtLeastOnce, message.body);
                    self.write(Packet::Publish(Publish { pkid: packet_id, ..publish })).await?;
                }
                _ = pings.tick() => self.write(Packet::PingReq).await?,
            }
        }
    }

    /// Returns the next packet. Cancelling it loses nothing.
    async fn read(&mut self) -> Result<Packet, RemoteError> {
        loop {
            match Packet::read(&mut self.received, INCOMING_BYTES_MAX) {
                Err(Error::InsufficientBytes(_)) => {}
                packet => return packet.map_err(|error| RemoteError::broken(&error)),
            }
            if self.stream.read_buf(&mut self.received).await.map_err(|error| RemoteError::broken(&error))?
                == 0
            {
                return Err(RemoteError::closed());
            }
        }
    }

    async fn write(&mut self, packet: Packet) -> Result<(), RemoteError> {
        let mut bytes = BytesMut::new();
        packet.write(&mut bytes, usize::MAX).map_err(|error| RemoteError::broken(&error))?;
        let write = async {
            self.stream.write_all(&bytes).await?;
            self.stream.flush().await
        };
        let written = timeout(TIMEOUT, write).await.map_err(|_| RemoteError::timed_out())?;
        written.map_err(|error| RemoteError::broken(&error))
    }
}
