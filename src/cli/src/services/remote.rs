//! `stria remote`: manages the external endpoints of an account.

use serde_json::json;

use super::{Invocation, items, table, without_nulls};
use crate::iam::{IamError, client::text, given, required};

pub(super) fn run(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    if verb == "list" {
        let response = invocation.call("GET", "remotes")?;
        let mut shown = table(&response, "remotes", &["name", "kind", "state", "url", "arn", "last_error"]);
        if items(&response, "remotes").is_empty() {
            shown.push_str("To add one: stria remote add NAME URL");
        }
        invocation.print(&response, &shown);
        return Ok(());
    }
    let (name, escaped) = invocation.name("NAME");
    let route = format!("remotes/{escaped}");
    let response = match verb {
        "add" => return add(invocation, name, &route),
        "remove" => invocation.call("DELETE", &format!("{route}{}", invocation.force()))?,
        _ => invocation.call("POST", &format!("{route}/{verb}"))?,
    };
    let shown = match verb {
        "test" if response["ok"] != true => {
            if invocation.flags.get_flag("json") {
                invocation.print(&response, "");
            }
            return Err(format!("the test of remote {name} failed: {}", text(&response, "error")).into());
        }
        "test" => format!("Remote {name} works."),
        "pause" => format!("Paused remote {name}; its work is queued. To resume: stria remote resume {name}"),
        "resume" => format!("Resumed remote {name}."),
        _ => format!("Removed remote {name}."),
    };
    invocation.print(&response, &shown);
    Ok(())
}

fn add(invocation: &Invocation<'_>, name: &str, route: &str) -> Result<(), IamError> {
    let flags = invocation.flags;
    let headers = flags.get_many::<String>("header").into_iter().flatten().map(|header| {
        let (name, value) = header.split_once(':')?;
        Some([name.trim(), value.trim()])
    });
    let headers: Option<Vec<_>> = headers.collect();
    let headers = headers.ok_or_else(|| "invalid value for --header\nhint: use 'Name: value'".to_owned())?;
    let settings = json!({
        "url": required(flags, "URL"),
        "user": given(flags, "user"),
        "secret": invocation.secret()?,
        "region": given(flags, "region"),
        "headers": headers,
        "tls": flags.get_flag("tls"),
        "ca_pem": invocation.file("ca-file")?,
        "on_full": required(flags, "on-full"),
        "shared": flags.get_flag("shared"),
    });
    let response = invocation.put(route, &without_nulls(settings))?;
    let usage = match text(&response, "kind") {
        "s3" => format!("In replication rules, name a bucket there as arn:aws:s3:{name}::BUCKET"),
        "vault" | "kms" => format!("To create a key: stria kms add NAME --remote {name} --key ID"),
        _ => format!("In notification rules, name it as {}", text(&response, "arn")),
    };
    invocation
        .print(&response, &format!("Saved remote {name}. {usage}\nTo test it: stria remote test {name}"));
    Ok(())
}
