//! The routes of the management API.
//!
//! The columns are the name, the port, the method, the paths with their query parameters, the
//! access, the audit class, and the types of the request and the response. Only Stria's own
//! programs exchange the messages of an `internal` row, so the OpenAPI document just names them.

use stria_meta::services::SitePosition;
use stria_s3::Op;

use super::{
    Access::*, Audit, CREATE_SNAPSHOT, Call, Done, MANAGE_HISTORY, MANAGE_REMOTE, Opaque, Port, Route,
    USE_REMOTE,
};
use crate::{
    backup::*, cluster::*, drives::*, erasure::*, history::*, latency::*, link::*, operations::*,
    recovery::*, remotes::*, server::*, sites::*, snapshots::*, status_parts::*, tiers::*, top::*,
};

routes! {
    /// Says whether the server should receive requests. The status is 503 if not.
    GetHealth: Admin GET "/health", Public, Denials, () => Health;
    /// Returns the metrics for Prometheus.
    GetMetrics: Admin GET "/metrics" | "/metrics/prometheus", Metrics, Denials, () => String;
    /// Shows the space usage of volumes and buckets.
    GetUsage: Admin GET "/usage", View, Denials, () => Usage;
    /// Samples all counters and hot spots.
    GetTop: Admin GET "/top", View, Denials, () => Sample;
    /// Shows the load of the whole cluster during the last hour.
    GetHistory: Admin GET "/history", View, Denials, () => LoadHistory;
    /// Lists the background work.
    ListJobs: Admin GET "/jobs", View, Denials, () => JobList;
    /// Shows the progress and the findings of scrubs.
    GetScrub: Admin GET "/scrub", View, Denials, () => ScrubStatus;
    /// Starts a shallow scrub.
    StartShallowScrub: Admin POST "/scrub/shallow", Maintain, Always, () => String;
    /// Starts a deep scrub.
    StartDeepScrub: Admin POST "/scrub/deep", Maintain, Always, () => String;
    /// Pauses the deep scrub.
    PauseScrub: Admin POST "/scrub/pause", Maintain, Always, () => String;
    /// Resumes the deep scrub.
    ResumeScrub: Admin POST "/scrub/resume", Maintain, Always, () => String;
    /// Withdraws the failures of the start's declarations, after `stria apply` has succeeded.
    ConfirmDeclarations: Admin POST "/declarations/applied", Maintain, Always, () => String;
    /// Records latencies. The response is JSON with `format=json`.
    RecordLatencies: Admin GET "/debug/latency" ? "secs" & "core" & "format",
        Maintain, Always, () => LatencyReport;
    /// Records a CPU profile.
    RecordCpuProfile: Admin GET "/debug/flame" ? "secs" & "core" & "format", Maintain, Always, () => Opaque;
    /// Waits until the write of a receipt is durable.
    WaitForWrite: Admin GET "/wait" ? "lsn", Local, Denials, () => String;
    /// Serves reads without a quorum.
    EnableStaleReads: Admin POST "/read-only/on", LocalRoot, Always, () => String;
    /// Stops serving reads without a quorum.
    DisableStaleReads: Admin POST "/read-only/off", LocalRoot, Always, () => String;

    /// Lists the drives of a server that has several.
    ListDrives: Admin GET "/drives", View, Denials, () => Vec<LocalDriveStatus>;
    /// Formats an empty drive and adds it to the cluster.
    AddDrive: Admin POST "/drives/add" ? "drives" & "node", Root, Always, () => String;
    /// Moves the data of a drive to the others.
    RemoveDrive: Admin POST "/drives/remove" ? "drives" & "node", Root, Always, () => String;
    /// Formats an empty drive in place of a failed one.
    ReplaceDrive: Admin POST "/drives/replace" ? "drives" & "node", Root, Always, () => String;

    /// Says whether the cluster has a leader and all PGs serve. The status is 503 if not.
    GetClusterHealth: Admin GET "/cluster/health", Public, Denials, () => ClusterHealth;
    /// Shows the state of the cluster.
    GetClusterStatus: Admin GET "/cluster/status", View, Denials, () => ClusterStatus;
    /// Lists the drives of all hosts.
    ListClusterDrives: Admin GET "/cluster/nodes" | "/cluster/members", View, Denials, () => Vec<DriveStatus>;
    /// Shows one drive.
    GetClusterDrive: Admin GET "/cluster/nodes/{node}" | "/cluster/metrics/nodes/{node}",
        View, Denials, () => DriveStatus;
    /// Shows the Raft leader. The status is 503 if there is none.
    GetLeader: Admin GET "/cluster/leader", View, Denials, () => Option<DriveStatus>;
    /// Lists all drives with the quorums that need them.
    GetMembership: Admin GET "/cluster/membership", View, Denials, () => Membership;
    /// Says whether rebalancing is paused.
    GetMaintenance: Admin GET "/cluster/maintenance" | "/cluster/maintenance/status",
        View, Denials, () => MaintenanceStatus;
    /// Returns the fields of the status about rebalancing.
    GetRebalance: Admin GET "/cluster/rebalance/status", View, Denials, () => RebalanceStatus;
    /// Returns the fields of the status about replicas and space.
    GetClusterMetrics: Admin GET "/cluster/metrics", View, Denials, () => ClusterMetrics;
    /// Returns those about replicas.
    GetReplicationMetrics: Admin GET "/cluster/metrics/replication", View, Denials, () => ReplicationMetrics;
    /// Returns those about space.
    GetStorageMetrics: Admin GET "/cluster/metrics/storage", View, Denials, () => StorageMetrics;
    /// Shows a placement group and its replicas.
    GetPg: Admin GET "/cluster/pgs/{pg}", View, Denials, () => PgDetail;
    /// Shows where a key is stored.
    GetPlacement: Admin GET "/cluster/placement" ? "bucket" & "key", View, Denials, () => ObjectPlacement;
    /// Lists the erasure-coded objects that cannot be read.
    GetDamage: Admin GET "/cluster/damage", ViewKeys, Denials, () => Damage;
    /// Shows the settings of the cluster.
    GetSettings: Admin GET "/cluster/settings", View, Denials, () => ClusterSettings;
    /// Shows the progress of an upgrade.
    GetUpgrade: Admin GET "/cluster/upgrade", View, Denials, () => UpgradeStatus;
    /// Shows the erasure coding of a bucket.
    GetBucketErasure: Admin GET "/cluster/buckets/{bucket}", View, Denials, () => BucketErasureStatus;
    /// Shows the PGs of a bucket, and the progress of a resharding.
    GetSharding: Admin GET "/cluster/reshard/{bucket}", View, Denials, () => BucketSharding;
    /// Says whether the cluster serves without a host or drive. The status is 412 if not.
    CheckOkToStop: Admin GET "/cluster/ok-to-stop" ? "target", View, Denials, () => String;
    /// Predicts the effect of adding drives.
    PlanAddDrive: Admin GET "/cluster/plan/add-node" ? "count" & "location" & "weight",
        View, Denials, () => ChangePlan;
    /// Predicts the effect of removing drives.
    PlanRemoveDrive: Admin GET "/cluster/plan/remove-node" ? "node", View, Denials, () => ChangePlan;
    /// Predicts the effect of a setting.
    PlanSetting: Admin GET "/cluster/plan/settings/{name}" ? "value", View, Denials, () => ChangePlan;
    /// Says what a disaster recovery would lose.
    PlanRecovery: Admin GET "/cluster/recover" ? "lost", View, Denials, () => RecoveryReport;

    /// Moves the primaries off a drive.
    DrainDrive: Admin POST "/cluster/nodes/{node}/drain", Manage, Always, () => String;
    /// Returns a drive to service.
    ActivateDrive: Admin POST "/cluster/nodes/{node}/activate", Manage, Always, () => String;
    /// Rebuilds the replicas of a drive that is down, without waiting.
    MarkDriveOut: Admin POST "/cluster/nodes/{node}/out", Manage, Always, () => String;
    /// Removes a drive, after its data has been copied.
    RemoveClusterDrive: Admin DELETE "/cluster/nodes/{node}", Manage, Always, () => String;
    /// Does the same as `RemoveClusterDrive`.
    DecommissionDrive: Admin POST "/cluster/nodes/{node}/decommission" | "/cluster/leave" ? "node",
        Manage, Always, () => String;
    /// Pauses rebalancing.
    PauseRebalance: Admin POST "/cluster/maintenance/enable" | "/cluster/rebalance/cancel",
        Manage, Always, () => String;
    /// Resumes rebalancing.
    ResumeRebalance: Admin POST "/cluster/maintenance/disable" | "/cluster/rebalance",
        Manage, Always, () => String;
    /// Pauses all work that moves or deletes data, so that the drives can be copied.
    BeginHold: Admin POST "/cluster/hold" ? "seconds" & "writes", Manage, Always, () => HoldStatus;
    /// Ends a hold. The status is 409 if it has expired.
    ReleaseHold: Admin POST "/cluster/hold/release" ? "id", Manage, Always, () => String;
    /// Measures the links from this host to all others. The status is 409 during another test.
    TestLinks: Admin POST "/cluster/link-test" ? "milliseconds", Manage, Always, () => Vec<HostLink>;
    /// Changes a setting of the cluster.
    ChangeSetting: Admin POST "/cluster/settings/{name}" ? "value", Manage, Always, () => String;
    /// Changes the erasure coding of a bucket.
    SetBucketErasure: Admin POST "/cluster/buckets/{bucket}" ? "profile" & "threshold" & "packing" & "reencode" & "compact",
        Manage, Always, () => String;
    /// Begins or cancels a resharding.
    Reshard: Admin POST "/cluster/reshard/{bucket}" ? "pgs" & "cancel",
        Manage, Always, () => Option<BucketSharding>;
    /// Keeps an upgrade from being finalized.
    HoldUpgrade: Admin POST "/cluster/upgrade/hold", Manage, Always, () => String;
    /// Finalizes an upgrade.
    FinalizeUpgrade: Admin POST "/cluster/upgrade/finalize", Manage, Always, () => String;
    /// Gives up lost drives, and restarts the PGs that have no quorum.
    Recover: Admin POST "/cluster/recover" ? "lost", Root, Always, () => RecoveryReport;
    /// Shows what a server that was started with `--from-copies` would recover.
    PlanCopiesRecovery: Admin GET "/cluster/recover/copies" ? "lost", LocalRoot, Denials, () => CopiesReport;
    /// Recovers the store from the copies, and lets all waiting hosts start.
    RecoverFromCopies: Admin POST "/cluster/recover/copies" ? "lost", LocalRoot, Always, () => CopiesReport;
    /// Lets recovered PGs accept writes.
    ResumeRecovery: Admin POST "/cluster/recover/resume", Root, Always, () => String;
    /// Issues a join token.
    CreateToken: Admin POST "/cluster/token" | "/cluster/join", LocalRoot, Always, () => JoinTokenResponse;

    /// Lists the locks of the account. `/-/locks` on the S3 port has the same routes.
    ListLocks: Admin GET "/cluster/locks" | "/cluster/locks/", Lock, Denials, () => Vec<LockStatus>;
    /// Shows the holders and waiters of a lock.
    GetLock: Admin GET "/cluster/locks/{lock}" ? "account", Lock, Denials, () => LockStatus;
    /// Acquires a lock, or joins its queue.
    AcquireLock: Admin POST "/cluster/locks/{lock}" ? "owner" & "lease" & "wait" & "slots" & "parties",
        Lock, Always, () => LockRequestStatus;
    /// Renews a lease, or keeps waiting.
    RenewLock: Admin PUT "/cluster/locks/{lock}/{ticket}" ? "wait", Lock, Always, () => LockRequestStatus;
    /// Releases a lock.
    ReleaseLock: Admin DELETE "/cluster/locks/{lock}/{ticket}" ? "account", Lock, Always, () => String;

    /// Identifies the product.
    Hello: S3 GET "/-/v1/hello", Public, Denials, () => Greeting;
    /// Redeems an authorization code for the console, with the secret of `--oidc-client`.
    RedeemCode: S3 POST "/-/v1/oidc/token", Public, Denials, AuthorizationGrant => IdToken;

    /// Lists the account's remotes and the shared ones.
    ListRemotes: S3 GET "/-/v1/remotes", EachRemote(&[MANAGE_REMOTE, USE_REMOTE]), Denials, () => RemoteList;
    /// Adds a remote, or replaces its settings and keeps its queues.
    PutRemote: S3 PUT "/-/v1/remotes/{remote}", Remote, Always, RemoteSettings => RemoteStatus;
    /// Removes a remote. Without `force`, it must have no rules or jobs.
    DeleteRemote: S3 DELETE "/-/v1/remotes/{remote}" ? "force", Remote, Always, () => Done;
    /// Sends `s3:TestEvent`, or checks the credentials.
    TestRemote: S3 POST "/-/v1/remotes/{remote}/test", Remote, Always, () => TestResult;
    /// Stops deliveries. Jobs accumulate meanwhile.
    PauseRemote: S3 POST "/-/v1/remotes/{remote}/pause", Remote, Always, () => Done;
    /// Continues deliveries.
    ResumeRemote: S3 POST "/-/v1/remotes/{remote}/resume", Remote, Always, () => Done;

    /// Lists the queues of the account's buckets.
    ListQueues: S3 GET "/-/v1/queues" ? "bucket", EachRemote(&[MANAGE_REMOTE]), Denials, () => QueueList;
    /// Lists the jobs that are next.
    ListPending: S3 GET "/-/v1/queues/{bucket}/{remote}/pending", Remote, Denials, () => PendingEntries;
    /// Moves the pending jobs to the failed list.
    SkipPending: S3 DELETE "/-/v1/queues/{bucket}/{remote}/pending", Remote, Always, () => EntryCount;
    /// Lists the failed jobs.
    ListFailed: S3 GET "/-/v1/queues/{bucket}/{remote}/failed", Remote, Denials, () => FailedEntries;
    /// Queues the failed jobs again.
    RetryFailed: S3 POST "/-/v1/queues/{bucket}/{remote}/failed", Remote, Always, () => EntryCount;
    /// Discards the failed jobs.
    PurgeFailed: S3 DELETE "/-/v1/queues/{bucket}/{remote}/failed", Remote, Always, () => EntryCount;

    /// Enables a change feed.
    EnableChanges: S3 PUT "/-/v1/changes/{bucket}",
        Bucket(Op::PutBucketNotificationConfiguration), Always, ChangeFeedSettings => ChangeFeedSettings;
    /// Disables a change feed, and drops its changes.
    DisableChanges: S3 DELETE "/-/v1/changes/{bucket}",
        Bucket(Op::PutBucketNotificationConfiguration), Always, () => ChangeFeedSettings;
    /// Sends all versions that match a bucket's rules again.
    ResyncBucket: S3 POST "/-/v1/replication/{bucket}/resync",
        Bucket(Op::PutBucketReplication), Always, () => Done;
    /// Lists the next steps of a rollback to the time `to`, in seconds since 1970, or to a
    /// `snapshot`. With `into`, they fill another bucket, and delete nothing. With `exact`,
    /// `prefix` is a whole key.
    PlanUndo: S3 GET "/-/v1/undo/{bucket}" ? "to" & "snapshot" & "into" & "prefix" & "exact" & "after" & "allow-wider-access",
        Bucket(Op::ListObjectVersions), Denials, () => UndoPlan;
    /// Makes a copy of a version the current object, unless that is the same already. It also needs
    /// the permissions to read the version and to write the copy. The other parameters are those of
    /// the plan.
    RevertObject: S3 POST "/-/v1/revert/{bucket}/{key+}" ? "versionId" & "to" & "snapshot" & "into" & "allow-wider-access" & "dry-run",
        Bucket(Op::ListObjectVersions), Always, () => Reversion;
    /// Lists the buckets that have an undelete window, snapshots or history.
    ListHistory: S3 GET "/-/v1/history", Root, Denials, () => HistoryList;
    /// Sets the undelete window of new buckets.
    SetDefaultWindow: S3 PUT "/-/v1/history", Root, Always, DefaultWindow => DefaultWindow;
    /// Shows the undelete window, the schedule and the snapshots of a bucket, and their space.
    GetBucketHistory: S3 GET "/-/v1/history/{bucket}", History, Denials, () => HistoryStatus;
    /// Sets the undelete window of a bucket.
    SetWindow: S3 PUT "/-/v1/history/{bucket}/window",
        OwnBucket(MANAGE_HISTORY), Always, WindowSettings => WindowSettings;
    /// Sets the snapshot schedule of a bucket.
    SetSchedule: S3 PUT "/-/v1/history/{bucket}/schedule",
        OwnBucket(MANAGE_HISTORY), Always, ScheduleSettings => ScheduleSettings;
    /// Takes the next step of a purge. It removes what the window has kept for at least
    /// `older-than` seconds, and with `snapshots` also the snapshots of that age. With `key`, it
    /// instead removes all history of one key, even from snapshots.
    PurgeHistory: S3 POST "/-/v1/history/{bucket}/purge" ? "older-than" & "snapshots" & "key" & "after",
        OwnBucket(MANAGE_HISTORY), Always, () => PurgePage;
    /// Takes a snapshot of a bucket.
    CreateSnapshot: S3 PUT "/-/v1/snapshots/{bucket}/{name}",
        OwnBucket(CREATE_SNAPSHOT), Always, () => SnapshotStatus;
    /// Deletes a snapshot.
    DeleteSnapshot: S3 DELETE "/-/v1/snapshots/{bucket}/{name}", OwnBucket(MANAGE_HISTORY), Always, () => Done;
    /// Lists the next keys that differ between a snapshot and the snapshot `with`, or the bucket.
    DiffSnapshot: S3 GET "/-/v1/snapshots/{bucket}/{name}/diff" ? "with" & "prefix" & "after",
        History, Denials, () => DiffPage;
    /// Writes an inventory report now.
    RunInventory: S3 POST "/-/v1/inventory/{bucket}/{id}/run",
        Bucket(Op::PutBucketInventoryConfiguration), Always, () => InventoryReport;
    /// Lists concurrent writes at different sites.
    ListConflicts: S3 GET "/-/v1/conflicts/{bucket}",
        Bucket(Op::ListObjectVersions), Denials, () => ConflictList;
    /// Lists the buckets with lifecycle rules.
    ListLifecycle: S3 GET "/-/v1/lifecycle", Root, Denials, () => LifecycleList;
    /// Resumes the lifecycle rules that a restore has paused.
    ResumeLifecycle: S3 POST "/-/v1/lifecycle/resume" | "/-/v1/lifecycle/{bucket}/resume",
        Root, Always, () => LifecycleList;

    /// Shows the linked sites.
    GetSites: S3 GET "/-/v1/sites", Root, Denials, () => MeshStatus;
    /// Links a site, or changes its settings. Only the primary does this.
    AddSite: S3 PUT "/-/v1/sites/{site}", Root, Always, SiteSettings => MeshStatus;
    /// Drains and removes another site. Without `force`, that must strand no data.
    RemoveSite: S3 DELETE "/-/v1/sites/{site}" ? "force", Root, Always, () => MeshStatus;
    /// Makes this site the primary. `force` does so without the old one.
    PromoteSite: S3 POST "/-/v1/site/promote" ? "force", Root, Always, () => MeshStatus;
    /// Sends all versions to all sites again.
    ResyncSites: S3 POST "/-/v1/site/resync", Root, Always, () => MeshStatus;
    /// Shows the mode and the home of a bucket.
    GetBucketPlacement: S3 GET "/-/v1/site/buckets/{bucket}", Root, Denials, () => BucketPlacement;
    /// Sets the mode and the home of a bucket.
    PlaceBucket: S3 PUT "/-/v1/site/buckets/{bucket}",
        Root, Always, BucketPlacementSettings => BucketPlacement;

    /// Lists the cold tiers.
    ListTiers: S3 GET "/-/v1/tiers", Root, Denials, () => TierList;
    /// Sets a tier, after writing, reading and deleting a test object.
    SetTier: S3 PUT "/-/v1/tiers/{class}", Root, Always, TierSettings => TierList;
    /// Removes a tier that has no data.
    RemoveTier: S3 DELETE "/-/v1/tiers/{class}", Root, Always, () => TierList;
    /// Makes this store the owner of a tier.
    TakeOverTier: S3 POST "/-/v1/tiers/{class}/take-over" ? "force", Root, Always, () => TierList;
    /// Applies a bucket's lifecycle rules, and makes a tiering pass. `verify` reads all segments.
    RunTiering: S3 POST "/-/v1/tiering/{bucket}/run" ? "verify", Root, Always, () => TieringResult;

    /// Lists the encryption keys.
    ListKeys: S3 GET "/-/v1/kms", Root, Denials, () => KeyList;
    /// Creates a key that an external service protects.
    AddKey: S3 PUT "/-/v1/kms/{name}", Root, Always, KeySettings => KeyList;
    /// Destroys an external key that no object uses.
    RemoveKey: S3 DELETE "/-/v1/kms/{name}", Root, Always, () => KeyList;
    /// Activates a new version of a key.
    RotateKey: S3 POST "/-/v1/kms/{name}/rotate", Root, Always, () => KeyList;
    /// Moves all objects and stored secrets to the active versions of their keys.
    Rewrap: S3 POST "/-/v1/kms/rewrap", Root, Always, () => RewrapResult;
    /// Retires a version that a rewrap has left unused. That of an external key is destroyed.
    RetireKey: S3 DELETE "/-/v1/kms/{name}/versions/{id}", Root, Always, () => KeyList;

    // A caller can skip the start of a backup, so every route that returns bodies or secrets is
    // audited by itself. Rows have neither, and every backup scans every PG.
    /// Describes the store to a backup or restore.
    DescribeStore: S3 GET "/-/v1/backup", Root, Always, () => StoreInfo, internal;
    /// Returns all buckets and accounts.
    ExportMetadata: S3 GET "/-/v1/backup/metadata", Root, Always, () => ExportedMetadata, internal;
    /// Takes a snapshot of all buckets for a backup.
    BeginBackup: S3 POST "/-/v1/backup/snapshots", Root, Always, () => BegunBackup, internal;
    /// Keeps the snapshot of a backup from lapsing for another minute.
    RenewBackup: S3 PUT "/-/v1/backup/snapshots/{id}", Root, Denials, () => BackupRenewal, internal;
    /// Deletes the snapshot of a backup.
    EndBackup: S3 DELETE "/-/v1/backup/snapshots/{id}", Root, Always, () => Done, internal;
    /// Returns a page of rows.
    ScanRows: S3 POST "/-/v1/backup/rows/{pg}", Root, Denials, Opaque => Opaque;
    /// Streams the stored bytes of objects.
    ReadObjects: S3 POST "/-/v1/backup/objects/{pg}" ? "pointers", Root, Always, Opaque => Opaque;
    /// Encrypts the key of a backup with the root keys.
    SealForBackup: S3 POST "/-/v1/backup/seal", Root, Always, SealRequest => Option<Vec<u8>>, internal;
    /// Decrypts the key of a backup.
    OpenForBackup: S3 POST "/-/v1/backup/open", Root, Always, SealRequest => Option<Vec<u8>>, internal;
    /// Says which rewrapped bodies have kept their data keys.
    CompareKeys: S3 POST "/-/v1/backup/compare-keys", Root, Denials, Vec<EnvelopePair> => Vec<bool>, internal;
    /// Says which segments the tiers still have.
    ProbeSegments: S3 POST "/-/v1/backup/segments", Root, Denials, Vec<SegmentProbe> => Vec<bool>, internal;
    /// Begins to fill an unused store.
    BeginRestore: S3 PUT "/-/v1/restore/{backup}", Root, Always, OriginalOperator => Done, internal;
    /// Stores a piece of the metadata.
    StageMetadata: S3 PUT "/-/v1/restore/{backup}/metadata/{index}", Root, Always, String => Done, internal;
    /// Stores rows with their bodies.
    RestoreRows: S3 POST "/-/v1/restore/{backup}/rows/{pg}", Root, Always, Opaque => Done;
    /// Installs the metadata.
    FinishRestore: S3 POST "/-/v1/restore/{backup}/finish", Root, Always, () => Done;
    /// Finds or creates the bucket for restored objects.
    PrepareBucket: S3 POST "/-/v1/restore-into/{bucket}",
        Root, Always, DestinationRequest => DestinationBucket, internal;
    /// Says which objects of a backup the bucket lacks.
    PlanRestore: S3 POST "/-/v1/restore-into/{bucket}/{id}/plan" ? "verify",
        Root, Always, Opaque => Vec<ObjectVerdict>, internal;
    /// Stores one object of a backup.
    RestoreObject: S3 POST "/-/v1/restore-into/{bucket}/{id}/object" ? "acls" & "overwrite",
        Root, Always, Opaque => ObjectVerdict, internal;

    /// Receives a version from a replication rule, a site or a migration.
    PutReplica: S3 PUT "/-/v1/replica/{bucket}/{key+}", Effects, Denials, Opaque => ReplicaReceipt, internal;
    /// Describes this store to the primary that is about to add it.
    DescribeCandidate: S3 GET "/-/v1/site/candidate", Root, Denials, () => Candidate, internal;
    /// Accepts the invitation of that primary.
    JoinMesh: S3 POST "/-/v1/site/join", Root, Always, Invitation => Done, internal;
    /// Waits for a change of the shared state.
    PollSite: S3 POST "/-/v1/site/poll", Site, Denials, Option<SitePosition> => PollResponse, internal;
    /// Returns the shared state if it is newer.
    FetchSharedState: S3 POST "/-/v1/site/state",
        Site, Denials, KnownState => Option<NewerState>, internal;
    /// Applies a change that another site has authorized.
    ApplyCommand: S3 POST "/-/v1/site/command", Site, Always, ForwardedCommand => ForwardResult, internal;
    /// Says whether a bucket is empty here.
    CheckEmpty: S3 POST "/-/v1/site/empty", Site, Denials, EmptinessQuery => bool, internal;
    /// Makes the caller the primary, once it has all versions.
    HandOver: S3 POST "/-/v1/site/handover", Site, Always, Done => bool, internal;
    /// Sends the remaining versions of a site that is leaving.
    DrainSite: S3 POST "/-/v1/site/drain", Site, Always, SitePosition => StrandedData, internal;
    /// Lists the remotes that a bucket's rules would lack here.
    FindMissingRemotes: S3 POST "/-/v1/site/missing-remotes", Site, Denials, String => Vec<String>, internal;
}
