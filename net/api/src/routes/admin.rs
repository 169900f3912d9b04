//! The routes of the admin port. Requests are signed for the service [`SERVICE`](crate::SERVICE).
//!
//! A *local* client has connected to the port's [Unix socket](crate::socket_names), as the server's
//! own user or as the superuser. No address is trusted, because a proxy or a port forward can give
//! one to any client. A local client that signs a request gives up that trust.

use serde_json::Value;

use self::Access::{Local, LocalRoot, Lock, Maintain, Manage, Metrics, Public, Root, View, ViewKeys};
use super::Opaque;
use crate::{
    cluster::*, drives::*, erasure::*, history::*, latency::*, operations::*, recovery::*, server::*, top::*,
};

/// The action that allows reading the status, metrics and usage of the whole cluster.
pub const VIEW_CLUSTER: &str = "stria:ViewCluster";
/// The action that allows cluster commands, scrubs and profiles.
pub const MANAGE_CLUSTER: &str = "stria:ManageCluster";
/// The action that allows using a lock.
pub const USE_LOCK: &str = "stria:UseLock";

/// The permission that a route needs. Root's signature satisfies all but [`Access::LocalRoot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// None.
    Public,
    /// That of [`Access::View`], or the metrics token. None if the server has no token.
    Metrics,
    /// A local client, or [`VIEW_CLUSTER`].
    View,
    /// [`VIEW_CLUSTER`], because the response names objects.
    ViewKeys,
    /// A local client, or [`MANAGE_CLUSTER`].
    Maintain,
    /// [`MANAGE_CLUSTER`]. The cluster records the signature, so a local client needs one too.
    Manage,
    /// [`USE_LOCK`] on the lock in the path, in any account.
    Lock,
    /// A local client.
    Local,
    /// Root's signature.
    Root,
    /// Root's signature from a local client.
    LocalRoot,
}

impl Access {
    /// Returns the action on the cluster with which a policy of the operator's account grants it.
    #[must_use]
    pub fn cluster_action(self) -> Option<&'static str> {
        match self {
            Metrics | View | ViewKeys => Some(VIEW_CLUSTER),
            Maintain | Manage => Some(MANAGE_CLUSTER),
            Public | Lock | Local | Root | LocalRoot => None,
        }
    }

    /// Returns whether a local client has it without a signature.
    #[must_use]
    pub fn admits_local_clients(self) -> bool {
        match self {
            Public | Metrics | View | Maintain | Local => true,
            ViewKeys | Manage | Lock | Root | LocalRoot => false,
        }
    }
}

routes! {
    /// Says whether the server should receive requests. The status is 503 if not.
    GetHealth: GET "/health", Public, Denials, () => Health;
    /// Returns the metrics for Prometheus.
    GetMetrics: GET "/metrics" | "/metrics/prometheus", Metrics, Denials, () => String;
    /// Shows the space usage of volumes and buckets.
    GetUsage: GET "/usage", View, Denials, () => Usage;
    /// Samples all counters and hot spots.
    GetTop: GET "/top", View, Denials, () => Sample;
    /// Shows the load of the whole cluster during the last hour.
    GetHistory: GET "/history", View, Denials, () => LoadHistory;
    /// Lists the background work.
    ListJobs: GET "/jobs", View, Denials, () => JobList;
    /// Shows the progress and the findings of scrubs.
    GetScrub: GET "/scrub", View, Denials, () => ScrubStatus;
    /// Starts a shallow scrub.
    StartShallowScrub: POST "/scrub/shallow" | "/scrub/light", Maintain, Always, () => String;
    /// Starts a deep scrub.
    StartDeepScrub: POST "/scrub/deep", Maintain, Always, () => String;
    /// Pauses the deep scrub.
    PauseScrub: POST "/scrub/pause", Maintain, Always, () => String;
    /// Resumes the deep scrub.
    ResumeScrub: POST "/scrub/resume", Maintain, Always, () => String;
    /// Withdraws the failures of the start's declarations, after `stria apply` has succeeded.
    ConfirmDeclarations: POST "/declarations/applied", Maintain, Always, () => String;
    /// Records latencies. The response is JSON with `format=json`.
    RecordLatencies: GET "/debug/latency" ? "secs" & "core" & "format",
        Maintain, Always, () => LatencyReport;
    /// Records a CPU profile.
    RecordCpuProfile: GET "/debug/flame" ? "secs" & "core" & "format", Maintain, Always, () => Opaque;
    /// Waits until the write of a receipt is durable.
    WaitForWrite: GET "/wait" ? "lsn", Local, Denials, () => String;
    /// Serves reads without a quorum.
    EnableStaleReads: POST "/read-only/on", LocalRoot, Always, () => String;
    /// Stops serving reads without a quorum.
    DisableStaleReads: POST "/read-only/off", LocalRoot, Always, () => String;

    /// Lists the drives of a server that has several.
    ListDrives: GET "/drives", View, Denials, () => Vec<DriveStatus>;
    /// Formats an empty drive as a new node.
    AddDrive: POST "/drives/add" ? "drives" & "node", Root, Always, () => String;
    /// Moves the data of a drive to the others.
    RemoveDrive: POST "/drives/remove" ? "drives" & "node", Root, Always, () => String;
    /// Formats an empty drive in place of a failed one.
    ReplaceDrive: POST "/drives/replace" ? "drives" & "node", Root, Always, () => String;

    /// Says whether the cluster has a leader and all PGs serve. The status is 503 if not.
    GetClusterHealth: GET "/cluster/health", Public, Denials, () => ClusterHealth;
    /// Shows the state of the cluster.
    GetClusterStatus: GET "/cluster/status", View, Denials, () => ClusterStatus;
    /// Lists the nodes.
    ListNodes: GET "/cluster/nodes" | "/cluster/members", View, Denials, () => Vec<NodeStatus>;
    /// Shows one node.
    GetNode: GET "/cluster/nodes/{node}" | "/cluster/metrics/nodes/{node}", View, Denials, () => NodeStatus;
    /// Shows the Raft leader. The status is 503 if there is none.
    GetLeader: GET "/cluster/leader", View, Denials, () => Option<NodeStatus>;
    /// Lists all nodes with the quorums that need them.
    GetMembership: GET "/cluster/membership", View, Denials, () => Membership;
    /// Says whether rebalancing is paused.
    GetMaintenance: GET "/cluster/maintenance" | "/cluster/maintenance/status",
        View, Denials, () => MaintenanceStatus;
    /// Returns the fields of the status about rebalancing.
    GetRebalance: GET "/cluster/rebalance/status", View, Denials, () => Value;
    /// Returns the fields of the status about replicas and space.
    GetClusterMetrics: GET "/cluster/metrics", View, Denials, () => Value;
    /// Returns those about replicas.
    GetReplicationMetrics: GET "/cluster/metrics/replication", View, Denials, () => Value;
    /// Returns those about space.
    GetStorageMetrics: GET "/cluster/metrics/storage", View, Denials, () => Value;
    /// Shows a placement group and its replicas.
    GetPg: GET "/cluster/pgs/{pg}", View, Denials, () => PgDetail;
    /// Shows where a key is stored.
    GetPlacement: GET "/cluster/placement" ? "bucket" & "key", View, Denials, () => ObjectPlacement;
    /// Lists the erasure-coded objects that cannot be read.
    GetDamage: GET "/cluster/damage", ViewKeys, Denials, () => Damage;
    /// Shows the settings of the cluster.
    GetSettings: GET "/cluster/settings", View, Denials, () => ClusterSettings;
    /// Shows the progress of an upgrade.
    GetUpgrade: GET "/cluster/upgrade", View, Denials, () => UpgradeStatus;
    /// Shows the erasure coding of a bucket.
    GetBucketErasure: GET "/cluster/buckets/{bucket}", View, Denials, () => BucketErasureStatus;
    /// Shows the PGs of a bucket, and the progress of a resharding.
    GetSharding: GET "/cluster/reshard/{bucket}", View, Denials, () => BucketSharding;
    /// Says whether the cluster serves without a host or drive. The status is 412 if not.
    CheckOkToStop: GET "/cluster/ok-to-stop" ? "target", View, Denials, () => String;
    /// Predicts the effect of adding nodes.
    PlanAddNode: GET "/cluster/plan/add-node" ? "count" & "location" & "weight",
        View, Denials, () => ChangePlan;
    /// Predicts the effect of removing nodes.
    PlanRemoveNode: GET "/cluster/plan/remove-node" ? "node", View, Denials, () => ChangePlan;
    /// Predicts the effect of a setting.
    PlanSetting: GET "/cluster/plan/settings/{name}" ? "value", View, Denials, () => ChangePlan;
    /// Says what a disaster recovery would lose.
    PlanRecovery: GET "/cluster/recover" ? "lost", View, Denials, () => RecoveryReport;

    /// Moves the primaries off a node.
    DrainNode: POST "/cluster/nodes/{node}/drain", Manage, Always, () => String;
    /// Returns a node to service.
    ActivateNode: POST "/cluster/nodes/{node}/activate", Manage, Always, () => String;
    /// Rebuilds the replicas of a node that is down, without waiting.
    MarkNodeOut: POST "/cluster/nodes/{node}/out", Manage, Always, () => String;
    /// Removes a node, after its data has been copied.
    RemoveNode: DELETE "/cluster/nodes/{node}", Manage, Always, () => String;
    /// Does the same as `RemoveNode`.
    DecommissionNode: POST "/cluster/nodes/{node}/decommission" | "/cluster/leave" ? "node",
        Manage, Always, () => String;
    /// Pauses rebalancing.
    PauseRebalance: POST "/cluster/maintenance/enable" | "/cluster/rebalance/cancel",
        Manage, Always, () => String;
    /// Resumes rebalancing.
    ResumeRebalance: POST "/cluster/maintenance/disable" | "/cluster/rebalance",
        Manage, Always, () => String;
    /// Changes a setting of the cluster.
    ChangeSetting: POST "/cluster/settings/{name}" ? "value", Manage, Always, () => String;
    /// Changes the erasure coding of a bucket.
    SetBucketErasure: POST "/cluster/buckets/{bucket}" ? "profile" & "threshold" & "reencode",
        Manage, Always, () => String;
    /// Begins or cancels a resharding.
    Reshard: POST "/cluster/reshard/{bucket}" ? "pgs" & "cancel",
        Manage, Always, () => Option<BucketSharding>;
    /// Keeps an upgrade from being finalized.
    HoldUpgrade: POST "/cluster/upgrade/hold", Manage, Always, () => String;
    /// Finalizes an upgrade.
    FinalizeUpgrade: POST "/cluster/upgrade/finalize", Manage, Always, () => String;
    /// Gives up lost nodes, and restarts the PGs that have no quorum.
    Recover: POST "/cluster/recover" ? "lost", Root, Always, () => RecoveryReport;
    /// Lets recovered PGs accept writes.
    ResumeRecovery: POST "/cluster/recover/resume", Root, Always, () => String;
    /// Issues a join token.
    CreateToken: POST "/cluster/token" | "/cluster/join", LocalRoot, Always, () => JoinTokenResponse;

    /// Lists the locks of the account. `/-/locks` on the S3 port has the same routes.
    ListLocks: GET "/cluster/locks" | "/cluster/locks/", Lock, Denials, () => Vec<LockStatus>;
    /// Shows the holders and waiters of a lock.
    GetLock: GET "/cluster/locks/{lock}" ? "account", Lock, Denials, () => LockStatus;
    /// Acquires a lock, or joins its queue.
    AcquireLock: POST "/cluster/locks/{lock}" ? "owner" & "lease" & "wait" & "slots" & "parties",
        Lock, Always, () => LockRequestStatus;
    /// Renews a lease, or keeps waiting.
    RenewLock: PUT "/cluster/locks/{lock}/{ticket}" ? "wait", Lock, Always, () => LockRequestStatus;
    /// Releases a lock.
    ReleaseLock: DELETE "/cluster/locks/{lock}/{ticket}" ? "account", Lock, Always, () => String;
}
