//! The cluster options of a host.
//!
//! Values that would weaken the cluster's guarantees are rejected, with the reason and a hint.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, SocketAddrV4},
    path::{Path, PathBuf},
    time::Duration,
};

use stria_base::{
    Secret,
    consistency::{Consistency, ReadConsistency, WriteConsistency},
};
use stria_datadir::{
    DriveRecords, MEMBER_FILE, SECRET_FILE,
    drives::{DrivesConfig, record::DriveRecord},
};
use stria_meta::raft::RaftTuning;
use stria_peer::{Discovery, secret::SECRETS_MAX, token::JoinToken};
use stria_placement::{DriveId, Location};

use super::{
    Sync,
    host_id::GivenHostId,
    resolve::{ConfigError, DEFAULT, Reader},
    tls::{CertificateFiles, HostCertificateFiles},
    variables::ROOT_KEY,
};

/// The smallest cluster that tolerates a host failure.
const HOSTS_MIN: usize = 3;
/// The fewest seeds of a host with `--drive`. Such hosts tolerate the failure of a drive.
const HOSTS_WITH_DRIVES_MIN: usize = 2;
/// The number of hosts of a pair.
pub(super) const PAIR_HOSTS: usize = 2;
/// Prefix of the seed `broadcast:N`, which selects discovery by broadcast.
const BROADCAST: &str = "broadcast";
/// Prefix of the seed `dns:N:NAME`, which selects discovery by DNS.
const DNS: &str = "dns";
/// Prefix of the seed `srv:N:NAME[@SERVER]`, which selects discovery by DNS SRV records.
const SRV: &str = "srv";
/// Minimum length of the cluster secret, in bytes. Anyone who can reach the peer port can make
/// unlimited guesses.
const SECRET_BYTES_MIN: usize = 32;

/// Settings for discovering hosts whose addresses are not listed.
#[derive(Clone, Debug)]
pub struct Search {
    /// The hosts with ids from 1 to this number bootstrap the cluster.
    pub initial_hosts: u16,
    /// The discovery method.
    pub method: Discovery,
}

/// The cluster options of a host.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The host's id. In the copy of the options that each drive gets, it is that drive's id.
    pub id: DriveId,
    /// The name that was given for the host's id, if any.
    pub name: Option<String>,
    /// The peer addresses of the cluster's hosts, as `HOST:PORT`. Without a join token, this host
    /// must be among them. Seeds are optional once the host has joined and its data directory has
    /// the secret.
    pub seeds: Vec<String>,
    /// Discovery settings; `None` if `seeds` lists the hosts.
    pub search: Option<Search>,
    /// The address on which this host accepts peer connections.
    pub listen: SocketAddr,
    /// Whether the host joins as a witness, which votes but stores no objects. Only read at the
    /// first join.
    pub is_witness: bool,
    /// Whether the host leaves the Raft leadership to another one if it can.
    pub is_secondary: bool,
    /// The number of replicas of a cluster that this host creates; `None` for the default.
    pub replicas: Option<u8>,
    /// Whether a cluster that this host creates is a pair.
    pub is_pair: bool,
    /// The host's zone; empty if unknown.
    pub zone: String,
    /// The host's region, rack and name.
    pub location: Location,
    /// Each drive's share of the data, relative to the others; 0 to derive it from the capacity.
    pub weight: u16,
    /// Whether to bootstrap a cluster alone, from a standalone store or an empty directory.
    pub bootstraps: bool,
    /// Maximum rate of rebuilds and moves into each drive, in bytes per second.
    pub rebalance_bytes_per_s: Option<u64>,
    /// The timing and batching of Raft.
    pub raft: RaftTuning,
    /// The suspicion level at which a Raft leader on this host marks a drive down.
    pub phi_threshold: u8,
    /// The consistency levels of buckets that set none, for requests that this host receives.
    pub consistency: Consistency,
    /// Replication lag from which writes at the level `replicated` wait for their commit.
    pub async_lag_max: Duration,
    /// Timeout for opening a data connection to another host.
    pub connect_timeout: Duration,
    /// How long a client's request waits for the response of its primary.
    pub request_timeout: Duration,
    /// The interval of the load balancer's health checks.
    pub health_check_interval: Duration,
    /// The cluster secret; `None` while this host has only a join token.
    pub secret: Option<Secret>,
    /// The file from which the secret was read; `None` if it was passed directly.
    pub secret_file: Option<PathBuf>,
    /// Whether the secret derives from `ENCRYPTION_KEY`. The host stores it once it has joined.
    pub is_secret_derived: bool,
    /// The join token. It has no effect once the host has joined.
    pub token: Option<JoinToken>,
    /// The files of the host's certificate from the operator's CA, if it has one.
    pub certificate: Option<HostCertificateFiles>,
}

impl ClusterConfig {
    /// Returns the name in `--node-id`, else the host in `--location`, else the machine's name.
    #[must_use]
    pub fn host_name(&self) -> String {
        let located = Some(&self.location.host).filter(|host| !host.is_empty());
        self.name.as_ref().or(located).cloned().unwrap_or_else(crate::machine::host_name)
    }

    /// Returns the cluster secret.
    ///
    /// # Panics
    /// If the join token has not been redeemed yet. Startup does that first.
    #[must_use]
    pub fn secret(&self) -> &Secret {
        self.secret.as_ref().expect("startup redeems the token first")
    }

    /// Returns the seeds, and the addresses that one search with the cluster's `secret` discovers.
    ///
    /// # Errors
    /// If the port for broadcast discovery is in use.
    pub async fn find_hosts(&self, secret: &Secret) -> std::io::Result<Vec<String>> {
        let mut addresses = self.seeds.clone();
        if let Some(search) = &self.search {
            addresses.extend(search.method.search_once(self.listen, secret).await?);
        }
        Ok(addresses)
    }

    /// Returns the options of one drive. Blocks while the drive hangs.
    ///
    /// # Errors
    /// If the drive has no cluster secret, or that in `directory` contradicts the options.
    pub fn for_drive(&self, drive: &DriveRecord, directory: &Path) -> Result<Self, ConfigError> {
        // A standalone store that has become a drive is the only initial drive of its cluster.
        let bootstraps = drive.initial_drives == [drive.id] && self.seeds.is_empty() && self.search.is_none();
        Self { id: DriveId(drive.id), bootstraps, ..self.clone() }.with_stored_secret(directory)
    }

    /// Takes the secret from the records of `drive`, unless the options give one.
    fn with_stored_secret(self, drive: &Path) -> Result<Self, ConfigError> {
        let records = DriveRecords::of(drive);
        let kept = records.contains(SECRET_FILE).then(|| drive.join(SECRET_FILE));
        let read = |path: &Path| match records.read_text(SECRET_FILE) {
            Ok(text) => checked(&text.unwrap_or_default(), "cluster-secret-file", path.display().to_string()),
            Err(error) => Err(ConfigError::Drive(Box::new(error))),
        };
        let found = kept.as_deref().map(read).transpose()?;
        let secret_file = self.secret_file.clone().or(kept.filter(|_| self.secret.is_none()));
        let are_two = self.secret.is_some() && found.is_some() && self.secret != found;
        let secret = self.secret.clone().or(found);
        let why = match (&secret, &self.token) {
            _ if are_two => {
                "the configured cluster secret differs from the one that this host received when it joined\nhint: remove the cluster-secret option; or, if all hosts get a new secret, delete cluster.secret in the data directory"
            }
            (Some(secret), Some(token)) if !token.matches_secret(secret) => {
                "the join token belongs to another cluster than this host's secret\nhint: remove the token; or, to join that cluster, use an empty data directory and no secret"
            }
            (None, None) => {
                "a cluster needs a secret to keep unauthorized hosts out\nhint: pass its file to all hosts with --cluster-secret-file; for a new cluster, generate one with `openssl rand -hex 32`; or join an existing cluster with --cluster-token"
            }
            _ => return Ok(Self { secret, secret_file, ..self }),
        };
        Err(ConfigError::Cluster(why))
    }
}

/// Reads the cluster options; `None` for a standalone server. Several `drives` form a cluster
/// without any further option, and [`ClusterConfig::for_drive`] completes the result for each.
///
/// # Errors
/// The first missing or invalid value.
pub(super) fn read(
    read: &Reader<'_>,
    sync: Sync,
    drives: Option<&DrivesConfig>,
) -> Result<Option<ClusterConfig>, ConfigError> {
    let token = token(read)?;
    let hosts_min = if read.bool("pair")? { PAIR_HOSTS } else { HOSTS_MIN };
    let search = search(read, hosts_min)?;
    let seeds_min = if drives.is_some() { HOSTS_WITH_DRIVES_MIN } else { hosts_min };
    let seeds = if search.is_some() { Vec::new() } else { seeds(read, token.as_ref(), seeds_min)? };
    let data = PathBuf::from(read.text("data").expect("it has a default").0);
    let is_alone = seeds.is_empty() && search.is_none() && token.is_none();
    if is_alone && drives.is_none() && !is_member_without_seeds(read, &data)? {
        return check_standalone(read).map(|()| None);
    }
    if sync != Sync::Always {
        let why = "a host in a cluster must make writes durable before it acknowledges them\nhint: remove --sync and --preset, or set sync = always";
        return Err(ConfigError::Cluster(why));
    }
    let bootstraps = read.bool("bootstrap")?;
    if (bootstraps || search.is_some()) && token.is_some() {
        let why = "a join token cannot be combined with --bootstrap or with broadcast or DNS seeds\nhint: use only the token to join an existing cluster; remove it to create a new one";
        return Err(ConfigError::Cluster(why));
    }
    let id = match drives {
        Some(drives) if is_alone && drives.host_id.is_none() => GivenHostId { number: 1, name: None },
        _ => host_id(read, search.as_ref())?,
    };
    let (secret, secret_file) = given_secret(read)?;
    let (zone, location) = location(read)?;
    let config = ClusterConfig {
        id: DriveId(id.number),
        name: id.name,
        seeds,
        listen: listen(read, search.as_ref(), token.as_ref())?,
        search,
        is_witness: read.bool("witness")?,
        is_secondary: read.bool("secondary")?,
        replicas: read.choice("replicas")?.map(|nth| [2, 3, 5][nth]),
        is_pair: read.bool("pair")?,
        zone,
        location,
        weight: read.count("weight")? as u16,
        bootstraps,
        consistency: Consistency {
            read: level(read, "read-consistency", ReadConsistency::parse, ReadConsistency::NAMES)?,
            write: level(read, "write-consistency", WriteConsistency::parse, WriteConsistency::NAMES)?,
        },
        async_lag_max: Duration::from_millis(read.count("async-lag-ms")?),
        connect_timeout: Duration::from_millis(read.count("peer-connect-timeout-ms")?),
        request_timeout: Duration::from_millis(read.count("peer-request-timeout-ms")?),
        health_check_interval: Duration::from_secs(read.duration("health-check-interval")?),
        rebalance_bytes_per_s: read.size("rebalance-rate")?,
        raft: raft(read)?,
        phi_threshold: read.count("phi-threshold")? as u8,
        secret,
        secret_file,
        is_secret_derived: read.text("cluster-secret").is_some_and(|(_, source)| source == ROOT_KEY),
        token,
        certificate: certificate(read)?,
    };
    check_roles(&config)?;
    if drives.is_some() { Ok(Some(config)) } else { config.with_stored_secret(&data).map(Some) }
}

fn has_secret(read: &Reader<'_>) -> bool {
    let is_given = |name| read.text(name).is_some_and(|(text, _)| !text.is_empty());
    is_given("cluster-secret") || is_given("cluster-secret-file")
}

/// Whether a host with `--data` that names no other host creates a cluster, or belongs to one.
fn is_member_without_seeds(read: &Reader<'_>, data: &Path) -> Result<bool, ConfigError> {
    let has_joined =
        || data.join(SECRET_FILE).exists() || has_secret(read) && data.join(MEMBER_FILE).exists();
    Ok(read.text("node-id").is_some() && (read.bool("bootstrap")? || has_joined()))
}

fn host_id(read: &Reader<'_>, search: Option<&Search>) -> Result<GivenHostId, ConfigError> {
    let why =
        "seeds or a join token are set, but no host id\nhint: give each host a unique id with --node-id";
    let id = GivenHostId::read(read)?.ok_or(ConfigError::Cluster(why))?;
    let Some(search) = search else { return Ok(id) };
    if id.is_hashed() {
        let why = "with broadcast or DNS seeds, hosts 1 to N create the cluster, but this host's name has no number\nhint: use names such as node-1, or list the seeds";
        return Err(ConfigError::Cluster(why));
    }
    // The initial hosts would not wait for a host with a higher id, and would bootstrap a second
    // cluster.
    if read.bool("bootstrap")? && id.number > search.initial_hosts {
        let why = "with broadcast or DNS seeds, only hosts 1 to N can bootstrap the cluster\nhint: start the server that has the objects with --node-id 1";
        return Err(ConfigError::Cluster(why));
    }
    Ok(id)
}

/// Rejects roles that the host cannot have together, or with its seeds.
fn check_roles(config: &ClusterConfig) -> Result<(), ConfigError> {
    let hosts = config.search.as_ref().map_or(config.seeds.len(), |search| search.initial_hosts.into());
    if config.is_pair && (config.is_witness || hosts > PAIR_HOSTS && config.token.is_none()) {
        let why = "a pair consists of exactly two hosts, neither of which is a witness\nhint: remove --pair, or list two storage hosts as seeds";
        return Err(ConfigError::Cluster(why));
    }
    if config.bootstraps && config.is_witness {
        let why = "a witness stores nothing, so it cannot create a cluster alone\nhint: pass --bootstrap to a storage host";
        return Err(ConfigError::Cluster(why));
    }
    Ok(())
}

/// Reads the options about certificates from the operator's CA.
fn certificate(read: &Reader<'_>) -> Result<Option<HostCertificateFiles>, ConfigError> {
    let given = |name| read.text(name).filter(|(text, _)| !text.is_empty());
    let path = |name| given(name).map(|(path, _)| PathBuf::from(path));
    let parse_name = |given: (String, String)| match given.0.clone().try_into() {
        Ok(name) => Ok(name),
        Err(_) => Reader::wrong("node-tls-name", given, "use a DNS name without wildcards".to_owned()),
    };
    let name: Option<rustls::pki_types::ServerName<'static>> =
        given("node-tls-name").map(parse_name).transpose()?;
    let why = match (path("node-tls-cert"), path("node-tls-key"), path("node-tls-ca")) {
        (_, _, None) if name.is_some() => {
            "--node-tls-name is set, but no CA\nhint: set --node-tls-ca, without which no certificate is verified"
        }
        (None, None, None) => return Ok(None),
        (Some(certificate), Some(key), authorities) => {
            return Ok(Some(HostCertificateFiles::new(
                CertificateFiles::new(&certificate, &key),
                authorities,
                name,
            )));
        }
        _ => "this host lacks its certificate or its key\nhint: set both --node-tls-cert and --node-tls-key",
    };
    Err(ConfigError::Cluster(why))
}

/// Rejects the options that only a host in a cluster may have.
fn check_standalone(read: &Reader<'_>) -> Result<(), ConfigError> {
    if certificate(read)?.is_some() {
        return Err(ConfigError::Cluster(
            "--node-tls-cert is set, but no seeds\nhint: also set --seeds, --node-id and the cluster secret; for the HTTPS of clients, use --tls-cert",
        ));
    }
    let number = read.text("node-id");
    let is_meant = number.is_some() && has_secret(read);
    // Other software also sets `NODE_ID`, so that variable alone is not an error.
    match number.filter(|(_, source)| source != "NODE_ID") {
        None if is_meant => Err(ConfigError::Cluster(
            "a cluster secret is set, but no seeds\nhint: set --seeds to the addresses of all hosts, or remove the secret to run standalone",
        )),
        None if read.bool("bootstrap")? => Err(ConfigError::Cluster(
            "--bootstrap is set, but no host id\nhint: also set --node-id and the cluster secret, or remove --bootstrap to run standalone",
        )),
        None if read.bool("pair")? || read.text("replicas").is_some() => Err(ConfigError::Cluster(
            "--pair and --replicas need a cluster\nhint: set --seeds to the addresses of all hosts, or remove them to run standalone",
        )),
        None => Ok(()),
        Some(given) => {
            let (data, _) = read.text("data").expect("it has a default");
            let wanted = format!(
                "a host id needs a cluster: set --seeds to the addresses of all hosts, or pass a join token with --cluster-token; if the data directory has failed and the host has other drives, replace --data with `--drive {data}` and keep the other options"
            );
            Reader::wrong("node-id", given, wanted)
        }
    }
}

fn raft(read: &Reader<'_>) -> Result<RaftTuning, ConfigError> {
    let (heartbeat_ms, election_ms) = (read.count("raft-heartbeat-ms")?, read.count("raft-election-ms")?);
    if election_ms < 3 * heartbeat_ms {
        let why = "one late Raft heartbeat would cause an election\nhint: set --raft-election-ms to at least three times --raft-heartbeat-ms";
        return Err(ConfigError::Cluster(why));
    }
    Ok(RaftTuning { heartbeat_ms, election_ms, batch_entries: read.count("raft-batch")? })
}

/// Reads the zone and the rest of the location.
fn location(read: &Reader<'_>) -> Result<(String, Location), ConfigError> {
    const NAME: &str = "location";
    let zone = read.text("zone").map(|(zone, _)| zone).unwrap_or_default();
    let given = read.text(NAME).unwrap_or_default();
    match Location::parse(&given.0) {
        Ok((named, location)) if named.is_empty() => Ok((zone, location)),
        Ok((named, location)) if zone.is_empty() || zone == named => Ok((named, location)),
        Ok(_) => Reader::wrong(NAME, given, "--zone names another zone; set only one of them".to_owned()),
        Err(error) => Reader::wrong(NAME, given, error.to_string()),
    }
}

fn level<L>(
    read: &Reader<'_>,
    name: &'static str,
    parse: fn(&str) -> Option<L>,
    names: &str,
) -> Result<L, ConfigError> {
    let given = read.text(name).expect("it has a default");
    parse(&given.0).map_or_else(|| Reader::wrong(name, given, format!("use {names}")), Ok)
}

fn token(read: &Reader<'_>) -> Result<Option<JoinToken>, ConfigError> {
    const NAME: &str = "cluster-token";
    let given = read.text(NAME).filter(|(text, _)| !text.is_empty());
    let Some((text, source)) = given else { return Ok(None) };
    let wrong = |wanted: &str| Reader::wrong(NAME, ("...".to_owned(), source), wanted.to_owned());
    JoinToken::parse(&text).map_or_else(wrong, |token| Ok(Some(token)))
}

/// Reads the address of the peer port. Rejects a loopback address if the join token lists only
/// remote hosts, or if discovery is enabled and the address is merely the default.
fn listen(
    read: &Reader<'_>,
    search: Option<&Search>,
    token: Option<&JoinToken>,
) -> Result<SocketAddr, ConfigError> {
    const NAME: &str = "node-listen";
    let address = read.address(NAME)?;
    let given = read.text(NAME).expect("it has a default");
    let broadcasts = search.is_some_and(|search| matches!(search.method, Discovery::Broadcast(_)));
    if broadcasts && address.is_ipv6() && !address.ip().is_unspecified() {
        return Reader::wrong(NAME, given, "use an IPv4 address, because IPv6 has no broadcast".to_owned());
    }
    let is_here = |seed: &String| seed.parse().is_ok_and(|host: SocketAddr| host.ip().is_loopback());
    let is_apart = token.is_some_and(|token| !token.addresses.iter().any(is_here));
    if address.ip().is_loopback() && (is_apart || search.is_some() && given.1 == DEFAULT) {
        let wanted = "other hosts cannot reach a loopback address; use :7000 for all addresses, or another address of this machine";
        return Reader::wrong(NAME, given, wanted.to_owned());
    }
    Ok(address)
}

/// The seeds as they were given.
fn given_seeds(read: &Reader<'_>) -> (Vec<String>, String) {
    let values = read.many("seeds");
    let texts = values.iter().flat_map(|value| value.split(',')).map(|text| text.trim().to_owned());
    let source = read.text("seeds").map(|(_, source)| source).unwrap_or_default();
    (texts.filter(|text| !text.is_empty()).collect(), source)
}

/// Parses discovery seeds; `None` if the seeds are addresses.
fn search(read: &Reader<'_>, hosts_min: usize) -> Result<Option<Search>, ConfigError> {
    let (seeds, source) = given_seeds(read);
    let is_search = |seed: &String| match seed.split_once(':').unwrap_or((seed, "")) {
        // In a list of addresses, `dns` or `srv` may be a host name.
        (DNS | SRV, rest) => seeds.len() == 1 || rest.parse::<u16>().is_err(),
        (first, _) => first == BROADCAST,
    };
    if !seeds.iter().any(is_search) {
        return Ok(None);
    }
    match parse_search(&seeds[0]) {
        Some(search) if seeds.len() == 1 && usize::from(search.initial_hosts) >= hosts_min => {
            Ok(Some(search))
        }
        _ => {
            let wanted = format!(
                "use {BROADCAST}:3[:IP:PORT], {DNS}:3:NAME or {SRV}:3:NAME[@IP:PORT] as the only seed, where 3 (at least {hosts_min}) is the number of hosts that bootstrap the cluster; without SRV records, the port is taken from node-listen"
            );
            Reader::wrong("seeds", (seeds.join(","), source), wanted)
        }
    }
}

/// Reads `broadcast:N[:IP:PORT]`, `dns:N:NAME` or `srv:N:NAME[@SERVER]`.
fn parse_search(seed: &str) -> Option<Search> {
    let (initial_hosts, method) = match seed.splitn(3, ':').collect::<Vec<_>>()[..] {
        [BROADCAST, initial_hosts] => (initial_hosts, Discovery::Broadcast(None)),
        [BROADCAST, initial_hosts, target] => {
            let target = target.parse::<SocketAddrV4>().ok().filter(|target| target.port() != 0)?;
            (initial_hosts, Discovery::Broadcast(Some(target)))
        }
        [DNS, initial_hosts, name] if !name.is_empty() && !name.contains(':') => {
            (initial_hosts, Discovery::Dns(name.into()))
        }
        [SRV, initial_hosts, name] if !name.is_empty() => match name.split_once('@') {
            Some((name, server)) => (initial_hosts, Discovery::Srv(name.into(), Some(server.parse().ok()?))),
            None => (initial_hosts, Discovery::Srv(name.into(), None)),
        },
        _ => return None,
    };
    Some(Search { initial_hosts: initial_hosts.parse().ok()?, method })
}

/// The seeds of the options, and those of a token. Without a token, at least `min` are needed.
fn seeds(read: &Reader<'_>, token: Option<&JoinToken>, min: usize) -> Result<Vec<String>, ConfigError> {
    const NAME: &str = "seeds";
    let (mut seeds, source) = given_seeds(read);
    let has_port = |seed: &&String| {
        seed.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
    };
    if let Some(wrong) = seeds.iter().find(|seed| !has_port(seed)) {
        let wanted =
            "list each peer as host:port, such as 10.0.0.1:7000,10.0.0.2:7000,10.0.0.3:7000".to_owned();
        return Reader::wrong(NAME, (wrong.clone(), source), wanted);
    }
    if let Some(token) = token {
        seeds
            .extend(token.addresses.iter().filter(|seed| !seeds.contains(seed)).cloned().collect::<Vec<_>>());
        return Ok(seeds);
    }
    if !seeds.is_empty() && seeds.iter().collect::<BTreeSet<_>>().len() < seeds.len().max(min) {
        let wanted = format!(
            "list {min} or more different hosts, including this one, because fewer cannot tolerate a failure; for two hosts, pass --pair true; for a DNS name that resolves to all hosts, use {DNS}:{HOSTS_MIN}:NAME"
        );
        return Reader::wrong(NAME, (seeds.join(","), source), wanted);
    }
    Ok(seeds)
}

/// Returns the cluster secret that the options give, and its file.
fn given_secret(read: &Reader<'_>) -> Result<(Option<Secret>, Option<PathBuf>), ConfigError> {
    let file = read.text("cluster-secret-file").map(|(path, _)| PathBuf::from(path));
    let secret = match (read.text("cluster-secret"), &file) {
        (Some((text, source)), None) => Some(checked(&text, "cluster-secret", source)?),
        (None, file) => file.as_deref().map(read_secret).transpose()?,
        (Some(_), Some(_)) => {
            return Err(ConfigError::Cluster(
                "both cluster-secret and cluster-secret-file are set\nhint: use only one of them",
            ));
        }
    };
    Ok((secret, file))
}

fn read_secret(path: &Path) -> Result<Secret, ConfigError> {
    match std::fs::read_to_string(path) {
        Ok(text) => checked(text.trim(), "cluster-secret-file", path.display().to_string()),
        Err(error) => Err(ConfigError::File { path: path.to_owned(), error }),
    }
}

/// Returns the secrets in a text that came from `source`, one on each line, if they are valid.
fn checked(text: &str, name: &'static str, source: String) -> Result<Secret, ConfigError> {
    let secrets = Vec::from_iter(text.split_ascii_whitespace());
    let is_valid = |secret: &&str| {
        secret.len() >= SECRET_BYTES_MIN && secret.bytes().all(|byte| byte.is_ascii_graphic())
    };
    if (1..=SECRETS_MAX).contains(&secrets.len()) && secrets.iter().all(is_valid) {
        return Ok(Secret(secrets.join("\n")));
    }
    let wanted = "use 32 random bytes, such as the output of `openssl rand -hex 32`; during a rotation, give two of them".to_owned();
    Reader::wrong(name, ("...".to_owned(), source), wanted)
}
