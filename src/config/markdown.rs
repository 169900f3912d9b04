//! Generates the configuration reference from the option table.

use super::{
    minio,
    table::{Kind, OPTIONS, Scope, env_name},
    variables::{Effect, VARIABLES},
};

/// Returns the configuration reference as Markdown. `cargo xtask ci` fails if the checked-in copy
/// differs.
#[must_use]
pub fn markdown() -> String {
    let mut page = String::from(
        "# Configuration\n\n\
         Generated from `src/config/table.rs` by `stria tools options --markdown`; do not edit.\n\n\
         Every option is a flag (`--name VALUE`), an environment variable and a key of the TOML file given by\n\
         `--config FILE` (or `STRIA_CONFIG`). A flag wins over the environment, the environment over the file.\n\
         Sizes take the binary units K, M, G or T; durations take s, m, h, d or w. Options of scope *store* are fixed when the store is created; all others\n\
         are read at each start. In the file, `_` may replace `-`, and S3 options may be in an `[s3]` table (`s3.region`).\n\n\
         To read a secret or the root access key from a file, append `_FILE` to its variable, as in `STRIA_ROOT_SECRET_KEY_FILE`.\n\n\
         | option | environment | value | default | scope | meaning |\n|---|---|---|---|---|---|\n",
    );
    for option in OPTIONS.iter().filter(|option| !option.is_hidden) {
        let value = match option.kind {
            Kind::Path => "path".to_owned(),
            Kind::Paths => "paths, repeatable".to_owned(),
            Kind::Address => "host:port".to_owned(),
            Kind::Count { min, max } => format!("{min} to {max}"),
            Kind::Size { min, .. } => format!("size, at least {}", stria_base::units::print_size(min)),
            Kind::Choice(words) => words.join(", "),
            Kind::Duration { .. } => "time: s, m, h, d".to_owned(),
            Kind::Bool => "true, false".to_owned(),
            Kind::Text => "text".to_owned(),
            Kind::Texts => "texts, repeatable".to_owned(),
            Kind::Secret => "text, never logged".to_owned(),
        };
        let scope = match option.scope {
            Scope::Store => "store",
            Scope::Host => "host",
        };
        let default =
            if option.default.is_empty() { "–".to_owned() } else { format!("`{}`", option.default) };
        page.push_str(&format!(
            "| `--{}` | `{}` | {value} | {default} | {scope} | {} |\n",
            option.name,
            match option.alias {
                "" => env_name(option),
                alias => format!("{}`, `{alias}", env_name(option)),
            },
            option.help
        ));
    }
    page + &minio_variables() + &variables() + IDENTITIES
}

fn minio_variables() -> String {
    let mut text = String::from(
        "\n## MinIO's variables\n\n\
         Flags take precedence over these variables. Except for addresses and volumes, so do `STRIA_` variables and the file.\n\
         The server logs a warning for each other `MINIO_` variable. Turning an unsupported feature off is accepted.\n\
         A row with `*` covers the variables that no row above it names.\n\n\
         | variable | |\n|---|---|\n",
    );
    for (name, effect) in minio::HONORED {
        let effect = match effect {
            minio::Effect::Fills(option) | minio::Effect::Overrides(option) => format!("`--{option}`"),
            minio::Effect::OverridesPort(option) => format!("the port of `--{option}`"),
            minio::Effect::Volumes => "`--data` for one directory, `--drive` for several".to_owned(),
            minio::Effect::Buckets => {
                "adds to `--create-bucket`; the policies are `none`, `download`, `upload` and `public`"
                    .to_owned()
            }
        };
        text.push_str(&format!("| `{name}` | {effect} |\n"));
    }
    text.push_str(&format!(
        "| `{}` | `--ldap-url` and `--ldap-starttls` |\n",
        minio::LDAP_ADDRESS.join("`, `")
    ));
    text.push_str(&format!(
        "| `{}` | declare the [[remote]] `ID`, or `_` without the suffix; every start resets it |\n",
        minio::WEBHOOK_SETTINGS.map(|setting| format!("{}{setting}_ID", minio::WEBHOOK)).join("`, `")
    ));
    for (switch, _) in minio::PROVIDER_SWITCHES {
        text.push_str(&format!("| `{switch}` | `off` skips the provider's other variables |\n"));
    }
    for group in minio::UNSUPPORTED {
        let effect = if group.is_protection { "stops the server" } else { "no effect" };
        let more = if group.prefix.ends_with('_') { "*" } else { "" };
        text.push_str(&format!("| `{}{more}` | {effect}: {} |\n", group.prefix, group.remedy));
    }
    text
}

fn variables() -> String {
    let mut text = String::from(
        "\n## Other cluster variables\n\n\
         On every server, `ENABLE_ENCRYPTION` stands for `--encrypt-by-default`. If it is set, `ENCRYPTION_KEY` stands for `--kms-secret-key`.\n\
         The keys `enabled` and `master_key` of the file's table `[storage.encryption]` stand for the same two options, and so do\n\
         `STRIA__STORAGE__ENCRYPTION__ENABLED` and `STRIA__STORAGE__ENCRYPTION__MASTER_KEY`.\n\n\
         A host in a cluster also reads these variables, which are common in deployment templates. A value that would weaken the cluster's guarantees is an error.\n\
         A timeout or interval outside the range of its option is replaced by the nearest value, with a warning.\n\
         With `CLUSTER_ENABLED` and `--data`, but without a secret or a join token, the cluster secret derives from `ENCRYPTION_KEY`. \
         A host stores that secret when it joins, so rotating the key does not change it, and the former key still reveals it.\n\n\
         | variable | |\n|---|---|\n",
    );
    for (name, effect) in VARIABLES {
        let effect = match effect {
            Effect::Sets(option) | Effect::Fills(option) => format!("`--{option}`"),
            Effect::SetsPort(option) => format!("the port of `--{option}`"),
            Effect::Is(words, why) => format!("`{}`: {why}", words.join("`, `")),
            Effect::Other(effect) => (*effect).to_owned(),
        };
        text.push_str(&format!("| `{name}` | {effect} |\n"));
    }
    text
}

const IDENTITIES: &str = "
## Accounts

The file may have any number of `[[identity]]` tables in addition to the root credentials. Each defines an account or a user of one. Give each a
unique name, because policies and ownership refer to it. All identities share one bucket namespace, and each may create buckets. A bucket's owner, and
every identity of the owner's account, has full access to it; others have what its policy and ACLs allow. Root is the operator and may use every bucket.

Policies name an identity as `arn:aws:iam::ACCOUNT:user/NAME` (ACCOUNT is its account or tenant, or empty if it has neither), by its access key, or by
its canonical id. They name a whole account as `arn:aws:iam::ACCOUNT:root`. A policy that denies an action to everyone also denies it to the owner, but
root and the root user of the owner's account can always change the policy.

```toml
[[identity]]
name = \"alice\"                  # unique
access_key = \"AKALICE\"
secret_key = \"...\"              # never logged
canonical_id = \"...\"            # shown as owner; if omitted, generated once and stored, so a new access key keeps the buckets
display_name = \"Alice\"          # shown as owner; defaults to the name
email = \"alice@example.com\"     # unique
account = \"111122223333\"        # identities of one account own what any of them created
tenant = \"\"
root = false                      # whether it is the root user of its account
```
";
