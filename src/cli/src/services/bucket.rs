//! The commands for the background work of a bucket: `stria queue`, `changes`, `inventory` and
//! `replication`.

use std::{
    fs,
    io::{self, Write},
    time::Duration,
};

use serde_json::{Value, json};
use stria_config::parse_duration;

use super::{Invocation, escape, items, table};
use crate::iam::{IamError, client::text, given, required};

/// Time for which the server holds a request for changes, in seconds.
const POLL_SECONDS: u64 = 20;
/// Number of failures in a row, a second apart, after which `changes follow` gives up.
const FOLLOW_FAILURES_MAX: u32 = 60;

pub(super) fn queue(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    if verb == "list" {
        let filter = given(invocation.flags, "BUCKET").map(|bucket| format!("?bucket={}", escape(bucket)));
        let response = invocation.call("GET", &format!("queues{}", filter.unwrap_or_default()))?;
        let columns =
            &["bucket", "kind", "remote", "pending", "failed", "oldest_seconds", "gaps", "last_error"];
        let mut shown = table(&response, "queues", columns);
        if let Some(queue) =
            items(&response, "queues").iter().find(|queue| queue["failed"].as_u64() > Some(0))
        {
            let (bucket, remote) = (text(queue, "bucket"), text(queue, "remote"));
            shown.push_str(&format!("To see failed entries: stria queue failed {bucket} --remote {remote}"));
        }
        invocation.print(&response, &shown);
        return Ok(());
    }
    let route = format!("queues/{}/{}/failed", invocation.name("BUCKET").1, invocation.name("remote").1);
    let method = match verb {
        "failed" => "GET",
        "retry" => "POST",
        _ => "DELETE",
    };
    let response = invocation.call(method, &route)?;
    let shown = match verb {
        "failed" => table(&response, "failed", &["key", "version_id", "error"]),
        "retry" => format!("Failed entries queued again: {}", response["count"]),
        _ => format!("Failed entries discarded: {}", response["count"]),
    };
    invocation.print(&response, &shown);
    Ok(())
}

pub(super) fn changes(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    let (bucket, escaped) = invocation.name("BUCKET");
    let route = format!("changes/{escaped}");
    match verb {
        "follow" => return follow(invocation, &escaped),
        "enable" => {
            let keep = required(invocation.flags, "keep");
            let seconds = parse_duration(keep).filter(|seconds| *seconds > 0);
            let seconds = seconds.ok_or_else(|| {
                format!("invalid value '{keep}' for --keep\nhint: use a time such as 24h or 7d")
            })?;
            let response = invocation.put(&route, &json!({"keep_seconds": seconds}))?;
            let shown = format!(
                "Changes of {bucket} are kept for {keep}. To read them: stria changes follow {bucket}"
            );
            invocation.print(&response, &shown);
        }
        _ => invocation
            .print(&invocation.call("DELETE", &route)?, &format!("Changes of {bucket} are not recorded.")),
    }
    Ok(())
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
    let prefix = escape(given(flags, "prefix").unwrap_or_default());
    // The first request does not wait, so that the position is fixed and saved at once.
    let (mut wait, mut failures) = (0, 0);
    loop {
        let target = format!("/{bucket}?changes&from={}&prefix={prefix}&wait={wait}", escape(&from));
        let page = match invocation.client.json("GET", &target, &Value::Null) {
            Err(error) if wait > 0 && is_transient(&error) && failures < FOLLOW_FAILURES_MAX => {
                failures += 1;
                std::thread::sleep(Duration::from_secs(1));
                continue;
            }
            page => page?,
        };
        let (changes, cursor) = (items(&page, "changes"), text(&page, "cursor"));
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
        (from, wait, failures) = (cursor.to_owned(), if once { 0 } else { POLL_SECONDS }, 0);
    }
}

fn is_transient(error: &IamError) -> bool {
    matches!(error, IamError::Unreachable { .. }) || error.is("ServiceUnavailable") || error.is("SlowDown")
}

pub(super) fn run_inventory(invocation: &Invocation<'_>) -> Result<(), IamError> {
    let route = format!("inventory/{}/{}/run", invocation.name("BUCKET").1, invocation.name("ID").1);
    let response = invocation.call("POST", &route)?;
    let shown = format!("Objects listed: {}\nManifest: {}", response["objects"], text(&response, "manifest"));
    invocation.print(&response, &shown);
    Ok(())
}

pub(super) fn resync(invocation: &Invocation<'_>) -> Result<(), IamError> {
    let (bucket, escaped) = invocation.name("BUCKET");
    let response = invocation.call("POST", &format!("replication/{escaped}/resync"))?;
    invocation
        .print(&response, &format!("Started a resync of {bucket}. To follow it: stria queue list {bucket}"));
    Ok(())
}
