//! The commands for the background work of a bucket: `stria queue`, `changes`, `inventory`,
//! `replication` and `lifecycle`.

use std::{
    fs,
    io::{self, Write},
    process::ExitCode,
    time::Duration,
};

use clap::{Args, Subcommand};
use stria_api::{remotes::ChangeFeedSettings, routes::*};
use stria_client::{Request, retry::retry_for};
use stria_config::parse_duration;

use super::{ServiceCommand, Services};
use crate::{
    flags::{Confirmation, invalid_value, read_file},
    iam::{IamError, client::text},
    output::{Outcome, Report},
};

/// Time for which the server holds a request for changes, in seconds.
const POLL_SECONDS: u64 = 20;
/// The time for which `changes follow` waits for a server that has gone away.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(60);
const PAGE_BYTES_MAX: u64 = 64 << 20;

#[derive(Subcommand)]
pub enum QueueVerb {
    /// Show the backlog of each queue
    List {
        /// Show only the queues of this bucket
        bucket: Option<String>,
    },
    /// List the entries that are next
    Pending(Queue),
    /// Move the pending entries to the failed list
    Skip(Queue),
    /// List the entries that the destination has refused
    Failed(Queue),
    /// Queue the failed entries again
    Retry(Queue),
    /// Discard the failed entries
    Purge {
        #[command(flatten)]
        queue: Queue,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Args)]
pub struct Queue {
    /// Name of the bucket
    bucket: String,
    /// Name of the remote or site, or :BUCKET for a destination bucket in this store
    #[arg(long, value_name = "NAME")]
    remote: String,
}

impl Queue {
    fn path(&self) -> [&str; 2] {
        [&self.bucket, &self.remote]
    }
}

/// The commands that are listed below `stria bucket`.
#[derive(Subcommand)]
pub enum BucketService {
    /// Record and read the resumable change feed of a bucket
    Changes(ServiceCommand<ChangesVerb>),
    /// Run inventory reports
    Inventory(ServiceCommand<InventoryVerb>),
    /// Resume the lifecycle rules of a restored store (operator only)
    Lifecycle(ServiceCommand<LifecycleVerb>),
    /// Manage bucket replication
    Replication(ServiceCommand<ReplicationVerb>),
}

#[derive(Subcommand)]
pub enum ChangesVerb {
    /// Start recording changes, or set how long they are kept
    Enable {
        /// Name of the bucket
        bucket: String,
        /// Time for which changes are kept
        #[arg(long, value_name = "TIME", default_value = "24h")]
        keep: String,
    },
    /// Stop recording changes, and discard those recorded
    Disable {
        /// Name of the bucket
        bucket: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Print changes as they happen, one JSON record per line
    Follow(FollowArgs),
}

#[derive(Args)]
pub struct FollowArgs {
    /// Name of the bucket
    bucket: String,
    /// Start at `oldest`, `now`, an RFC 3339 time or a cursor
    #[arg(long, value_name = "POSITION", default_value = "now")]
    from: String,
    /// Print only changes of keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Save the position in this file, and resume from it if it exists
    #[arg(long, value_name = "FILE")]
    cursor_file: Option<String>,
    /// Exit when there are no more changes
    #[arg(long)]
    once: bool,
}

#[derive(Subcommand)]
pub enum InventoryVerb {
    /// Write an inventory report now, and wait for it
    Run {
        /// Name of the bucket
        bucket: String,
        /// Id of the bucket's inventory configuration
        id: String,
    },
}

#[derive(Subcommand)]
pub enum LifecycleVerb {
    /// Show whether the rules of each bucket are active or paused
    List,
    /// Let paused rules expire and transition objects again, including those that are overdue
    Resume {
        /// Resume only the rules of this bucket
        bucket: Option<String>,
    },
}

#[derive(Subcommand)]
pub enum ReplicationVerb {
    /// Send all versions that match the bucket's rules again
    Resync {
        /// Name of the bucket
        bucket: String,
    },
}

impl BucketService {
    pub fn run(self) -> Outcome<ExitCode> {
        match self {
            Self::Changes(it) => super::run(it, changes),
            Self::Inventory(it) => super::run(it, inventory),
            Self::Lifecycle(it) => super::run(it, lifecycle),
            Self::Replication(it) => super::run(it, replication),
        }
    }
}

pub fn queue(verb: QueueVerb, services: &mut Services) -> Result<Report, IamError> {
    Ok(match verb {
        QueueVerb::List { bucket } => list_queues(services, bucket.as_deref())?,
        QueueVerb::Pending(queue) => {
            let list = services.call::<ListPending>(&queue.path(), &())?;
            Report::new(table!("pending", &list.pending; time, event, key, version_id), &list)
        }
        QueueVerb::Skip(queue) => {
            let skipped = services.wait_for::<SkipPending>(&queue.path())?;
            let next = "Next: `stria queue retry` or `stria queue purge`";
            Report::new(format!("Entries moved to the failed list: {}\n{next}", skipped.count), &skipped)
        }
        QueueVerb::Failed(queue) => {
            let list = services.call::<ListFailed>(&queue.path(), &())?;
            Report::new(table!("failed", &list.failed; time, event, key, version_id, error), &list)
        }
        QueueVerb::Retry(queue) => {
            let retried = services.wait_for::<RetryFailed>(&queue.path())?;
            Report::new(format!("Failed entries queued again: {}", retried.count), &retried)
        }
        QueueVerb::Purge { queue, confirmation } => {
            let failed = services.wait_for::<ListFailed>(&queue.path())?.failed.len();
            if failed > 0 {
                let count = if failed < 1000 { failed.to_string() } else { format!("at least {failed}") };
                confirmation.ask(&format!("The failed entries ({count}) will never be delivered"))?;
            }
            let purged = services.wait_for::<PurgeFailed>(&queue.path())?;
            Report::new(format!("Failed entries discarded: {}", purged.count), &purged)
        }
    })
}

fn list_queues(services: &Services, bucket: Option<&str>) -> Result<Report, IamError> {
    let list = services.0.call_with::<ListQueues>(&[], &[("bucket", bucket.unwrap_or_default())], &())?;
    let mut shown = table!("queues", &list.queues; bucket, kind, remote, pending, failed, oldest_seconds, gaps, last_error);
    if let Some(queue) = list.queues.iter().find(|queue| queue.failed > 0) {
        shown +=
            &format!("To see failed entries: stria queue failed {} --remote {}", queue.bucket, queue.remote);
    }
    Ok(Report::new(shown, &list))
}

fn changes(verb: ChangesVerb, services: &mut Services) -> Result<Report, IamError> {
    match verb {
        ChangesVerb::Enable { bucket, keep } => {
            let seconds = parse_duration(&keep).and_then(|seconds| u32::try_from(seconds).ok());
            let seconds = seconds.filter(|seconds| *seconds > 0);
            let seconds = seconds.ok_or_else(|| invalid_value("keep", &keep, "a time such as 24h or 7d"))?;
            let settings = ChangeFeedSettings { keep_seconds: Some(seconds) };
            let shown = format!(
                "Changes of {bucket} are kept for {keep}. To read them: stria bucket changes follow {bucket}"
            );
            Ok(Report::new(shown, services.call::<EnableChanges>(&[&bucket], &settings)?))
        }
        ChangesVerb::Disable { bucket, confirmation } => {
            confirmation.ask(&format!("This discards the recorded changes of {bucket}"))?;
            let shown = format!("Changes of {bucket} are not recorded.");
            Ok(Report::new(shown, services.call::<DisableChanges>(&[&bucket], &())?))
        }
        ChangesVerb::Follow(args) => follow(services, &args).map(|()| Report::printed()),
    }
}

/// Prints changes until the output is closed. The cursor is saved after its page has been printed,
/// so an interrupted run repeats changes and never skips one.
fn follow(services: &Services, args: &FollowArgs) -> Result<(), IamError> {
    let (bucket, file, once) = (&args.bucket, args.cursor_file.as_deref(), args.once);
    let saved = file.filter(|file| fs::exists(file).unwrap_or(true)).map(read_file).transpose()?;
    let mut from = saved.as_deref().map_or(args.from.as_str(), str::trim).to_owned();
    let prefix = args.prefix.as_deref().unwrap_or_default();
    // The first request does not wait, so that the position is fixed and saved at once.
    let mut wait = 0;
    loop {
        let request = Request::new("GET", &format!("/{bucket}")).query("changes", "").query("from", &from);
        let mut request = request.query("prefix", prefix).query("wait", &wait.to_string());
        request.timeout = services.0.timeout;
        request.response_bytes_max = PAGE_BYTES_MAX;
        let patience = if wait > 0 { FOLLOW_TIMEOUT } else { Duration::ZERO };
        let page = retry_for(patience, || services.0.server.fetch_once(&request));
        let page = page.map_err(|error| services.0.explain(error))?.json();
        let (changes, cursor) =
            (page["changes"].as_array().map_or(&[][..], Vec::as_slice), text(&page, "cursor"));
        match changes.iter().try_for_each(|change| writeln!(io::stdout(), "{change}")) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            printed => printed.map_err(|error| format!("cannot print a change: {error}"))?,
        }
        if let Some(file) = file {
            let temporary = format!("{file}.new");
            let saved = fs::write(&temporary, cursor).and_then(|()| fs::rename(&temporary, file));
            saved.map_err(|error| format!("cannot write {file}: {error}"))?;
        }
        // With a prefix, an empty page may have skipped changes, and more may follow.
        if once && changes.is_empty() && (prefix.is_empty() || cursor == from) {
            return Ok(());
        }
        (from, wait) = (cursor.to_owned(), if once { 0 } else { POLL_SECONDS });
    }
}

fn inventory(
    InventoryVerb::Run { bucket, id }: InventoryVerb,
    services: &mut Services,
) -> Result<Report, IamError> {
    let report = services.wait_for::<RunInventory>(&[&bucket, &id])?;
    Ok(Report::new(format!("Objects listed: {}\nManifest: {}", report.objects, report.manifest), &report))
}

fn lifecycle(verb: LifecycleVerb, services: &mut Services) -> Result<Report, IamError> {
    let list = match verb {
        LifecycleVerb::List => services.call::<ListLifecycle>(&[], &())?,
        LifecycleVerb::Resume { bucket } => {
            services.call::<ResumeLifecycle>(bucket.as_deref().as_slice(), &())?
        }
    };
    Ok(Report::new(table!("buckets", &list.buckets; bucket, state), &list))
}

fn replication(
    ReplicationVerb::Resync { bucket }: ReplicationVerb,
    services: &mut Services,
) -> Result<Report, IamError> {
    let shown = format!("Started a resync of {bucket}. To follow it: stria queue list {bucket}");
    Ok(Report::new(shown, services.call::<ResyncBucket>(&[&bucket], &())?))
}
