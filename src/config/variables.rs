//! Variables of the environment by which deployments of clusters are commonly set up, such as `REPLICATION_FACTOR`.
//!
//! Invariant: none is passed over in silence. It sets an option, or says what holds anyway, or ends the start with the reason, or the log says that it has
//! no effect. A server on its own reads none of them: there such names belong to other programs.

use std::path::Path;

use super::{
    resolve::{ConfigError, Raw, Values},
    table::OPTIONS,
};
use crate::datadir::SECRET_FILE;

/// What a variable does.
pub(super) enum Effect {
    /// Sets this option, unless a flag gives it.
    Sets(&'static str),
    /// Sets the port of this option's address, unless a flag gives that.
    SetsPort(&'static str),
    /// Has to be one of these words, in any case, for this reason.
    Is(&'static [&'static str], &'static str),
    /// Has none, for this reason.
    None(&'static str),
}

const ENABLED: &str = "CLUSTER_ENABLED";
const ROLE: &str = "NODE_ROLE";
const DATA: &str = "STORAGE_PATH";
const YES: &[&str] = &["true", "yes", "1"];
const WITNESS: &str = "witness";
const FIXED_TIMES: Effect = Effect::None("how long nodes wait for each other is part of their protocol");

/// All these variables, in the order of docs/config.md.
pub(super) const VARIABLES: &[(&str, Effect)] = &[
    (ENABLED, Effect::Is(YES, "seeds or a token make this server a node of a cluster")),
    ("CLUSTER_NODES", Effect::Sets("seeds")),
    (DATA, Effect::Sets("data")),
    ("NODE_API_PORT", Effect::SetsPort("listen")),
    ("NODE_ADMIN_PORT", Effect::SetsPort("admin-listen")),
    ("NODE_RPC_PORT", Effect::SetsPort("node-listen")),
    (
        ROLE,
        Effect::Is(
            &["storage", "primary", "secondary", WITNESS],
            "a witness stores nothing; every other node is the primary of some placement groups",
        ),
    ),
    (
        "REPLICATION_FACTOR",
        Effect::Is(&["3", "2"], "each object is on three nodes, or on two where the third is a witness"),
    ),
    (
        "REPLICATION_STRATEGY",
        Effect::Is(
            &["sync", "synchronous", "quorum"],
            "a write is answered only when it outlives the death of a node",
        ),
    ),
    (
        "DEFAULT_WRITE_CONSISTENCY",
        Effect::Is(
            &["quorum", "strong"],
            "a write waits for most of its nodes: fewer could lose it, and with all none could die",
        ),
    ),
    (
        "DEFAULT_READ_CONSISTENCY",
        Effect::Is(
            &["quorum", "strong", "linearizable"],
            "a read sees every write that was answered, as in S3",
        ),
    ),
    (
        "ENABLE_TLS",
        Effect::Is(YES, "nodes prove by TLS who they are; for clients there is the option tls-cert"),
    ),
    (
        "METRICS_ENABLED",
        Effect::None("the admin port always serves /metrics; metrics-token keeps others out"),
    ),
    ("METRICS_PORT", Effect::None("/metrics is served on the admin port")),
    ("CLUSTER_NAME", Effect::None("nodes know their cluster by its secret")),
    ("SYNC_INTERVAL_MS", Effect::None("each write is on stable media before it is answered")),
    (
        "MAX_CONNECTIONS_PER_NODE",
        Effect::None("each core has one link to each core of other nodes that it needs"),
    ),
    ("CONNECTION_TIMEOUT_MS", FIXED_TIMES),
    ("REQUEST_TIMEOUT_MS", FIXED_TIMES),
    ("HEALTH_CHECK_INTERVAL_SECS", FIXED_TIMES),
];

/// Adds what these variables say to the options of a node of a cluster. Returns a line for the log about each that has no effect.
///
/// # Errors
/// The first variable that wants what a cluster does not do.
pub(super) fn read(
    values: &mut Values,
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<String>, ConfigError> {
    let env = |name: &str| env(name).filter(|text| !text.is_empty());
    let is =
        |name: &str, words: &[&str]| env(name).is_some_and(|text| words.contains(&&*text.to_lowercase()));
    let has_secret = |data: &str| Path::new(data).join(SECRET_FILE).exists();
    let has_joined = env(DATA).is_some_and(|data| has_secret(&data)) || has_secret(value_of(values, "data"));
    let is_led = values.contains_key("seeds") || values.contains_key("cluster-token") || has_joined;
    let is_named = values.contains_key("node-id") && env("CLUSTER_NODES").is_some();
    if !is_led && !is_named {
        let why = "CLUSTER_ENABLED alone does not lead into a cluster: give CLUSTER_SEEDS with the addresses of all nodes, or CLUSTER_TOKEN";
        return if is(ENABLED, YES) { Err(ConfigError::Cluster(why)) } else { Ok(Vec::new()) };
    }
    let mut notes = Vec::new();
    for (name, effect) in VARIABLES {
        let Some(value) = env(name) else { continue };
        let raw = |text: String| Raw { values: vec![text], source: (*name).to_owned() };
        let refused = |wanted| ConfigError::Variable { name, value: value.clone(), wanted };
        match effect {
            // The image sets options by their own variables, so these have to win.
            Effect::Sets(option) | Effect::SetsPort(option)
                if values.get(option).is_some_and(|given| given.source.starts_with("--")) => {}
            Effect::Sets(option) => drop(values.insert(option, raw(value))),
            Effect::SetsPort(option) => {
                let port: u16 = value.parse().map_err(|_| refused("give the number of a port".to_owned()))?;
                let host = value_of(values, option).rsplit_once(':').map_or("", |(host, _)| host);
                values.insert(option, raw(format!("{host}:{port}")));
            }
            Effect::Is(words, _) if is(name, words) => {}
            Effect::Is(words, why) => {
                return Err(refused(format!("{why}; give {}, or leave it out", words[0])));
            }
            Effect::None(why) => notes.push(format!("{name} has no effect: {why}")),
        }
    }
    if is(ROLE, &[WITNESS]) {
        values.entry(WITNESS).or_insert(Raw { values: vec!["true".to_owned()], source: ROLE.to_owned() });
    }
    Ok(notes)
}

/// The value that an option has so far.
fn value_of<'a>(values: &'a Values, option: &str) -> &'a str {
    let default = || OPTIONS.iter().find(|row| row.name == option).map(|row| row.default);
    values
        .get(option)
        .and_then(|given| given.values.last())
        .map(String::as_str)
        .or_else(default)
        .unwrap_or_default()
}
