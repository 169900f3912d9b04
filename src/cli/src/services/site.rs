//! `stria site`: links stores in several regions, and moves the primary role between them.

use serde_json::{Value, json};

use super::{Invocation, items, table, without_nulls};
use crate::{
    iam::{IamError, client::text, given, required},
    s3_access::normalize_url,
};

pub(super) fn run(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    let flags = invocation.flags;
    let (response, shown) = match verb {
        "add" => {
            let (name, escaped) = invocation.name("NAME");
            let settings = json!({
                "url": normalize_url(required(flags, "URL")),
                "user": required(flags, "user"),
                "secret": invocation.secret()?,
                "read_only": flags.get_flag("read-only"),
                "ca_pem": invocation.file("ca-file")?,
            });
            let response = invocation.put(&format!("sites/{escaped}"), &without_nulls(settings))?;
            (response, format!("Added site {name}. To see it catch up: stria site status"))
        }
        "status" => {
            let response = invocation.call("GET", "sites")?;
            let shown = status(&response);
            (response, shown)
        }
        "bucket" => {
            let ((bucket, escaped), mode) = (invocation.name("BUCKET"), required(flags, "mode"));
            let settings = without_nulls(json!({"mode": mode, "home": given(flags, "home")}));
            let response = invocation.put(&format!("site/buckets/{escaped}"), &settings)?;
            (response, format!("Bucket {bucket} is in {mode} mode."))
        }
        "conflicts" => {
            let response = invocation.call("GET", &format!("conflicts/{}", invocation.name("BUCKET").1))?;
            let columns =
                &["time", "key", "winner.site", "winner.version_id", "loser.site", "loser.version_id"];
            let shown = table(&response, "conflicts", columns);
            (response, shown)
        }
        "promote" => {
            let response = invocation.call("POST", &format!("site/promote{}", invocation.force()))?;
            (response, "This site is the primary.".to_owned())
        }
        "remove" => {
            let (name, escaped) = invocation.name("NAME");
            (invocation.call("DELETE", &format!("sites/{escaped}"))?, format!("Removed site {name}."))
        }
        _ => (
            invocation.call("POST", "site/resync")?,
            "Started a resync. To follow it: stria site status".to_owned(),
        ),
    };
    invocation.print(&response, &shown);
    Ok(())
}

fn status(response: &Value) -> String {
    let (site, sites) = (text(response, "site"), items(response, "sites"));
    if sites.iter().all(|other| text(other, "name") == site) {
        return format!(
            "Site {site} has no peers. To add one: stria site add NAME URL --user KEY --secret SECRET"
        );
    }
    let columns =
        &["name", "state", "read_only", "pending", "lag_seconds", "rtt_ms", "clock_offset_ms", "url"];
    let (primary, term) = (text(response, "primary"), &response["term"]);
    let mut shown = format!("This is site {site}. The primary is {primary} (term {term}).\n");
    shown.push_str(&table(response, "sites", columns));
    if sites.iter().any(|site| site["state"] == "skewed") {
        shown
            .push_str("Clocks differ by more than 500 ms, which delays replication. Check NTP at each site.");
    }
    shown
}
