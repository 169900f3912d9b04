//! The commands for the background work of a bucket: `stria queue`, `changes`, `inventory`,
//! `replication` and `lifecycle`.

use std::{
    fs,
    io::{self, Write},
    time::Duration,
};

use stria_api::{
    remotes::{ChangeFeedSettings, QueueList},
    routes::services::*,
};
use stria_client::Request;
use stria_config::parse_duration;

use super::Invocation;
use crate::iam::{IamError, client::text, given, required};

/// Time for which the server holds a request for changes, in seconds.
const POLL_SECONDS: u64 = 20;
/// The time for which `changes follow` waits for a server that has gone away.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn queue(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    let queue = &["BUCKET", "remote"];
    match verb {
        "list" => list_queues(invocation),
        "pending" => {
            let list = invocation.call::<ListPending>(queue, &())?;
            invocation.print(&list, &table!("pending", &list.pending; key, version_id))
        }
        "skip" => {
            let skipped = invocation.call::<SkipPending>(queue, &())?;
            let shown = format!(
                "Entries moved to the failed list: {}\nNext: `stria queue retry` or `stria queue purge`",
                skipped.count
            );
            invocation.print(&skipped, &shown)
        }
        "failed" => {
            let list = invocation.call::<ListFailed>(queue, &())?;
            invocation.print(&list, &table!("failed", &list.failed; key, version_id, error))
        }
        "retry" => {
            let retried = invocation.call::<RetryFailed>(queue, &())?;
            invocation.print(&retried, &format!("Failed entries queued again: {}", retried.count))
        }
        _ => {
            let failed = invocation.call::<ListFailed>(queue, &())?.failed.len();
            if failed > 0 {
                let count = if failed < 1000 { failed.to_string() } else { format!("at least {failed}") };
                crate::iam::confirm(
                    invocation.flags,
                    &format!("The failed entries ({count}) will never be delivered"),
                )?;
            }
            let purged = invocation.call::<PurgeFailed>(queue, &())?;
            invocation.print(&purged, &format!("Failed entries discarded: {}", purged.count))
        }
    }
}

fn list_queues(invocation: &Invocation<'_>) -> Result<(), IamError> {
    let request =
        invocation.request::<ListQueues>(&[], &()).query_if("bucket", given(invocation.flags, "BUCKET"));
    let list: QueueList = invocation.client.json(request)?;
    let mut shown = table!("queues", &list.queues; bucket, kind, remote, pending, failed, oldest_seconds, gaps, last_error);
    if let Some(queue) = list.queues.iter().find(|queue| queue.failed > 0) {
        shown +=
            &format!("To see failed entries: stria queue failed {} --remote {}", queue.bucket, queue.remote);
    }
    invocation.print(&list, &shown)
}

pub(super) fn changes(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    let bucket = invocation.name("BUCKET");
    match verb {
        "follow" => follow(invocation, &bucket),
        "enable" => {
            let keep = required(invocation.flags, "keep");
            let seconds = parse_duration(keep).and_then(|seconds| u32::try_from(seconds).ok());
            let seconds = seconds.filter(|seconds| *seconds > 0).ok_or_else(|| {
                format!("invalid value '{keep}' for --keep\nhint: use a time such as 24h or 7d")
            })?;
            let settings = ChangeFeedSettings { keep_seconds: Some(seconds) };
            let shown = format!(
                "Changes of {bucket} are kept for {keep}. To read them: stria changes follow {bucket}"
            );
            invocation.print(&invocation.call::<EnableChanges>(&["BUCKET"], &settings)?, &shown)
        }
        _ => {
            let shown = format!("Changes of {bucket} are not recorded.");
            invocation.print(&invocation.call::<DisableChanges>(&["BUCKET"], &())?, &shown)
        }
    }
}

/// Prints changes until the output is closed. The cursor is saved after its page has been printed,
/// so an interrupted run repeats changes and never skips one.
fn follow(invocation: &Invocation<'_>, bucket: &str) -> Result<(), IamError> {
    let (flags, once) = (invocation.flags, invocation.flags.get_flag("once"));
    let file = given(flags, "cursor-file");
    let saved = if file.is_some_and(|file| fs::exists(file).unwrap_or(true)) {
        invocation.file("cursor-file")?
    } else {
        None
    };
    let mut from = saved.as_deref().map_or(required(flags, "from"), str::trim).to_owned();
    let prefix = given(flags, "prefix").unwrap_or_default();
    // The first request does not wait, so that the position is fixed and saved at once.
    let mut wait = 0;
    loop {
        let request = Request::new("GET", &format!("/{bucket}")).query("changes", "").query("from", &from);
        let request = request.query("prefix", prefix).query("wait", &wait.to_string());
        let page =
            invocation.client.send(request, if wait > 0 { FOLLOW_TIMEOUT } else { Duration::ZERO })?.json();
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

pub(super) fn run_inventory(invocation: &Invocation<'_>) -> Result<(), IamError> {
    let report = invocation.call::<RunInventory>(&["BUCKET", "ID"], &())?;
    invocation.print(&report, &format!("Objects listed: {}\nManifest: {}", report.objects, report.manifest))
}

pub(super) fn resync(invocation: &Invocation<'_>) -> Result<(), IamError> {
    let (bucket, done) = (invocation.name("BUCKET"), invocation.call::<ResyncBucket>(&["BUCKET"], &())?);
    invocation.print(&done, &format!("Started a resync of {bucket}. To follow it: stria queue list {bucket}"))
}

pub(super) fn lifecycle(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    let list = match verb {
        "list" => invocation.call::<ListLifecycle>(&[], &())?,
        _ => invocation
            .call::<ResumeLifecycle>(given(invocation.flags, "BUCKET").map(|_| "BUCKET").as_slice(), &())?,
    };
    invocation.print(&list, &table!("buckets", &list.buckets; bucket, state))
}
