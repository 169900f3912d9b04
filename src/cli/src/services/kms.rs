//! `stria kms`: manages the root keys, and the SSE-KMS keys that an external service protects.

use stria_api::{
    routes::{Call, services::*},
    tiers::{KeyList, KeySettings, RewrapResult},
};
use stria_client::Request;
use stria_meta::services::ROOT_KEY_NAME;

use super::{Invocation, cell};
use crate::{iam::IamError, table::Table};

pub(super) fn run(invocation: &Invocation<'_>, verb: &str) -> Result<(), IamError> {
    let (keys, shown) = match verb {
        "add" => {
            let name = invocation.name("NAME");
            let all =
                |flag| invocation.flags.get_many::<String>(flag).into_iter().flatten().cloned().collect();
            let (remote, key) = (invocation.name("remote"), invocation.name("key"));
            let settings =
                KeySettings { remote, key, accounts: all("account"), revoked_accounts: all("revoke") };
            let list = invocation.call::<AddKey>(&["NAME"], &settings)?;
            let accounts = list.keys.iter().filter(|key| key.name == name).flat_map(|key| &key.accounts);
            let shown = format!(
                "Key {name} is ready for the buckets of: the operator{}\n\
                 To use it: aws s3 cp FILE s3://BUCKET --sse aws:kms --sse-kms-key-id {name}",
                String::from_iter(accounts.map(|account| format!(", {account}")))
            );
            (list, shown)
        }
        "rotate" if invocation.flags.get_flag("root") => {
            let request = Request::encoded(RotateKey::METHOD, &RotateKey::path(&[ROOT_KEY_NAME]));
            let shown = "New objects and all stored secrets use the newest root key. Next: stria kms rewrap";
            (invocation.client.json(request)?, shown.to_owned())
        }
        "rewrap" => {
            let result @ RewrapResult { rows, secrets } =
                invocation.call_with_spinner::<Rewrap>(&[], "Rewrapping")?;
            let shown = format!(
                "Rewrapped {rows} rows and {secrets} secrets. Old versions can be retired; see `stria kms list`."
            );
            return invocation.print(&result, &shown);
        }
        "retire" => {
            let (name, id) = (invocation.name("NAME"), invocation.name("ID"));
            let next = if name == ROOT_KEY_NAME {
                " Its line can be removed from the key file; keep a copy for older backups."
            } else {
                " Older backups now restore its objects only into a new store."
            };
            (
                invocation.call::<RetireKey>(&["NAME", "ID"], &())?,
                format!("Retired version {id} of key {name}.{next}"),
            )
        }
        "rotate" => {
            let name = invocation.name("NAME");
            let shown = format!(
                "New objects use a new version of key {name}. To update existing ones: stria kms rewrap"
            );
            (invocation.call::<RotateKey>(&["NAME"], &())?, shown)
        }
        _ => {
            let keys = invocation.call::<ListKeys>(&[], &())?;
            let shown = status(&keys);
            (keys, shown)
        }
    };
    invocation.print(&keys, &shown)
}

/// Formats one row for each version of each key.
fn status(list: &KeyList) -> String {
    let mut table = Table::new("keys", &["name", "remote", "key", "accounts", "version", "active", "rows"]);
    for (key, version) in list.keys.iter().flat_map(|key| key.versions.iter().map(move |it| (key, it))) {
        let of_key = [cell(&key.name), cell(&key.remote), cell(&key.key), cell(&key.accounts.join(","))];
        let of_version = [cell(&version.id), cell(&version.active), cell(&version.rows)];
        table.push([&of_key[..], &of_version].concat());
    }
    table.to_text()
}
