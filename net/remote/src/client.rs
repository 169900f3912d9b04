//! The client of one remote, whatever its protocol.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{sync::OwnedSemaphorePermit, time::Instant};
use zeroize::Zeroizing;

use crate::{
    Egress, HttpRequest, HttpResponse, RemoteConfig, RemoteError, RemoteErrorKind, RemoteKind, TokenLease,
    broker::process::BrokerProcess,
    config::Endpoint,
    http::HttpClient,
    window::{ConnectionBudget, RequestOutcome, RequestWindow},
};

/// Time without progress after which a request fails.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// An event for a remote.
#[derive(Clone, Debug)]
pub struct Message {
    /// The deduplication id, which is the same on every redelivery.
    pub id: String,
    /// `BUCKET/KEY`. It selects the Kafka partition and the message group of a FIFO queue.
    pub key: String,
    /// A JSON document.
    pub body: Bytes,
}

/// The client of one remote. Clones share its connections.
///
/// It connects on first use and again after an error, but does not retry a failed request. At most
/// 32 requests are in flight, unless it [has a budget](Self::with_budget), and others wait for
/// their turn. A request fails after 30 s without progress. All futures must run on the
/// [`ServiceThreads`](crate::ServiceThreads).
#[derive(Clone)]
pub struct Client {
    kind: RemoteKind,
    is_encrypted: bool,
    window: Arc<RequestWindow>,
    protocol: Protocol,
}

#[derive(Clone)]
enum Protocol {
    Http(Arc<HttpClient>),
    Broker(Arc<BrokerProcess>),
}

impl Client {
    /// Validates `config`. Does no I/O and needs no runtime.
    ///
    /// # Errors
    /// `InvalidConfig`, or `AddressNotAllowed` if the egress rules forbid a literal address.
    /// Brokers are forbidden under any restriction.
    pub fn new(config: RemoteConfig) -> Result<Self, RemoteError> {
        let endpoint = Endpoint::parse(&config)?;
        let (kind, is_encrypted) = (endpoint.kind, endpoint.tls);
        let protocol = if !kind.is_broker() {
            Protocol::Http(Arc::new(HttpClient::new(config, &endpoint)?))
        } else if config.egress == Egress::Unrestricted {
            Protocol::Broker(Arc::new(BrokerProcess::new(config, &endpoint)?))
        } else {
            let message = format!("only the operator may add a remote of kind {}", kind.name());
            return Err(RemoteError::new(RemoteErrorKind::AddressNotAllowed, message));
        };
        Ok(Self { kind, is_encrypted, window: RequestWindow::new(ConnectionBudget::new(0)), protocol })
    }

    /// Lets a new client of an S3 remote have up to 1,024 requests in flight while the remote
    /// responds promptly. It borrows the connections from `budget`.
    #[must_use]
    pub fn with_budget(self, budget: ConnectionBudget) -> Self {
        Self { window: RequestWindow::new(budget), ..self }
    }

    /// Returns the protocol of the remote.
    #[must_use]
    pub fn kind(&self) -> RemoteKind {
        self.kind
    }

    /// Returns whether connections use TLS.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }

    /// Sends an event, and returns when the remote has acknowledged it.
    ///
    /// # Errors
    /// After any error but `Refused`, the message may or may not have arrived.
    pub async fn publish(&self, message: &Message) -> Result<(), RemoteError> {
        let slot = self.slot().await;
        match &self.protocol {
            Protocol::Http(client) => client.publish(message, slot).await,
            Protocol::Broker(client) => client.publish(message).await,
        }
    }

    /// Signs and sends a request to an S3 remote, and returns the response whatever its status. The
    /// request counts as in flight until the response body has ended or is dropped.
    ///
    /// # Errors
    /// `InvalidConfig` for other kinds of remotes, and `Refused` if HTTP cannot carry the request.
    /// `Busy` for a speculative request while the limit is nearly reached.
    pub async fn request(&self, request: HttpRequest) -> Result<HttpResponse, RemoteError> {
        let client = self.s3()?;
        if request.is_speculative && !self.window.has_spare_slot() {
            return Err(RemoteError::new(RemoteErrorKind::Busy, "other requests to the remote come first"));
        }
        let has_waited = self.window.is_full();
        let slot = match request.timeout {
            None => self.slot().await,
            Some(limit) => tokio::time::timeout(limit, self.slot())
                .await
                .map_err(|_| RemoteError::unreachable("too many requests to the remote are in flight"))?,
        };
        let sent_at = Instant::now();
        let response = client.request(request, slot).await;
        let status = response.as_ref().ok().map(|response| response.status);
        if self.window.record(RequestOutcome { sent_at, has_waited, status }).await {
            tokio::spawn(self.window.clone().keep_trimmed(client.clone()));
        }
        response
    }

    /// Checks that an S3 remote or a key service accepts the credentials, even if they may not list
    /// buckets or keys.
    ///
    /// # Errors
    /// Those of [`Client::request`], and `Rejected` for an unknown key or a wrong signature.
    pub async fn check(&self) -> Result<(), RemoteError> {
        match self.key_service() {
            Ok(service) => service.check_key_service(self.slot().await).await,
            Err(_) => self.s3()?.check(self.slot().await).await,
        }
    }

    /// Has a key service encrypt up to 4 KiB with its key `key`, and returns the ciphertext.
    ///
    /// # Errors
    /// `Refused` if the service denies the use of the key. A request times out after 10 s.
    pub async fn encrypt(&self, key: &str, plaintext: &[u8]) -> Result<String, RemoteError> {
        let service = self.key_service()?;
        match service.encrypt(key, plaintext, self.slot().await).await {
            Err(error) if may_be_stale(service, &error).await => {
                service.encrypt(key, plaintext, self.slot().await).await
            }
            outcome => outcome,
        }
    }

    /// Has a key service decrypt the output of [`Client::encrypt`].
    ///
    /// # Errors
    /// Those of [`Client::encrypt`].
    pub async fn decrypt(&self, key: &str, ciphertext: &str) -> Result<Zeroizing<Vec<u8>>, RemoteError> {
        let service = self.key_service()?;
        match service.decrypt(key, ciphertext, self.slot().await).await {
            Err(error) if may_be_stale(service, &error).await => {
                service.decrypt(key, ciphertext, self.slot().await).await
            }
            outcome => outcome,
        }
    }

    /// Extends the life of a Vault token as far as Vault allows, and returns its lease. Returns
    /// `None` if the credentials never expire.
    ///
    /// # Errors
    /// `Refused` if the token has expired or was revoked, and `InvalidConfig` for a remote that is
    /// not a key service.
    pub async fn renew_token(&self) -> Result<Option<TokenLease>, RemoteError> {
        let service = self.key_service()?;
        match service.look_up_token(self.slot().await).await? {
            Some(lease) if !lease.is_final => service.renew_token(self.slot().await).await.map(Some),
            lease => Ok(lease),
        }
    }

    fn key_service(&self) -> Result<&HttpClient, RemoteError> {
        match &self.protocol {
            Protocol::Http(client) if self.kind.is_key_service() => Ok(client),
            _ => Err(RemoteError::invalid("the remote is not a key service")),
        }
    }

    fn s3(&self) -> Result<&Arc<HttpClient>, RemoteError> {
        match &self.protocol {
            Protocol::Http(client) if self.kind == RemoteKind::S3 => Ok(client),
            _ => Err(RemoteError::invalid("the remote is not an S3 endpoint")),
        }
    }

    async fn slot(&self) -> OwnedSemaphorePermit {
        self.window.slot().await
    }
}

/// Whether a key service may have refused only the credentials, which a new login then replaces.
async fn may_be_stale(service: &HttpClient, error: &RemoteError) -> bool {
    error.kind == RemoteErrorKind::Refused && service.distrust_credentials().await
}
