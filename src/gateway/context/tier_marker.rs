//! The marker object that ties a bucket at a remote to a tier, and to the store that owns it.
//!
//! A tier holds the only copy of its bodies, and is known by names that others can reuse. A remote
//! may be pointed at another server, and a restored backup has the same tiers as its original.
//! Every upload and deletion is therefore preceded by a check of the marker.

use serde::{Deserialize, Serialize};
use stria_meta::services::Tier;
use stria_remote::{HttpRequest, RemoteError, RequestBody};

use super::{
    remotes::{BufferedResponse, local_error},
    tier::TierClient,
};

/// The largest marker that is read.
pub const MARKER_BYTES_MAX: usize = 4 << 10;

/// The content of a marker, which is JSON.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierMarker {
    /// The [`Tier::id`].
    pub tier: String,
    /// The [`Tier::owner`] of the store that may change the tier.
    pub owner: String,
}

impl TierMarker {
    /// Returns a request for the marker of `tier`, which serves the storage class `class`.
    #[must_use]
    pub fn request(method: &'static str, tier: &Tier, class: &str) -> HttpRequest {
        HttpRequest::new(method, format!("/{}/{}", tier.bucket, tier.key(&format!("{class}.owner"))))
    }

    /// Parses the response to a GET of a marker. Returns `None` if there is no marker.
    ///
    /// # Errors
    /// If the response is an error or no marker.
    pub fn parse(response: &BufferedResponse) -> Result<Option<Self>, RemoteError> {
        match response.status {
            200 => serde_json::from_slice(&response.body).map_err(|_| local_error("its marker is malformed")),
            404 if response.error_code().as_deref() != Some("NoSuchBucket") => Ok(None),
            _ => Err(local_error(&response.describe())),
        }
    }
}

impl TierClient<'_> {
    /// Reads the marker of the tier of `class`.
    ///
    /// # Errors
    /// If the tier does not respond, or responds with an error.
    pub async fn read_marker(&self, class: &str) -> Result<Option<TierMarker>, RemoteError> {
        TierMarker::parse(&self.fetch(TierMarker::request("GET", &self.tier, class), MARKER_BYTES_MAX).await?)
    }

    /// Writes the marker that makes this store the owner.
    ///
    /// # Errors
    /// As [`Self::read_marker`].
    pub async fn write_marker(&self, class: &str) -> Result<(), RemoteError> {
        let text = serde_json::json!(self.own_marker()).to_string();
        let request = TierMarker::request("PUT", &self.tier, class);
        self.send(HttpRequest { body: RequestBody::Bytes(text.into()), ..request }).await.map(drop)
    }

    /// Checks that this store may upload to the tier and delete from it.
    ///
    /// # Errors
    /// If it may not, or the marker cannot be read.
    pub async fn check_owner(&self, class: &str) -> Result<(), RemoteError> {
        let problem = match self.read_marker(class).await? {
            None => "its marker is missing",
            marker if marker == self.own_marker() => return Ok(()),
            Some(_) => "another store owns it",
        };
        Err(local_error(&format!("{problem}; see `stria tier take-over`")))
    }

    /// Whether the tier responds with a marker that is not this store's, or with none.
    pub async fn is_foreign(&self, class: &str) -> bool {
        self.read_marker(class).await.is_ok_and(|marker| marker != self.own_marker())
    }

    fn own_marker(&self) -> Option<TierMarker> {
        Some(TierMarker { tier: self.tier.id.clone(), owner: self.tier.owner.clone()? })
    }
}
