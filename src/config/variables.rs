//! Environment variables that are common in cluster deployment templates, such as
//! `REPLICATION_FACTOR`.
//!
//! None is ignored silently. Each one sets an option, confirms fixed behavior, fails the start with
//! a reason, or logs why its value cannot be followed. A standalone server reads only those of
//! encryption, because there the other names may belong to other programs.

use std::path::Path;

use stria_base::Secret;
use stria_datadir::SECRET_FILE;
use stria_peer::secret;

use super::{
    Config,
    cluster::PAIR_HOSTS,
    environment::Environment,
    minio,
    resolve::{ConfigError, Raw, Reader, Values},
    table::{Kind, OPTIONS},
    values::is_one_of,
};

/// The effect of a variable.
pub(super) enum Effect {
    /// Sets this option, unless a flag gives it.
    Sets(&'static str),
    /// Sets the port of this option's address, unless a flag gives that.
    SetsPort(&'static str),
    /// Sets this option, unless it is given in any other way. A number beyond the option's bounds
    /// is replaced by the nearest one, with a warning.
    Fills(&'static str),
    /// Must be one of these words, in any spelling. The text gives their effect.
    Is(&'static [&'static str], &'static str),
    /// Has code of its own. The text gives its effect.
    Other(&'static str),
}

const ENABLED: &str = "CLUSTER_ENABLED";
const NODES: &str = "CLUSTER_NODES";
const DISCOVERY: &str = "DISCOVERY_METHOD";
const ROLE: &str = "NODE_ROLE";
const STRATEGY: &str = "REPLICATION_STRATEGY";
const READ_LEVEL: &str = "read-consistency";
const WRITE_LEVEL: &str = "write-consistency";
const DATA: &str = "STORAGE_PATH";
const YES: &[&str] = &["true"];
const FACTOR: &str = "REPLICATION_FACTOR";
const TLS: &str = "ENABLE_TLS";
const CONNECTIONS: &str = "MAX_CONNECTIONS_PER_NODE";
const ENCRYPTS: &str = "ENABLE_ENCRYPTION";
pub(super) const ROOT_KEY: &str = "ENCRYPTION_KEY";
const WITNESS: &str = "witness";
const SECONDARY: &str = "secondary";

/// The variables of hosts in a cluster, in the order of docs/reference/configuration.md.
pub(super) const VARIABLES: &[(&str, Effect)] = &[
    (ENABLED, Effect::Is(YES, "seeds or a join token make this server part of a cluster")),
    ("CLUSTER_NAME", Effect::Fills("cluster-name")),
    (
        NODES,
        Effect::Other(
            "`--seeds`. A host without a port gets the one that `CLUSTER_SEEDS` has for it, or else that of `--node-listen`",
        ),
    ),
    (
        DISCOVERY,
        Effect::Other(
            "`static`, `dns`, `docker`: the names in the seeds are resolved for every connection. With `docker`, the ports listen on all addresses by default. Other methods log a warning",
        ),
    ),
    (DATA, Effect::Sets("data")),
    ("NODE_API_PORT", Effect::SetsPort("listen")),
    ("NODE_ADMIN_PORT", Effect::SetsPort("admin-listen")),
    ("NODE_RPC_PORT", Effect::SetsPort("node-listen")),
    (
        ROLE,
        Effect::Is(
            &["storage", "primary", SECONDARY, WITNESS],
            "secondary stands for --secondary, which leaves the Raft leadership to another host, and witness for --witness",
        ),
    ),
    (FACTOR, Effect::Other("`--replicas`. With the value 2 and two seeds, also `--pair`")),
    (
        STRATEGY,
        Effect::Is(
            &[
                "sync",
                "synchronous",
                "quorum",
                "primary-backup",
                "SimpleStrategy",
                "NetworkTopologyStrategy",
                "async",
                "asynchronous",
                "chain",
            ],
            "replication is synchronous and follows --location, except that async defaults to the write level replicated, and chain to the write level all with the read level one",
        ),
    ),
    ("DEFAULT_WRITE_CONSISTENCY", Effect::Sets(WRITE_LEVEL)),
    ("DEFAULT_READ_CONSISTENCY", Effect::Sets(READ_LEVEL)),
    ("SYNC_INTERVAL_MS", Effect::Fills("async-lag-ms")),
    (
        TLS,
        Effect::Is(
            &["true", "false"],
            "hosts always use TLS with each other, so false only logs a warning; use --tls-cert for clients",
        ),
    ),
    (
        CONNECTIONS,
        Effect::Other(
            "a host keeps at most two connections per core to each other host, and one more. It logs a warning if that exceeds this number",
        ),
    ),
    ("CONNECTION_TIMEOUT_MS", Effect::Fills("peer-connect-timeout-ms")),
    ("REQUEST_TIMEOUT_MS", Effect::Fills("peer-request-timeout-ms")),
    ("HEALTH_CHECK_INTERVAL_SECS", Effect::Fills("health-check-interval")),
    ("METRICS_ENABLED", Effect::Fills("metrics-public")),
    ("METRICS_PORT", Effect::Fills("metrics-port")),
];

fn given<'a>(env: &'a Environment, name: &str) -> Option<&'a str> {
    env.get(name).map(String::as_str).filter(|text| !text.is_empty())
}

fn is(env: &Environment, name: &str, words: &[&str]) -> bool {
    given(env, name).is_some_and(|text| is_one_of(text, words))
}

/// Gives `option` the value `text` from `variable`, unless it has one.
fn fill(values: &mut Values, option: &'static str, text: &str, variable: &str) {
    values.entry(option).or_insert(Raw { values: vec![text.to_owned()], source: variable.to_owned() });
}

/// Whether a flag gives `option`. The container image sets the `STRIA_` variables, so some of the
/// variables here must override those.
fn has_flag(values: &Values, option: &str) -> bool {
    values.get(option).is_some_and(|given| given.source.starts_with("--"))
}

/// Applies the variables of encryption. Returns a warning for each one that has no effect.
fn read_encryption(values: &mut Values, env: &Environment) -> Result<Vec<String>, ConfigError> {
    // By itself, the key may be that of another program, which must not become a root key.
    if given(env, ENCRYPTS).is_none() && given(env, ROOT_KEY).is_some() {
        return Ok(vec![format!("{ROOT_KEY} has no effect: set {ENCRYPTS} too")]);
    }
    let mut notes = Vec::new();
    for (name, option) in [(ENCRYPTS, "encrypt-by-default"), (ROOT_KEY, "kms-secret-key")] {
        let Some(text) = given(env, name) else { continue };
        notes.extend(minio::apply(values, &minio::Effect::Fills(option), text, name)?);
    }
    Ok(notes)
}

/// Applies these variables to the options. Returns a warning for each one that is not followed.
///
/// # Errors
/// The first variable that requests unsupported behavior.
pub(super) fn read(values: &mut Values, env: &Environment) -> Result<Vec<String>, ConfigError> {
    let mut notes = read_encryption(values, env)?;
    let has_secret = |data: &str| Path::new(data).join(SECRET_FILE).exists();
    let has_joined = given(env, DATA).is_some_and(has_secret) || has_secret(value_of(values, "data"));
    let is_led = ["seeds", "cluster-token", "drive"].iter().any(|name| values.contains_key(name))
        || is_one_of(value_of(values, "bootstrap"), YES)
        || has_joined;
    let has_secret = ["cluster-secret", "cluster-secret-file"].iter().any(|name| values.contains_key(name));
    let is_named = values.contains_key("node-id") && (given(env, NODES).is_some() || has_secret);
    if !is_led && !is_named {
        let why = "CLUSTER_ENABLED is set, but no seeds or join token\nhint: set CLUSTER_SEEDS to the addresses of all hosts, or set CLUSTER_TOKEN";
        return if is(env, ENABLED, YES) { Err(ConfigError::Cluster(why)) } else { Ok(notes) };
    }
    notes.extend(read_discovery(values, env));
    for (name, effect) in VARIABLES {
        if let Some(value) = given(env, name) {
            notes.extend(apply(values, name, effect, value)?);
        }
    }
    read_nodes(values, env);
    read_replication(values, env);
    for role in [WITNESS, SECONDARY].into_iter().filter(|role| is(env, ROLE, &[role])) {
        fill(values, role, "true", ROLE);
    }
    if is(env, TLS, &["false"]) {
        notes.push(format!(
            "{TLS}=false has no effect: TLS between hosts stays on, because it authenticates them; clients use TLS only with --tls-cert"
        ));
    }
    if is(env, ENABLED, YES) && !has_secret && !has_joined {
        notes.extend(derive_secret(values));
    }
    Ok(notes)
}

/// Applies one variable. Returns a warning if its value is not followed.
fn apply(
    values: &mut Values,
    name: &'static str,
    effect: &Effect,
    value: &str,
) -> Result<Option<String>, ConfigError> {
    let raw = |text: String| Raw { values: vec![text], source: name.to_owned() };
    let refused = |wanted| ConfigError::Variable { name, value: value.to_owned(), wanted };
    match effect {
        Effect::Sets(option) | Effect::SetsPort(option) if has_flag(values, option) => {}
        Effect::Sets(option) => drop(values.insert(option, raw(value.to_owned()))),
        Effect::SetsPort(option) => {
            let port: u16 = value
                .parse()
                .map_err(|_| refused("it is not a port number\nhint: use a number up to 65535".to_owned()))?;
            let host = value_of(values, option).rsplit_once(':').map_or("", |(host, _)| host);
            values.insert(option, raw(format!("{host}:{port}")));
        }
        Effect::Fills(option) => return Ok(fill_within_bounds(values, option, value, name)),
        Effect::Is(words, why) if !is_one_of(value, words) => {
            return Err(refused(format!("{why}\nhint: set it to {}, or remove it", words[0])));
        }
        Effect::Is(..) | Effect::Other(_) => {}
    }
    Ok(None)
}

/// Applies [`Effect::Fills`]. Returns a warning if the option gets another value than `text`.
fn fill_within_bounds(values: &mut Values, option: &'static str, text: &str, name: &str) -> Option<String> {
    if let Some(other) = values.get(option) {
        let differs = !is_one_of(value_of(values, option), &[text]);
        return differs.then(|| format!("{name} has no effect: {} takes precedence", other.source));
    }
    let (min, max) = match Reader::row(option).kind {
        Kind::Count { min, max } | Kind::Duration { min_s: min, max_s: max } if min > 0 => (min, max),
        _ => (0, u64::MAX),
    };
    let beyond = text.parse::<u64>().ok().filter(|number| !(min..=max).contains(number));
    let nearest = beyond.map(|number| number.clamp(min, max).to_string());
    fill(values, option, nearest.as_deref().unwrap_or(text), name);
    nearest.map(|nearest| format!("{name}={text} is outside the range of --{option}; using {nearest}"))
}

/// Applies `DISCOVERY_METHOD`. Returns a warning for a method that it cannot select.
fn read_discovery(values: &mut Values, env: &Environment) -> Option<String> {
    let method = given(env, DISCOVERY)?;
    // Nothing outside a container reaches its loopback address.
    if is_one_of(method, &["docker"]) {
        for option in ["listen", "admin-listen", "node-listen"] {
            let default = Reader::row(option).default;
            fill(values, option, &default[default.rfind(':').unwrap_or(0)..], DISCOVERY);
        }
    }
    (!is_one_of(method, &["static", "dns", "docker"]))
        .then(|| format!("{DISCOVERY}={method} has no effect: the seeds select the method, as in srv:N:NAME"))
}

/// Returns the seeds that the options have so far.
fn seeds(values: &Values) -> impl Iterator<Item = &str> {
    values.get("seeds").into_iter().flat_map(|given| &given.values).flat_map(|text| list(text))
}

fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Makes the hosts of `CLUSTER_NODES` the seeds.
fn read_nodes(values: &mut Values, env: &Environment) {
    let Some(nodes) = given(env, NODES).filter(|_| !has_flag(values, "seeds")) else { return };
    let own_port = value_of(values, "node-listen").rsplit(':').next().unwrap_or_default();
    let with_port = |node: &str| {
        if node.contains(':') && !node.ends_with(']') {
            return node.to_owned();
        }
        let seed = seeds(values).find(|seed| seed.rsplit_once(':').is_some_and(|(host, _)| host == node));
        seed.map_or_else(|| format!("{node}:{own_port}"), str::to_owned)
    };
    let raw = Raw { values: list(nodes).map(with_port).collect(), source: NODES.to_owned() };
    values.insert("seeds", raw);
}

/// Applies the replication factor and strategy.
fn read_replication(values: &mut Values, env: &Environment) {
    if let Some(factor) = given(env, FACTOR) {
        fill(values, "replicas", factor, FACTOR);
        if factor == "2" && seeds(values).count() == PAIR_HOSTS && !values.contains_key("cluster-token") {
            fill(values, "pair", "true", FACTOR);
        }
    }
    let (chain, asynchronous) = (&["chain"][..], &["async", "asynchronous"][..]);
    for (words, option, level) in
        [(chain, WRITE_LEVEL, "all"), (chain, READ_LEVEL, "one"), (asynchronous, WRITE_LEVEL, "replicated")]
    {
        if is(env, STRATEGY, words) {
            fill(values, option, level, STRATEGY);
        }
    }
}

/// Derives the cluster secret from `ENCRYPTION_KEY`, which is the only secret that the templates
/// give to all hosts. Returns a warning if it has done so.
fn derive_secret(values: &mut Values) -> Option<String> {
    // A token brings the secret, and the drives of `--drive` may have stored one.
    if values.contains_key("cluster-token") || values.contains_key("drive") {
        return None;
    }
    let given = values.get("kms-secret-key").filter(|given| given.source == ROOT_KEY)?;
    let key = Secret(given.values.last()?.rsplit(':').next()?.to_owned());
    // The derived secret would look random, however easily the key is guessed.
    if secret::is_weak(&key) {
        return None;
    }
    let derived = const_hex::encode(&secret::derive_key(&key, b"cluster secret")[..]);
    fill(values, "cluster-secret", &derived, ROOT_KEY);
    Some(format!(
        "CLUSTER_SECRET is not set, so the cluster secret and the root credentials derive from {ROOT_KEY}; hosts with different keys cannot connect"
    ))
}

/// Returns a warning if the cores of a host need more than `MAX_CONNECTIONS_PER_NODE`.
///
/// # Errors
/// If the variable is no number.
pub(super) fn check_connections(config: &Config, env: &Environment) -> Result<Option<String>, ConfigError> {
    let Some(value) = given(env, CONNECTIONS).filter(|_| config.cluster.is_some()) else { return Ok(None) };
    let wanted = "it is not a number\nhint: use a number such as 50, or remove it".to_owned();
    let refused = |_| ConfigError::Variable { name: CONNECTIONS, value: value.to_owned(), wanted };
    let limit: u64 = value.parse().map_err(refused)?;
    let needed = 2 * u64::from(config.cores) + 1;
    Ok((needed > limit).then(|| {
        format!(
            "{CONNECTIONS}={limit} cannot be kept: this host needs up to {needed} connections to each other host, two per core and one more; raise it, or lower --cores"
        )
    }))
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
