//! Collects the findings of all waiting hosts, plans the recovery, and has the drives store it.
//!
//! The drive with the newest metadata stores its part last, and only if its log is unchanged. Until
//! then, no drive is removed, and those that have stored theirs only wait for that drive. Of two
//! concurrent recoveries, at most one gets this far.

use std::{collections::BTreeSet, time::Duration};

use stria_api::recovery::{CopiedDrive, CopiesReport, PgLoss, RecoveredPg};
use stria_env::sync::join_all;
use stria_peer::copies::{self as channel, CopiesResponse};
use stria_placement::{CopyRecovery, DriveId, DriveNames};
use stria_supervisor::copies::{
    CopiesError, CopiesPlan, CopyLoss, DriveCopy, NewestMetadata, newest_copy, plan,
};

use super::{CopiesRequest, DRIVE_WAIT, HostCopies, RecoveryOrder, WaitingHost};
use crate::serve::cluster::join::find_hosts;

/// A host may wait for its drives twice: to decide on trust, and for the request itself.
const HOST_WAIT: Duration = DRIVE_WAIT.saturating_mul(3);
const REPEAT_HINT: &str =
    "hint: no objects were changed; start all hosts with --from-copies again, and repeat the command";

/// A host that waits for the recovery.
struct FoundHost {
    /// `None` for this host.
    seed: Option<String>,
    described: HostCopies,
}

/// The hosts that wait for the recovery, beginning with this one.
struct FoundCopies {
    hosts: Vec<FoundHost>,
    /// The reason why each other seed has not responded.
    problems: Vec<String>,
}

/// Plans the recovery without the drives that `lost` names, and carries it out if it `commits`.
///
/// # Errors
/// The refusal or the failure, with a hint.
pub(super) async fn recover(
    waiting: &WaitingHost,
    lost: &[String],
    commits: bool,
) -> Result<CopiesReport, String> {
    let _turn = waiting.coordinating.lock().await;
    let mut ids = Vec::from_iter(lost.iter().filter_map(|text| text.parse().ok().map(DriveId)));
    let mut found = FoundCopies::collect(waiting, &ids).await?;
    if ids.len() < lost.len() {
        let names = found.names();
        ids = names.find_all(lost).map_err(|error| error.to_string())?;
        found = FoundCopies::collect(waiting, &ids).await?;
    }
    let copies = Vec::from_iter(found.copies().cloned());
    let id = (stria_datadir::random_uuid() as u64).max(1);
    let planned = match waiting.host.config.cluster {
        Some(_) => found.newest(&ids).and_then(|newest| plan(&copies, newest, &ids, id)),
        None => plan_standalone(&copies, &ids, id),
    };
    let plan = planned.map_err(|error| found.explain(&error))?;
    let report = describe(&plan, &copies, commits);
    if commits {
        let recovery = found.carry_out(waiting, plan, &ids).await;
        recovery.map_err(|problem| format!("the recovery was interrupted: {problem}\n{REPEAT_HINT}"))?;
        for RecoveredPg { pg, survivor, loss } in &report.pgs {
            tracing::warn!(pg, survivor, ?loss, "restarted a placement group without a current copy");
        }
    }
    Ok(report)
}

/// A standalone store has nothing to choose from.
fn plan_standalone(copies: &[DriveCopy], lost: &[DriveId], id: u64) -> Result<CopiesPlan, CopiesError> {
    if let Some(drive) = lost.first() {
        return Err(CopiesError::NoSuchDrive(*drive));
    }
    let copy = copies.first().ok_or(CopiesError::NoStorage)?;
    let incomplete = copy.replicas.iter().filter(|(_, replica)| !replica.is_complete);
    Ok(CopiesPlan {
        recovery: CopyRecovery {
            id,
            addresses: [(copy.drive, String::new())].into(),
            ..CopyRecovery::default()
        },
        last_bucket_id: copy.last_bucket_id,
        losses: incomplete.map(|(pg, _)| (*pg, CopyLoss::SomeObjects)).collect(),
        ..CopiesPlan::default()
    })
}

fn describe(plan: &CopiesPlan, copies: &[DriveCopy], is_committed: bool) -> CopiesReport {
    let drive = |copy: &DriveCopy| CopiedDrive {
        drive_id: copy.drive.0,
        name: copy.name.to_string(),
        last_write_ms: copy.last_write_ms,
        has_metadata: copy.metadata.is_some() || copy.drive == plan.leader,
    };
    let damaged = |(pg, loss): (&u16, &CopyLoss)| RecoveredPg {
        pg: *pg,
        survivor: plan.recovery.pgs.get(usize::from(*pg)).map(|mapping| mapping.primary.0),
        loss: match loss {
            CopyLoss::LatestWrites => PgLoss::LatestWrites,
            CopyLoss::WritesSinceMove => PgLoss::WritesSinceMove,
            CopyLoss::SomeObjects => PgLoss::SomeObjects,
            CopyLoss::AllObjects => PgLoss::AllObjects,
        },
    };
    let members = copies.iter().filter(|copy| plan.recovery.addresses.contains_key(&copy.drive));
    let mut drives = Vec::from_iter(members.map(drive));
    drives.sort_by_key(|drive| drive.drive_id);
    CopiesReport {
        drives,
        lost_drives: plan.lost.iter().map(|id| id.0).collect(),
        metadata_drive: plan.leader.0,
        is_metadata_outdated: plan.is_metadata_outdated,
        differing_pgs: plan.differing_pgs,
        pgs: plan.losses.iter().map(damaged).collect(),
        is_committed,
    }
}

/// Sends a request to the host at `seed`.
async fn call(
    waiting: &WaitingHost,
    seed: &str,
    request: &CopiesRequest,
) -> Result<(HostCopies, CopiesResponse), String> {
    let exchange = async {
        let identity =
            waiting.identity.borrow().clone().ok_or("no copy on this host has the cluster secret")?;
        let keys =
            waiting.drives.iter().filter_map(|drive| Some((drive.id(), drive.inspect(|it| it.key()).ok()??)));
        let request = serde_json::to_vec(request).expect("requests encode as JSON");
        let response = channel::call(seed, &identity, &Vec::from_iter(keys), request, HOST_WAIT).await;
        let response = response.map_err(|error| {
            format!("it does not wait with --from-copies, or is still reading its drives ({error})")
        })?;
        let decoded: Result<HostCopies, String> = serde_json::from_slice(&response.body)
            .map_err(|error| format!("it runs another release: {error}"))?;
        Ok((decoded?, response))
    };
    exchange.await.map_err(|problem: String| format!("{seed}: {problem}"))
}

impl FoundCopies {
    /// Asks this host and its seeds. The addresses in the copies may be those of the originals.
    async fn collect(waiting: &WaitingHost, lost: &[DriveId]) -> Result<Self, String> {
        let request = CopiesRequest::Describe { lost: lost.to_vec() };
        let own = FoundHost { seed: None, described: waiting.handle(request.clone()).await? };
        let mut found = Self { hosts: vec![own], problems: Vec::new() };
        let Some((cluster, local)) = waiting.host.config.cluster.as_ref().zip(waiting.host.peer_address())
        else {
            return Ok(found);
        };
        let mut cluster = cluster.clone();
        cluster.secret =
            waiting.drives.iter().find_map(|drive| drive.inspect(|it| it.secret().cloned()).ok()?);
        let seeds = match cluster.secret {
            Some(_) => find_hosts(&cluster).await.map_err(|error| error.to_string())?,
            None => Vec::new(),
        };
        let responses = join_all(seeds.iter().map(|seed| call(waiting, seed, &request))).await;
        let (mut own_seed, mut inferred) = (None, None);
        for (seed, response) in seeds.iter().zip(responses) {
            match response {
                Ok((described, ends)) if described.process_id == waiting.process_id => {
                    own_seed = Some(ends.remote)
                }
                Ok((described, _)) if found.has_process(described.process_id) => {}
                Ok((mut described, ends)) => {
                    inferred = inferred.or(ends.own_address(cluster.listen));
                    described.copies.iter_mut().for_each(|copy| copy.address = ends.remote.to_string());
                    found.hosts.push(FoundHost { seed: Some(seed.clone()), described });
                }
                Err(problem) => found.problems.push(problem),
            }
        }
        // The host's own name may resolve to loopback here.
        let own_seed =
            own_seed.filter(|address| !address.ip().is_loopback()).map(|address| address.to_string());
        let address = own_seed.or(inferred).unwrap_or_else(|| local.to_string());
        found.hosts[0].described.copies.iter_mut().for_each(|copy| copy.address.clone_from(&address));
        Ok(found)
    }

    fn has_process(&self, process_id: u64) -> bool {
        self.hosts.iter().any(|host| host.described.process_id == process_id)
    }

    fn copies(&self) -> impl Iterator<Item = &DriveCopy> {
        self.hosts.iter().flat_map(|host| &host.described.copies)
    }

    fn newest(&self, lost: &[DriveId]) -> Result<&NewestMetadata, CopiesError> {
        let newest = newest_copy(self.copies(), lost).ok_or(CopiesError::NoMetadata)?;
        let host = self.hosts.iter().find(|host| host.described.copies.contains(newest));
        host.and_then(|host| host.described.newest.as_ref()).ok_or(CopiesError::NoMetadata)
    }

    /// Returns the names of the copies, and the former names of the drives that have none.
    fn names(&self) -> DriveNames {
        let former = self.newest(&[]).into_iter().flat_map(|newest| &newest.drives);
        let former = former.filter(|(_, drive)| drive.state != stria_placement::DriveState::Removed);
        let former = former.map(|(id, drive)| (*id, drive.name.clone()));
        DriveNames(former.chain(self.copies().map(|copy| (copy.drive, copy.name.clone()))).collect())
    }

    /// Puts the problems of drives and hosts between a refusal and its hint.
    fn explain(&self, error: &CopiesError) -> String {
        let of_drives = self.hosts.iter().flat_map(|host| &host.described.problems);
        let problems =
            String::from_iter(of_drives.chain(&self.problems).map(|problem| format!("\n  {problem}")));
        error.to_string().replacen("\nhint:", &format!("{problems}\nhint:"), 1)
    }

    async fn carry_out(
        &self,
        waiting: &WaitingHost,
        plan: CopiesPlan,
        lost: &[DriveId],
    ) -> Result<(), String> {
        let CopiesPlan { leader, log_end, last_bucket_id, mut recovery, .. } = plan;
        let id = recovery.id;
        let members = BTreeSet::from_iter(recovery.addresses.keys().copied());
        let with_records = self.copies().filter(|copy| !copy.replicas.is_empty()).map(|copy| copy.drive);
        // A drive that was removed earlier may be absent now, and must have no say if it returns.
        let known = self.newest(lost).into_iter().flat_map(|newest| newest.drives.keys().copied());
        let given_up =
            with_records.chain(lost.iter().copied()).chain(known).filter(|id| !members.contains(id));
        let given_up = Vec::from_iter(BTreeSet::from_iter(given_up));
        // Only the leader needs the mappings.
        let pgs = std::mem::take(&mut recovery.pgs);
        let mut order =
            RecoveryOrder { leader, log_end, lost: plan.lost, given_up, last_bucket_id, recovery };
        let followers = members.iter().copied().filter(|id| *id != leader).collect();
        self.send(waiting, &CopiesRequest::Apply(followers, Box::new(order.clone())), |_| true).await?;
        order.recovery.pgs = pgs;
        let has_leader = |host: &FoundHost| host.described.copies.iter().any(|copy| copy.drive == leader);
        self.send(waiting, &CopiesRequest::Apply(vec![leader], Box::new(order)), has_leader).await?;
        // The lost drives of the other hosts could still have a quorum of their own.
        let has_member =
            |host: &FoundHost| host.described.copies.iter().any(|copy| members.contains(&copy.drive));
        self.send(waiting, &CopiesRequest::Start(id), has_member).await
    }

    /// Sends a request to the hosts that `is_addressed` selects, and waits for all of them.
    async fn send(
        &self,
        waiting: &WaitingHost,
        request: &CopiesRequest,
        is_addressed: impl Fn(&FoundHost) -> bool,
    ) -> Result<(), String> {
        let hosts = self.hosts.iter().filter(|host| is_addressed(host));
        let calls = hosts.map(|host| async move {
            match &host.seed {
                Some(seed) => call(waiting, seed, request).await.map(drop),
                None => waiting.handle(request.clone()).await.map(drop),
            }
        });
        join_all(calls).await.into_iter().collect()
    }
}
