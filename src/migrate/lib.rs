//! The engine of `stria migrate`, which copies buckets and users from another S3 store to Stria.
//!
//! A migration keeps no state of its own. For each bucket it walks the listings of both stores side
//! by side, and copies what the destination lacks. A second walk verifies the result. An
//! interrupted migration is therefore resumed by running it again.
//!
//! Invariant: the source is only read, and every write to the destination is idempotent. A version
//! gets an id that is derived from its identity at the source ([`import`]), so a repeated request
//! never adds a second copy. This crate runs in the command line, never on a data core.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a command-line client has its own threads, locks and clocks"
)]

mod access;
mod bucket;
mod client;
mod copy;
mod encryption;
pub mod import;
mod object;
mod pairing;
mod pass;
mod report;
mod settings;
mod users;
mod verify;

use std::{
    num::{NonZeroU64, NonZeroUsize},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use stria_base::ByteThrottle;
use stria_client::listing;

use self::{
    bucket::BucketMigration,
    client::{Product, Request, RequestError, S3Client, Transient},
};
pub use self::{
    report::{BucketReport, Report},
    settings::public_access_block,
};

/// The depth to which the copies are compared with their sources. Each level includes the previous.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verification {
    /// Existence, order, size, ETag and modification time.
    Listing,
    /// Content headers, user metadata, tags and locks.
    Metadata,
    /// Every byte, read from both stores.
    Content,
}

/// The scope and pace of a migration.
#[derive(Clone, Debug)]
pub struct Options {
    /// The buckets to copy; all if this is empty.
    pub buckets: Vec<String>,
    /// Whether to copy the users, groups, policies and service accounts of MinIO.
    pub copies_users: bool,
    /// The users, keys, memberships and attachments that may exist only at the destination, by
    /// their names in the report.
    pub kept: Vec<String>,
    /// Whether to delete or replace objects of the destination that the source does not have.
    pub deletes: bool,
    /// Whether to compare only, and write nothing.
    pub is_read_only: bool,
    /// The depth of the comparison.
    pub verification: Verification,
    /// The number of keys that are processed at a time.
    pub concurrency: NonZeroUsize,
    /// The most bytes of content that are read from the source per second.
    pub bytes_per_second: Option<NonZeroU64>,
    /// Whether to draw a progress bar on standard error.
    pub shows_progress: bool,
}

/// A migration cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum MigrationError {
    /// A request failed that the migration cannot do without.
    #[error("cannot {action}: {error}\nhint: {}", client::hint(error))]
    Request {
        /// The purpose of the request.
        action: String,
        /// The failure.
        #[source]
        error: RequestError,
    },
    /// The destination is another product.
    #[error(
        "{0} is not a Stria server\nhint: set --endpoint to the S3 port of Stria, and --from to the old store"
    )]
    NotStria(String),
    /// Source and destination are the same.
    #[error(
        "the source and the destination are both the store at {0}\nhint: set --endpoint to the new store, and --from to an address that still leads to the old one"
    )]
    SameStore(String),
}

/// Returns a function that adds the purpose of a request to its error.
fn failed_to(action: impl Into<String>) -> impl FnOnce(RequestError) -> MigrationError {
    move |error| MigrationError::Request { action: action.into(), error }
}

/// Locks a mutex. A panic of a worker ends the migration anyway, so poisoning is ignored.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The state that all threads of a migration share.
struct Migration<'a> {
    source: &'a S3Client,
    destination: &'a S3Client,
    options: &'a Options,
    source_product: Product,
    /// The canonical id of the caller's account at the destination.
    owner: String,
    throttle: Option<Mutex<ByteThrottle>>,
    started: Instant,
    report: Mutex<Report>,
}

/// Migrates from `source` to `destination`. Calls `on_bucket` whenever a bucket is done.
///
/// # Errors
/// If a store is unreachable or cannot be listed. Failures that concern one object, setting or user
/// are in the report instead.
pub fn migrate(
    source: &S3Client,
    destination: &S3Client,
    options: &Options,
    on_bucket: &mut dyn FnMut(&BucketReport),
) -> Result<Report, MigrationError> {
    if source.endpoint == destination.endpoint {
        return Err(MigrationError::SameStore(source.endpoint.clone()));
    }
    let destination_identity = client::identify(destination).map_err(failed_to("reach the destination"))?;
    if destination_identity.product != Product::Stria {
        return Err(MigrationError::NotStria(destination.endpoint.clone()));
    }
    let owner = own_account(destination).map_err(failed_to("list the buckets of the destination"))?;
    let buckets = match options.buckets.is_empty() {
        true => listing::buckets(source).map_err(failed_to("list the buckets of the source"))?,
        false => options.buckets.clone(),
    };
    let source_identity = client::identify(source).map_err(failed_to("reach the source"))?;
    if source_identity.id.is_some() && source_identity.id == destination_identity.id {
        return Err(MigrationError::SameStore(destination.endpoint.clone()));
    }
    let migration = Migration {
        source,
        destination,
        options,
        source_product: source_identity.product,
        owner,
        throttle: options.bytes_per_second.map(|rate| Mutex::new(ByteThrottle::new(rate))),
        started: Instant::now(),
        report: Mutex::default(),
    };
    // Users come first, because bucket policies may name them.
    if options.copies_users && !options.is_read_only {
        users::copy(&migration)?;
    }
    for name in &buckets {
        if let Some(done) = BucketMigration::run(&migration, name)? {
            on_bucket(&done);
            lock(&migration.report).buckets.push(done);
        }
    }
    if migration.is_from_minio() {
        let text = "does not list a key such as p/q while the object p exists; copy such keys by name";
        migration.note("MinIO", text);
    }
    Ok(migration.report.into_inner().unwrap_or_else(PoisonError::into_inner))
}

/// Returns the canonical id of the caller's account.
fn own_account(store: &S3Client) -> Result<String, RequestError> {
    let listing = store.fetch(&Request::new("GET", "/").query("max-buckets", "1"))?.xml()?;
    let id = listing.child("Owner").and_then(|owner| owner.text_of("ID"));
    id.map(str::to_owned).ok_or(RequestError::Unexpected("the response names no owner"))
}

impl Migration<'_> {
    fn is_from_minio(&self) -> bool {
        self.source_product == Product::Minio
    }

    /// Reports something that the destination does not have as the source has it.
    fn problem(&self, subject: impl Into<String>, text: impl ToString) {
        lock(&self.report).add_problem(subject.into(), text.to_string());
    }

    /// Reports something that the operator should know, although nothing is missing.
    fn note(&self, subject: impl Into<String>, text: impl ToString) {
        lock(&self.report).add_note(subject.into(), text.to_string());
    }

    /// Reports the failure of one item, unless it is due to an outage, which ends the migration.
    fn tolerate(&self, subject: String, outcome: Result<(), RequestError>) -> Result<(), MigrationError> {
        let Err(error) = outcome else { return Ok(()) };
        if error.is_transient() && (client::is_down(self.source) || client::is_down(self.destination)) {
            return Err(failed_to(format!("migrate {}", subject.escape_debug()))(error));
        }
        self.problem(subject, error);
        Ok(())
    }
}
