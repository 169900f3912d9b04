//! Errors that keep a node from joining its cluster.

use stria_peer::join::RedeemError;
use stria_placement::NodeId;
use stria_supervisor::bootstrap::BootstrapError;

/// The reason why a node cannot be part of its cluster. Each message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The data directory belongs to a standalone server, and `--bootstrap` is not set.
    #[error(
        "this data directory belongs to a standalone server; pass --bootstrap true to start a cluster with its objects, or use an empty --data directory to join one"
    )]
    StandaloneStore,
    /// The data directory belongs to a cluster node, but no cluster options are set.
    #[error(
        "this data directory belongs to node {0} of a cluster and cannot run standalone; pass --node-id {0}, and --seeds unless the node joined with a token"
    )]
    MissingClusterOptions(NodeId),
    /// Neither the options nor the cluster map give the address of any other node.
    #[error(
        "no addresses of other nodes are known; pass a join token with --cluster-token, or list all nodes with --seeds"
    )]
    NoPeerAddresses,
    /// The data directory was copied from a node that had not been shut down cleanly.
    #[error(
        "this data directory is a copy of node {0}, taken while it was running or after a crash, and may lack acknowledged writes; start the original, or start a replacement with a new node id and an empty data directory, then run `stria cluster remove-node {0}`"
    )]
    CopiedDataDirectory(NodeId),
    /// The data directory belongs to another node id than `--node-id`.
    #[error(
        "this data directory belongs to node {0}; pass --node-id {0} or use another --data directory. If the cluster rejected that id at the first start, empty the directory"
    )]
    WrongNodeId(NodeId),
    /// A new cluster would be created with a secret that can be guessed.
    #[error(
        "the secret of a new cluster must be 32 random bytes in hex or base64; generate one with `openssl rand -hex 32`. To join an existing cluster that has this secret, start its other nodes first"
    )]
    WeakSecret,
    /// The join token could not be redeemed.
    #[error(transparent)]
    Token(#[from] RedeemError),
    /// The node conflicts with its peers or with the cluster map.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
}
