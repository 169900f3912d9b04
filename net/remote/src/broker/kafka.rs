//! Produces events to a Kafka topic with `acks=all`.
//!
//! The record's key is `BUCKET/KEY`, and the partition is the one that Kafka's own producer would
//! choose. The events of one object therefore stay in order.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use rskafka::{
    BackoffConfig,
    chrono::DateTime,
    client::{
        ClientBuilder, Credentials, SaslConfig,
        error::{Error, ProtocolError},
        partition::{Compression, PartitionClient, UnknownTopicHandling},
    },
    record::Record,
};
use tokio::sync::OnceCell;

use super::{Destination, Publisher, malformed};
use crate::{Message, RemoteConfig, RemoteError, config::Endpoint, connector::Connector};

/// Time for which the library retries, for example while a partition elects a leader.
const RETRY_TIME: Duration = Duration::from_secs(2);

pub(super) struct KafkaTopic {
    brokers: Vec<String>,
    name: String,
    mechanism: fn(Credentials) -> SaslConfig,
}

impl KafkaTopic {
    pub fn parse(endpoint: &Endpoint) -> Result<Self, RemoteError> {
        let ([sasl], name) = (endpoint.parameters(["sasl"])?, endpoint.path()?);
        let invalid = || malformed("kafka://HOST[,HOST]/TOPIC[?sasl=plain|scram-sha-256|scram-sha-512]");
        let mechanism = match sasl.as_deref() {
            None | Some("plain") => SaslConfig::Plain,
            Some("scram-sha-256") => SaslConfig::ScramSha256,
            Some("scram-sha-512") => SaslConfig::ScramSha512,
            Some(_) => return Err(invalid()),
        };
        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if !(1..250).contains(&name.len()) || !name.bytes().all(is_legal) {
            return Err(invalid());
        }
        Ok(Self { brokers: endpoint.addresses.iter().map(ToString::to_string).collect(), name, mechanism })
    }
}

#[async_trait]
impl Destination for KafkaTopic {
    async fn connect(
        &self,
        connector: &Connector,
        config: &RemoteConfig,
    ) -> Result<Arc<dyn Publisher>, RemoteError> {
        let backoff =
            BackoffConfig { deadline: Some(RETRY_TIME), max_backoff: RETRY_TIME, ..Default::default() };
        let mut builder = ClientBuilder::new(self.brokers.clone()).client_id("stria").backoff_config(backoff);
        if let Some(tls) = connector.tls().await {
            builder = builder.tls_config(tls);
        }
        if let Some(user) = &config.user {
            let credentials = Credentials::new(user.clone(), config.secret().unwrap_or_default().to_owned());
            builder = builder.sasl_config((self.mechanism)(credentials));
        }
        let client = builder.build().await.map_err(|error| connector.failed(error))?;
        let topics = client.list_topics().await.map_err(classify)?;
        let topic = topics.into_iter().find(|topic| topic.name == self.name && !topic.partitions.is_empty());
        let topic =
            topic.ok_or_else(|| RemoteError::rejected(format!("Kafka has no topic {}", self.name)))?;
        let partitions = topic.partitions.into_iter().map(|id| (id, OnceCell::new())).collect();
        Ok(Arc::new(KafkaPublisher { client, topic: topic.name, partitions }))
    }
}

struct KafkaPublisher {
    client: rskafka::client::Client,
    topic: String,
    /// Each partition's id, and its client once it has been used.
    partitions: Vec<(i32, OnceCell<PartitionClient>)>,
}

#[async_trait]
impl Publisher for KafkaPublisher {
    async fn publish(&self, message: &Message) -> Result<(), RemoteError> {
        let hash = murmur2(message.key.as_bytes()) & 0x7fff_ffff;
        let (id, partition) = &self.partitions[hash as usize % self.partitions.len()];
        let open = || self.client.partition_client(self.topic.clone(), *id, UnknownTopicHandling::Error);
        let record = Record {
            key: Some(message.key.clone().into_bytes()),
            value: Some(message.body.to_vec()),
            headers: [("id".to_owned(), message.id.clone().into_bytes())].into(),
            timestamp: DateTime::UNIX_EPOCH + std::time::UNIX_EPOCH.elapsed().unwrap_or_default(),
        };
        let partition = partition.get_or_try_init(open).await.map_err(classify)?;
        partition.produce(vec![record], Compression::NoCompression).await.map(drop).map_err(classify)
    }
}

fn classify(error: Error) -> RemoteError {
    match error {
        Error::ServerError { protocol_error, .. } => {
            let message = format!("Kafka: {protocol_error}");
            match protocol_error {
                ProtocolError::MessageTooLarge | ProtocolError::RecordListTooLarge => {
                    RemoteError::refused(message)
                }
                _ => RemoteError::rejected(message),
            }
        }
        Error::Timeout => RemoteError::timed_out(),
        error => RemoteError::broken(&error),
    }
}

/// Computes the 32-bit MurmurHash2 with the seed of Kafka's default partitioner.
fn murmur2(bytes: &[u8]) -> u32 {
    const MULTIPLIER: u32 = 0x5bd1_e995;
    let (words, tail) = bytes.as_chunks::<4>();
    let mut hash = 0x9747_b28c ^ bytes.len() as u32;
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(MULTIPLIER);
        hash = hash.wrapping_mul(MULTIPLIER) ^ (word ^ (word >> 24)).wrapping_mul(MULTIPLIER);
    }
    if !tail.is_empty() {
        let word = tail.iter().rev().fold(0, |word, byte| (word << 8) | u32::from(*byte));
        hash = (hash ^ word).wrapping_mul(MULTIPLIER);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(MULTIPLIER);
    hash ^ (hash >> 15)
}
