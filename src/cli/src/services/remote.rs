//! `stria remote`: manages the external endpoints of an account.

use serde_json::json;
use stria_api::{
    remotes::{OnFull, RemoteSettings},
    routes::services::*,
};
use stria_client::Login;

use super::Invocation;
use crate::iam::IamError;

pub(super) fn run(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    if verb == "list" {
        let list = invocation.call::<ListRemotes>(&[], &())?;
        let mut shown = table!("remotes", &list.remotes; name, kind, state, url, arn, last_error);
        if list.remotes.is_empty() {
            shown.push_str("To add one: stria remote add NAME URL");
        }
        return invocation.print(&list, &shown);
    }
    let (name, remote) = (invocation.name("NAME"), &["NAME"]);
    let (done, shown) = match verb {
        "add" => return add(invocation, &name),
        "test" => return test(invocation, &name),
        "pause" => (
            invocation.call::<PauseRemote>(remote, &())?,
            format!("Paused remote {name}; its work is queued. To resume: stria remote resume {name}"),
        ),
        "resume" => (invocation.call::<ResumeRemote>(remote, &())?, format!("Resumed remote {name}.")),
        _ => (invocation.call::<DeleteRemote>(remote, &())?, format!("Removed remote {name}.")),
    };
    invocation.print(&done, &shown)
}

fn test(invocation: &Invocation<'_>, name: &str) -> Result<(), IamError> {
    let result = invocation.call::<TestRemote>(&["NAME"], &())?;
    if result.ok || invocation.flags.get_flag("json") {
        invocation.print(&result, &format!("Remote {name} works."))?;
    }
    result.error.map_or(Ok(()), |error| Err(format!("the test of remote {name} failed: {error}").into()))
}

fn add(invocation: &Invocation<'_>, name: &str) -> Result<(), IamError> {
    let flags = invocation.flags;
    let headers = flags.get_many::<String>("header").into_iter().flatten().map(|header| {
        let (name, value) = header.split_once(':')?;
        Some((name.trim().to_owned(), value.trim().to_owned()))
    });
    let headers: Option<Vec<_>> = headers.collect();
    let login = invocation.given("login").map(|method| Login {
        method: serde_json::from_value(json!(method)).expect("clap checks it"),
        role: invocation.given("login-role"),
        file: invocation.given("login-file"),
        at: invocation.given("login-at"),
    });
    let settings = RemoteSettings {
        url: invocation.name("URL"),
        user: invocation.given("user"),
        secret: invocation.secret()?,
        login,
        region: invocation.given("region"),
        headers: headers.ok_or_else(|| "invalid value for --header\nhint: use 'Name: value'".to_owned())?,
        tls: flags.get_flag("tls"),
        ca_pem: invocation.file("ca-file")?,
        on_full: if invocation.name("on-full") == "block" { OnFull::Block } else { OnFull::Drop },
        shared: flags.get_flag("shared"),
        grants: flags.get_many::<String>("grant").into_iter().flatten().cloned().collect(),
    };
    let remote = invocation.call::<PutRemote>(&["NAME"], &settings)?;
    let usage = match remote.kind.as_deref() {
        Some("s3") => format!("In replication rules, name a bucket there as arn:aws:s3:{name}::BUCKET"),
        Some("vault" | "kms") => format!("To create a key: stria kms add NAME --remote {name} --key ID"),
        _ => format!("In notification rules, name it as {}", remote.arn),
    };
    invocation.print(&remote, &format!("Saved remote {name}. {usage}\nTo test it: stria remote test {name}"))
}
