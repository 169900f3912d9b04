//! Background services: lifecycle rules, snapshots, cold tiers, notifications, replication, sites,
//! reports and rewrapping, and their management API below `/-/v1/`. See docs/internals/services.md.
//!
//! Everything here runs on the data cores. Sockets to other systems and compression belong to the
//! service thread.

mod abandoned;
mod api;
mod bodies;
mod bucket_replication;
mod courier;
mod history;
mod inventory;
pub(crate) mod lifecycle;
mod notify;
mod object_writer;
mod reports;
mod retry_delays;
mod rewrap;
mod sites;
mod tier;
mod tokens;

use std::rc::Rc;

use stria_base::{Throttle, reshard::ReshardPhase};
use stria_env::Env;
use stria_gateway::{
    context::{CoreState, ShardState},
    handlers::S3Handler,
};
use stria_meta::{Bucket, Snapshot};
use stria_services::outbox::Runner;

pub(crate) use self::tier::tier_usage;

/// The longest pause between two pages of a lifecycle or tiering pass, in nanoseconds.
const PAUSE_NS_MAX: u64 = 1_000_000_000;

/// Starts the services of a shard that accepts writes. Scans take `share_percent` of its time.
pub fn start_on_shard(state: &Rc<ShardState>, share_percent: u32) {
    let (throttle, schedule) =
        (Throttle::time_share(share_percent).with_pause_ns_max(PAUSE_NS_MAX), tier::TierSchedule::default());
    state.maintenance.scheduler().add(lifecycle::LifecycleJob::new(
        state.clone(),
        throttle,
        schedule.clone(),
    ));
    state.maintenance.scheduler().add(tier::TierJob::new(state.clone(), throttle, schedule));
    Runner::start(&state.router, courier::ServiceCourier::new(state.clone()));
    state.maintenance.scheduler().add(inventory::InventoryJob::new(state.clone()));
    state.maintenance.scheduler().add(history::CollectionJob::new(state.clone(), throttle));
    state.maintenance.scheduler().add(history::ScheduleJob::new(state.clone()));
    state.maintenance.scheduler().add(sites::SiteRowExpiry::new(state.clone()));
}

/// Runs the services that belong to a core and not to a drive. Most start once writes are accepted.
pub async fn run_on_core(state: Rc<CoreState>) {
    if state.env.core().0 == 0 {
        state.env.spawn(tokens::renew_tokens(state.clone()));
    }
    state.wait_until_writable(u64::MAX).await;
    if state.env.core().0 == 0 {
        state.env.spawn(sites::poll_peers(state.clone()));
        state.env.spawn(abandoned::repair_periodically(state.clone()));
    }
    reports::write_access_logs(state).await;
}

/// Whether the rows of `bucket` have stayed in their PGs from its snapshot until `now`. Otherwise a
/// survey of one PG after the other may have missed some.
fn has_kept_its_pgs(bucket: &Bucket, now: &Snapshot) -> bool {
    let current = now.buckets.get(&bucket.name).filter(|current| current.id == bucket.id);
    bucket.reshard.as_ref().is_none_or(|reshard| reshard.phase == ReshardPhase::Idle)
        && current.is_none_or(|current| current.reshard == bucket.reshard)
}

/// The handler of the S3 port, with the management API of these services.
pub const S3_HANDLER: S3Handler =
    S3Handler { management_api: |state, input, head, to| Box::pin(api::handle(state, input, head, to)) };
