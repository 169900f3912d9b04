//! Environment variables that are common in cluster deployment templates, such as
//! `REPLICATION_FACTOR`.
//!
//! None is ignored silently. Each one sets an option, confirms fixed behavior, fails the start with
//! a reason, or logs that it has no effect. A standalone server reads only those of encryption,
//! because there the other names may belong to other programs.

use std::path::Path;

use stria_datadir::SECRET_FILE;

use super::{
    environment::Environment,
    minio,
    resolve::{ConfigError, Raw, Values},
    table::OPTIONS,
    values::is_one_of,
};

/// The effect of a variable.
pub(super) enum Effect {
    /// Sets this option, unless a flag gives it.
    Sets(&'static str),
    /// Sets the port of this option's address, unless a flag gives that.
    SetsPort(&'static str),
    /// Must be one of these words, in any spelling. The text gives the reason.
    Is(&'static [&'static str], &'static str),
    /// Has no effect. The text gives the reason.
    None(&'static str),
}

const ENABLED: &str = "CLUSTER_ENABLED";
const ROLE: &str = "NODE_ROLE";
const STRATEGY: &str = "REPLICATION_STRATEGY";
const READ_LEVEL: &str = "read-consistency";
const WRITE_LEVEL: &str = "write-consistency";
const DATA: &str = "STORAGE_PATH";
const YES: &[&str] = &["true"];
const FACTOR: &str = "REPLICATION_FACTOR";
const REPLICAS: &str =
    "each object has three replicas, or two if the third host is a witness; see `stria cluster set replicas`";
const ENCRYPTS: &str = "ENABLE_ENCRYPTION";
const ROOT_KEY: &str = "ENCRYPTION_KEY";
const WITNESS: &str = "witness";
const FIXED_TIMES: Effect = Effect::None("timeouts between hosts are fixed by the protocol");

/// The variables of hosts in a cluster, in the order of docs/reference/configuration.md.
pub(super) const VARIABLES: &[(&str, Effect)] = &[
    (ENABLED, Effect::Is(YES, "seeds or a join token make this server part of a cluster")),
    ("CLUSTER_NODES", Effect::Sets("seeds")),
    (DATA, Effect::Sets("data")),
    ("NODE_API_PORT", Effect::SetsPort("listen")),
    ("NODE_ADMIN_PORT", Effect::SetsPort("admin-listen")),
    ("NODE_RPC_PORT", Effect::SetsPort("node-listen")),
    (
        ROLE,
        Effect::Is(
            &["storage", "primary", "secondary", WITNESS],
            "a witness stores nothing; every other drive is the primary of some placement groups",
        ),
    ),
    (FACTOR, Effect::Is(&["3", "2"], REPLICAS)),
    (
        STRATEGY,
        Effect::Is(
            &["sync", "synchronous", "quorum", "primary-backup", "async", "asynchronous", "chain"],
            "async defaults to the write level replicated, and chain to the write level all with the read level one",
        ),
    ),
    ("DEFAULT_WRITE_CONSISTENCY", Effect::Sets(WRITE_LEVEL)),
    ("DEFAULT_READ_CONSISTENCY", Effect::Sets(READ_LEVEL)),
    (
        "ENABLE_TLS",
        Effect::Is(YES, "hosts always authenticate each other with TLS; use --tls-cert for clients"),
    ),
    (
        "METRICS_ENABLED",
        Effect::None("the admin port always serves /metrics; use --metrics-token to restrict access"),
    ),
    ("METRICS_PORT", Effect::None("/metrics is served on the admin port")),
    ("CLUSTER_NAME", Effect::None("a cluster is identified by its secret")),
    ("DISCOVERY_METHOD", Effect::None("the seeds select the method; dns:N:NAME finds a Docker service")),
    ("SYNC_INTERVAL_MS", Effect::None("every write is durable before it is acknowledged")),
    (
        "MAX_CONNECTIONS_PER_NODE",
        Effect::None("each core opens one connection to each remote core that it needs"),
    ),
    ("CONNECTION_TIMEOUT_MS", FIXED_TIMES),
    ("REQUEST_TIMEOUT_MS", FIXED_TIMES),
    ("HEALTH_CHECK_INTERVAL_SECS", FIXED_TIMES),
];

/// Applies the variables of encryption. Returns a warning for each one that has no effect.
fn read_encryption(values: &mut Values, env: &Environment) -> Result<Vec<String>, ConfigError> {
    let given = |name: &str| env.get(name).filter(|text| !text.is_empty());
    // By itself, the key may be that of another program, which must not become a root key.
    if given(ENCRYPTS).is_none() && given(ROOT_KEY).is_some() {
        return Ok(vec![format!("{ROOT_KEY} has no effect: set {ENCRYPTS} too")]);
    }
    let mut notes = Vec::new();
    for (name, option) in [(ENCRYPTS, "encrypt-by-default"), (ROOT_KEY, "kms-secret-key")] {
        let Some(text) = given(name) else { continue };
        notes.extend(minio::apply(values, &minio::Effect::Fills(option), text, name)?);
    }
    Ok(notes)
}

/// Applies these variables to the options. Returns a warning for each one that has no effect.
///
/// # Errors
/// The first variable that requests unsupported behavior.
pub(super) fn read(values: &mut Values, env: &Environment) -> Result<Vec<String>, ConfigError> {
    let mut notes = read_encryption(values, env)?;
    let env = |name: &str| env.get(name).filter(|text| !text.is_empty()).cloned();
    let is = |name: &str, words: &[&str]| env(name).is_some_and(|text| is_one_of(&text, words));
    let has_secret = |data: &str| Path::new(data).join(SECRET_FILE).exists();
    let has_joined = env(DATA).is_some_and(|data| has_secret(&data)) || has_secret(value_of(values, "data"));
    let is_led =
        ["seeds", "cluster-token", "drive"].iter().any(|name| values.contains_key(name)) || has_joined;
    let is_named = values.contains_key("node-id") && env("CLUSTER_NODES").is_some();
    if !is_led && !is_named {
        let why = "CLUSTER_ENABLED is set, but no seeds or join token\nhint: set CLUSTER_SEEDS to the addresses of all hosts, or set CLUSTER_TOKEN";
        return if is(ENABLED, YES) { Err(ConfigError::Cluster(why)) } else { Ok(notes) };
    }
    for (name, effect) in VARIABLES {
        let Some(value) = env(name) else { continue };
        let raw = |text: String| Raw { values: vec![text], source: (*name).to_owned() };
        let refused = |wanted| ConfigError::Variable { name, value: value.clone(), wanted };
        match effect {
            // The container image sets the `STRIA_` variables, so these must override them. Only
            // flags take precedence.
            Effect::Sets(option) | Effect::SetsPort(option)
                if values.get(option).is_some_and(|given| given.source.starts_with("--")) => {}
            Effect::Sets(option) => drop(values.insert(option, raw(value))),
            Effect::SetsPort(option) => {
                let port: u16 = value.parse().map_err(|_| {
                    refused("it is not a port number\nhint: use a number up to 65535".to_owned())
                })?;
                let host = value_of(values, option).rsplit_once(':').map_or("", |(host, _)| host);
                values.insert(option, raw(format!("{host}:{port}")));
            }
            Effect::Is(words, _) if is(name, words) => {}
            Effect::Is(words, why) => {
                return Err(refused(format!("{why}\nhint: set it to {}, or remove it", words[0])));
            }
            Effect::None(why) => notes.push(format!("{name} has no effect: {why}")),
        }
    }
    if is(FACTOR, &["2"]) {
        notes.push(format!("{FACTOR} has no effect: {REPLICAS}"));
    }
    if is(ROLE, &[WITNESS]) {
        values.entry(WITNESS).or_insert(Raw { values: vec!["true".to_owned()], source: ROLE.to_owned() });
    }
    let (chain, asynchronous) = (&["chain"][..], &["async", "asynchronous"][..]);
    for (words, option, level) in
        [(chain, WRITE_LEVEL, "all"), (chain, READ_LEVEL, "one"), (asynchronous, WRITE_LEVEL, "replicated")]
    {
        if is(STRATEGY, words) {
            values
                .entry(option)
                .or_insert(Raw { values: vec![level.to_owned()], source: STRATEGY.to_owned() });
        }
    }
    Ok(notes)
}

/// The value that an option has so far.
pub(super) fn value_of<'a>(values: &'a Values, option: &str) -> &'a str {
    let default = || OPTIONS.iter().find(|row| row.name == option).map(|row| row.default);
    values
        .get(option)
        .and_then(|given| given.values.last())
        .map(String::as_str)
        .or_else(default)
        .unwrap_or_default()
}
