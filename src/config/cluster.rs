//! The options of a node of a cluster.
//!
//! Invariant: a value that would weaken what the cluster promises is refused, with the reason and the remedy.

use std::{collections::BTreeSet, net::SocketAddr, path::PathBuf};

use stria_base::Secret;
use stria_peer::{Discovery, token::JoinToken};
use stria_placement::NodeId;

use super::{
    Sync,
    resolve::{ConfigError, DEFAULT, Reader},
};
use crate::datadir::SECRET_FILE;

/// The smallest cluster that goes on when a node dies.
const NODES_MIN: usize = 3;
/// What stands for the seeds when nodes are to find each other in their local network; `:N` follows.
const BROADCAST: &str = "broadcast";
/// The same when they find each other by a name; `:N:NAME` follows.
const DNS: &str = "dns";
/// Shortest secret of a cluster, bytes: whoever reaches the node port can try out secrets without end.
const SECRET_BYTES_MIN: usize = 32;

/// How nodes find each other whose addresses nobody lists.
#[derive(Clone, Debug)]
pub struct Search {
    /// The nodes 1 to this number found the cluster.
    pub initial_nodes: u16,
    /// Where their addresses come from.
    pub method: Discovery,
}

/// What a node has to know to be part of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// Id of this node.
    pub node: NodeId,
    /// Where nodes of the cluster take links of others: `HOST:PORT` each. Without a token this node is one of them; none are needed once the node
    /// has served and its data directory has the secret.
    pub seeds: Vec<String>,
    /// How the other nodes are searched for; `None` when seeds name them.
    pub search: Option<Search>,
    /// Address on which this node takes links of others.
    pub listen: SocketAddr,
    /// Whether the node stores nothing when it comes for the first time.
    pub is_witness: bool,
    /// What the node has in common with others that fail together with it; empty when nothing is known of that.
    pub zone: String,
    /// How much the node stores compared with others.
    pub weight: u16,
    /// Whether a store that was on its own founds the cluster.
    pub bootstraps: bool,
    /// Bytes a second that this node copies at most while it takes over placement groups.
    pub rebalance_bytes_per_s: u64,
    /// The secret that all nodes of the cluster know, and nobody else; `None` while this node has only a token.
    pub secret: Option<Secret>,
    /// File from which the secret was read; `None` when it was given itself.
    pub secret_file: Option<PathBuf>,
    /// The token with which the node came; it means nothing once the secret is known.
    pub token: Option<JoinToken>,
}

impl ClusterConfig {
    /// The secret that all nodes of the cluster know.
    ///
    /// # Panics
    /// When the node has not yet got it for its token, which is the first thing that a start does.
    #[must_use]
    pub fn secret(&self) -> &Secret {
        self.secret.as_ref().expect("a start begins with the token")
    }
}

/// Reads these options; `None` when the server is to be on its own.
///
/// # Errors
/// The first value that is missing or wrong.
pub(super) fn read(read: &Reader<'_>, sync: Sync) -> Result<Option<ClusterConfig>, ConfigError> {
    let token = token(read)?;
    let search = search(read)?;
    let seeds = if search.is_some() { Vec::new() } else { seeds(read, token.as_ref())? };
    let kept = PathBuf::from(read.text("data").expect("it has a default").0).join(SECRET_FILE);
    let number = read.text("node-id");
    if seeds.is_empty() && search.is_none() && token.is_none() && !(number.is_some() && kept.exists()) {
        let is_given = |name| read.text(name).is_some_and(|(text, _)| !text.is_empty());
        let is_meant = number.is_some() && (is_given("cluster-secret") || is_given("cluster-secret-file"));
        // Other software sets variables of the name NODE_ID too.
        return match number.filter(|(_, source)| source != "NODE_ID") {
            None if is_meant => Err(ConfigError::Cluster(
                "the secret of a cluster alone does not lead there: give --seeds with the addresses of all nodes too, or leave it out",
            )),
            None => Ok(None),
            Some(given) => {
                let wanted = "without seeds this server is on its own: give --seeds with the addresses of all nodes too, or a token with --cluster-token";
                Reader::wrong("node-id", given, wanted.to_owned())
            }
        };
    }
    if number.is_none() {
        let why = "seeds or a token make this server a node of a cluster: give it a number of its own too, with --node-id";
        return Err(ConfigError::Cluster(why));
    }
    if sync != Sync::Always {
        let why = "a node of a cluster may not lose what it acknowledged to the others: leave out sync and preset, or give sync = always";
        return Err(ConfigError::Cluster(why));
    }
    let bootstraps = read.bool("bootstrap")?;
    if (bootstraps || search.is_some()) && token.is_some() {
        let why = "a token leads into a cluster that is there: leave it out, or bootstrap and seeds by broadcast or DNS";
        return Err(ConfigError::Cluster(why));
    }
    let node = NodeId(read.count("node-id")? as u16);
    // The others would not wait for a founder with another number, and found a cluster beside it.
    if bootstraps && search.as_ref().is_some_and(|search| node.0 > search.initial_nodes) {
        let why = "with seeds by broadcast or DNS the nodes 1 to N found the cluster: give the server with objects --node-id 1";
        return Err(ConfigError::Cluster(why));
    }
    let (secret, secret_file) = secret(read, kept, token.as_ref())?;
    Ok(Some(ClusterConfig {
        node,
        seeds,
        listen: listen(read, search.as_ref(), token.as_ref())?,
        search,
        is_witness: read.bool("witness")?,
        zone: read.text("zone").map(|(zone, _)| zone).unwrap_or_default(),
        weight: read.count("weight")? as u16,
        bootstraps,
        rebalance_bytes_per_s: read.size("rebalance-rate")?.expect("it has a default"),
        secret,
        secret_file,
        token,
    }))
}

fn token(read: &Reader<'_>) -> Result<Option<JoinToken>, ConfigError> {
    const NAME: &str = "cluster-token";
    let given = read.text(NAME).filter(|(text, _)| !text.is_empty());
    let Some((text, source)) = given else { return Ok(None) };
    let wrong = |wanted: &str| Reader::wrong(NAME, ("...".to_owned(), source), wanted.to_owned());
    JoinToken::parse(&text).map_or_else(wrong, |token| Ok(Some(token)))
}

/// The address of the node port. One that only this machine reaches is refused when the nodes of the token are on others; when they are searched for, when
/// nobody asked for it.
fn listen(
    read: &Reader<'_>,
    search: Option<&Search>,
    token: Option<&JoinToken>,
) -> Result<SocketAddr, ConfigError> {
    const NAME: &str = "node-listen";
    let address = read.address(NAME)?;
    let given = read.text(NAME).expect("it has a default");
    let broadcasts = search.is_some_and(|search| search.method == Discovery::Broadcast);
    if broadcasts && address.is_ipv6() && !address.ip().is_unspecified() {
        return Reader::wrong(NAME, given, "IPv6 has no broadcasts: give an address of IPv4".to_owned());
    }
    let is_here = |node: &String| node.parse().is_ok_and(|node: SocketAddr| node.ip().is_loopback());
    let is_apart = token.is_some_and(|token| !token.nodes.iter().any(is_here));
    if address.ip().is_loopback() && (is_apart || search.is_some() && given.1 == DEFAULT) {
        let wanted =
            "the other nodes do not reach this machine there: give 0.0.0.0:7000, or an address of its own";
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

/// The search that the seeds ask for; `None` when they are addresses.
fn search(read: &Reader<'_>) -> Result<Option<Search>, ConfigError> {
    let (seeds, source) = given_seeds(read);
    let is_search = |seed: &String| match seed.split_once(':').unwrap_or((seed, "")) {
        // In a list of addresses a machine may be called like this.
        (DNS, rest) => seeds.len() == 1 || rest.parse::<u16>().is_err(),
        (first, _) => first == BROADCAST,
    };
    if !seeds.iter().any(is_search) {
        return Ok(None);
    }
    match parse_search(&seeds[0]) {
        Some(search) if seeds.len() == 1 && usize::from(search.initial_nodes) >= NODES_MIN => {
            Ok(Some(search))
        }
        _ => {
            let wanted = format!(
                "give {BROADCAST}:{NODES_MIN} or {DNS}:{NODES_MIN}:NAME and nothing else when the nodes 1 to {NODES_MIN} are to found the cluster, or a greater number; the port is that of node-listen"
            );
            Reader::wrong("seeds", (seeds.join(","), source), wanted)
        }
    }
}

/// Reads `broadcast:N` or `dns:N:NAME`.
fn parse_search(seed: &str) -> Option<Search> {
    let (initial_nodes, method) = match seed.split(':').collect::<Vec<_>>()[..] {
        [BROADCAST, initial_nodes] => (initial_nodes, Discovery::Broadcast),
        [DNS, initial_nodes, name] if !name.is_empty() => (initial_nodes, Discovery::Dns(name.into())),
        _ => return None,
    };
    Some(Search { initial_nodes: initial_nodes.parse().ok()?, method })
}

/// The seeds of the options, and those of a token.
fn seeds(read: &Reader<'_>, token: Option<&JoinToken>) -> Result<Vec<String>, ConfigError> {
    const NAME: &str = "seeds";
    let (mut seeds, source) = given_seeds(read);
    let has_port = |seed: &&String| {
        seed.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
    };
    if let Some(wrong) = seeds.iter().find(|seed| !has_port(seed)) {
        let wanted =
            "give host:port of each node, such as 10.0.0.1:7000,10.0.0.2:7000,10.0.0.3:7000".to_owned();
        return Reader::wrong(NAME, (wrong.clone(), source), wanted);
    }
    if let Some(token) = token {
        seeds.extend(token.nodes.iter().filter(|node| !seeds.contains(node)).cloned().collect::<Vec<_>>());
        return Ok(seeds);
    }
    if !seeds.is_empty() && seeds.iter().collect::<BTreeSet<_>>().len() < seeds.len().max(NODES_MIN) {
        let wanted = format!(
            "give {NODES_MIN} or more different nodes, this one too: fewer could not go on when one of them dies; for one name with the addresses of all, give {DNS}:{NODES_MIN}:NAME"
        );
        return Reader::wrong(NAME, (seeds.join(","), source), wanted);
    }
    Ok(seeds)
}

/// The secret of the cluster and the file that has it: from the options, else from the file `kept` of the data directory. `None` while the node has
/// only a token.
fn secret(
    read: &Reader<'_>,
    kept: PathBuf,
    token: Option<&JoinToken>,
) -> Result<(Option<Secret>, Option<PathBuf>), ConfigError> {
    let of_file = |path: &PathBuf| match std::fs::read_to_string(path) {
        Ok(text) => checked(text.trim(), "cluster-secret-file", path.display().to_string()),
        Err(error) => Err(ConfigError::File { path: path.clone(), error }),
    };
    let file = read.text("cluster-secret-file").map(|(path, _)| PathBuf::from(path));
    let given = match (read.text("cluster-secret"), &file) {
        (Some((text, source)), None) => Some(checked(&text, "cluster-secret", source)?),
        (None, file) => file.as_ref().map(of_file).transpose()?,
        (Some(_), Some(_)) => {
            return Err(ConfigError::Cluster("give cluster-secret or cluster-secret-file, not both"));
        }
    };
    let kept = kept.exists().then_some(kept);
    let found = kept.as_ref().map(of_file).transpose()?;
    let file = file.or(kept.filter(|_| given.is_none()));
    let are_two = given.is_some() && found.is_some() && given != found;
    let secret = given.or(found);
    let why = match (&secret, token) {
        _ if are_two => {
            "the data directory has another secret, which this node got for a token: leave out cluster-secret, or delete cluster.secret there if all nodes get a new one"
        }
        (Some(secret), Some(token)) if !token.matches_secret(secret) => {
            "the token is of another cluster than the secret of this node: leave out the token, or give an empty data directory and no secret to join that one"
        }
        (None, None) => {
            "without a secret anybody could join the cluster: write one with `openssl rand -hex 32`, and give its file to all nodes with --cluster-secret-file; or join a cluster that is there with --cluster-token"
        }
        _ => return Ok((secret, file)),
    };
    Err(ConfigError::Cluster(why))
}

/// The secret in a text that came from `source`, if it is long enough.
fn checked(text: &str, name: &'static str, source: String) -> Result<Secret, ConfigError> {
    if text.len() >= SECRET_BYTES_MIN && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(Secret(text.to_owned()));
    }
    let wanted = "give 32 random bytes, such as the 64 digits that `openssl rand -hex 32` writes".to_owned();
    Reader::wrong(name, ("...".to_owned(), source), wanted)
}
