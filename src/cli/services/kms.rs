//! `stria kms`: manages the root keys, and the SSE-KMS keys that an external service protects.

use clap::Subcommand;
use stria_api::{
    routes::*,
    tiers::{KeyList, KeySettings, RewrapResult},
};
use stria_base::counted;
use stria_meta::services::ROOT_KEY_NAME;

use super::{Services, cell, with_spinner};
use crate::{flags::Confirmation, iam::IamError, output::Report, table::Table};

#[derive(Subcommand)]
pub enum KmsVerb {
    /// Create a key that only an external key service can decrypt
    Add {
        /// The key's name in SSE-KMS requests
        name: String,
        /// A remote whose URL starts with vault+ or kms+
        #[arg(long, value_name = "NAME")]
        remote: String,
        /// The service's name, id or ARN of its own key
        #[arg(long, value_name = "ID")]
        key: String,
        /// Also let this account's buckets use the key, which may exist already
        #[arg(long)]
        account: Vec<String>,
        /// No longer let this account use the key for new objects
        #[arg(long, value_name = "ACCOUNT", conflicts_with = "account")]
        revoke: Vec<String>,
    },
    /// List the keys, their versions and the rows that use them
    List,
    /// Activate a new version of a key for new objects
    Rotate {
        /// The key's name in SSE-KMS requests
        #[arg(required_unless_present = "root")]
        name: Option<String>,
        /// Move the stored secrets to the last line of the key file
        #[arg(long, conflicts_with = "name")]
        root: bool,
    },
    /// Move all objects and stored secrets to the active versions of their keys
    Rewrap,
    /// Retire a version that a rewrap has left unused, and destroy it unless NAME is `root`
    Retire {
        /// The key's name in SSE-KMS requests
        name: String,
        /// Id of the version, as `stria kms list` shows it
        id: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Destroy an external key that no object or bucket uses
    Remove {
        /// The key's name in SSE-KMS requests
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

pub fn run(verb: KmsVerb, services: &mut Services) -> Result<Report, IamError> {
    const OLDER_BACKUPS: &str = "Older backups now restore its objects only into a new store.";
    Ok(match verb {
        KmsVerb::Add { name, remote, key, account, revoke } => {
            let settings = KeySettings {
                remote,
                key,
                accounts: account.into_iter().collect(),
                revoked_accounts: revoke.into_iter().collect(),
            };
            let list = services.call::<AddKey>(&[&name], &settings)?;
            let accounts = list.keys.iter().filter(|key| key.name == name).flat_map(|key| &key.accounts);
            let shown = format!(
                "Key {name} is ready for the buckets of: the operator{}\n\
                 To use it: aws s3 cp FILE s3://BUCKET --sse aws:kms --sse-kms-key-id {name}",
                String::from_iter(accounts.map(|account| format!(", {account}")))
            );
            Report::new(shown, &list)
        }
        KmsVerb::List => {
            let keys = services.call::<ListKeys>(&[], &())?;
            Report::new(status(&keys), &keys)
        }
        KmsVerb::Rotate { name: Some(name), .. } => Report::new(
            format!("New objects use a new version of key {name}. To update existing ones: stria kms rewrap"),
            services.call::<RotateKey>(&[&name], &())?,
        ),
        KmsVerb::Rotate { name: None, .. } => Report::new(
            "New objects and all stored secrets use the newest root key. Next: stria kms rewrap",
            services.call::<RotateKey>(&[ROOT_KEY_NAME], &())?,
        ),
        KmsVerb::Rewrap => {
            let result @ RewrapResult { rows, secrets } =
                with_spinner("Rewrapping", || services.wait_for::<Rewrap>(&[]))?;
            let next = "Old versions can be retired; see `stria kms list`.";
            Report::new(
                format!(
                    "Rewrapped {} and {}. {next}",
                    counted(rows, "row", "rows"),
                    counted(secrets, "secret", "secrets")
                ),
                result,
            )
        }
        KmsVerb::Retire { name, id, confirmation } => {
            confirmation.ask(&match name == ROOT_KEY_NAME {
                true => format!("This permanently retires the root key {id}; it stays in the key file"),
                false => format!("This destroys version {id} of key {name}, which older backups may need"),
            })?;
            let next = match name == ROOT_KEY_NAME {
                true => "Its line can be removed from the key file; keep a copy for older backups.",
                false => OLDER_BACKUPS,
            };
            let keys = services.call::<RetireKey>(&[&name, &id], &())?;
            Report::new(format!("Retired version {id} of key {name}. {next}"), keys)
        }
        KmsVerb::Remove { name, confirmation } => {
            let known = services.wait_for::<ListKeys>(&[])?.keys;
            if name == ROOT_KEY_NAME || known.iter().all(|key| key.name != name) {
                let text = format!("there is no external key {name}\nhint: `stria kms list` shows the keys");
                return Err(text.into());
            }
            confirmation.ask(&format!("This destroys key {name}, which older backups may need"))?;
            let keys = with_spinner("Checking all objects", || services.wait_for::<RemoveKey>(&[&name]))?;
            Report::new(format!("Removed key {name}. {OLDER_BACKUPS}"), keys)
        }
    })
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
