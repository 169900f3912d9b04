//! `stria tier`: manages the S3 endpoints to which storage classes move their data.

use serde_json::{Value, json};

use super::{Invocation, table, without_nulls};
use crate::iam::{IamError, given, required};

pub(super) fn run(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    let flags = invocation.flags;
    let (response, shown) = match verb {
        "set" => {
            let ((class, escaped), bucket) = (invocation.name("CLASS"), required(flags, "bucket"));
            let settings = json!({
                "remote": required(flags, "remote"),
                "bucket": bucket,
                "prefix": given(flags, "prefix"),
                "gzip": flags.get_one::<u32>("gzip"),
            });
            let shown = format!(
                "Objects of class {class} now move to bucket {bucket}. \
                 To move them at once: stria tier run LOCAL_BUCKET"
            );
            (invocation.put(&format!("tiers/{escaped}"), &without_nulls(settings))?, shown)
        }
        "remove" => {
            let (class, escaped) = invocation.name("CLASS");
            (invocation.call("DELETE", &format!("tiers/{escaped}"))?, format!("Removed the tier of {class}."))
        }
        "run" => {
            let (bucket, escaped) = invocation.name("BUCKET");
            let response = invocation
                .call_with_spinner(&format!("tiering/{escaped}/run"), &format!("Tiering {bucket}"))?;
            let shown = summary(&response);
            (response, shown)
        }
        _ => {
            let response = invocation.call("GET", "tiers")?;
            let columns =
                &["class", "remote", "bucket", "state", "segments", "objects", "live_bytes", "stored_bytes"];
            let shown = table(&response, "tiers", columns);
            (response, shown)
        }
    };
    invocation.print(&response, &shown);
    Ok(())
}

fn summary(response: &Value) -> String {
    let bytes = indicatif::BinaryBytes(response["moved_bytes"].as_u64().unwrap_or(0));
    format!(
        "Moved {} objects and parts ({bytes}), and deleted {} unused segments.",
        response["moved_bodies"], response["deleted_segments"]
    )
}
