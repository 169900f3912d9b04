//! The messages between linked sites, and the response to a replica.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use stria_base::SiteName;
use stria_meta::services::{SharedDelta, SharedState, SitePosition};

/// A store's description of itself to the primary that is about to add it.
#[derive(Serialize, Deserialize)]
pub struct Candidate {
    /// Its name, if it has been given one.
    pub name: Option<SiteName>,
    /// The first account of its mesh, or else its own.
    pub account: String,
    /// The reason why it cannot join a mesh, if there is one.
    pub obstacle: Option<String>,
}

/// The primary's invitation to the site that it adds. Secrets are under the transport key.
#[derive(Serialize, Deserialize)]
pub struct Invitation {
    /// The name of that site.
    pub name: SiteName,
    /// The state that all sites share.
    pub state: SharedState,
    /// The private key of a new member, which the primary does not keep.
    pub sealed_key: Option<String>,
}

/// A site's response to a poll. It is sent once the site has a newer state than the caller, or
/// after a second.
#[derive(Serialize, Deserialize)]
pub struct PollResponse {
    /// The position of the site's shared state.
    pub position: SitePosition,
    /// Its clock, in milliseconds since 1970.
    pub time_ms: u64,
    /// The time for which it has held the poll.
    pub held_us: u64,
    /// The age of the oldest change that it has yet to send to the caller.
    pub behind_ms: u64,
    /// Whether it owes the caller versions of unknown age, because of scans, gaps or failed jobs.
    pub is_incomplete: bool,
    /// The other sites that respond to its own polls.
    #[serde(default)]
    pub reachable: Vec<SiteName>,
}

/// The shared state that a site has when it asks for a newer one.
#[derive(Serialize, Deserialize)]
pub struct KnownState {
    /// Its position.
    pub position: SitePosition,
    /// Its digest under the transport key; `None` asks for the whole state.
    pub sealed_digest: Option<String>,
}

/// The response to a [`KnownState`]. Secrets are under the transport key.
#[derive(Serialize, Deserialize)]
pub enum NewerState {
    /// The changes since the known state.
    Delta(SharedDelta),
    /// The whole state, because the sender cannot tell those changes.
    Whole(SharedState),
}

/// A shared command on its way to the primary site.
#[derive(Serialize, Deserialize)]
pub struct ForwardedCommand {
    /// The command, with secrets under the transport key and bucket ids of the sender.
    pub command: Value,
    /// The creation time of the bucket that it names, which identifies it at the primary.
    pub created_ms: Option<u64>,
}

/// The primary's response to a [`ForwardedCommand`].
#[derive(Serialize, Deserialize)]
pub struct ForwardResult {
    /// Whether the command was applied rather than rejected.
    pub is_applied: bool,
}

/// Asks another site whether a bucket is empty there.
#[derive(Serialize, Deserialize)]
pub struct EmptinessQuery {
    /// The bucket's name.
    pub bucket: String,
    /// The state that the site must have applied before it looks.
    pub position: SitePosition,
    /// Whether the bucket is being deleted, so that the answer must stay true.
    pub is_final: bool,
}

/// The data that only a leaving site has.
#[derive(Serialize, Deserialize)]
pub struct StrandedData {
    /// The jobs, scans and gaps that it could not finish in time.
    pub unsent: u64,
    /// The buckets that have objects there and are not replicated.
    pub buckets: Vec<String>,
}

/// The state of an import at the receiver.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ImportProgress {
    /// Whether the key's `null` version is the copy. Listings show the ids of all other copies.
    pub is_null_version: bool,
    /// The number of leading parts that interrupted messages have stored.
    pub stored_parts: u16,
}

/// The response to a replica message.
#[derive(Default, Serialize, Deserialize)]
pub struct ReplicaReceipt {
    /// The state of the import, if the message has asked for it.
    #[serde(flatten)]
    pub progress: Option<ImportProgress>,
}
