//! Background services: lifecycle rules, cold tiers, notifications, replication, sites, reports
//! and rewrapping, and their management API below `/-/v1/`. See docs/internals/services.md.
//!
//! Everything here runs on the data cores. Sockets to other systems and compression belong to the
//! service thread.

mod api;
mod bodies;
mod courier;
mod inventory;
mod lifecycle;
mod notify;
mod replica;
mod reports;
mod rewrap;
mod sites;
mod survey;
mod tier;

use std::rc::Rc;

use stria_base::Throttle;
use stria_env::Env;
use stria_gateway::{
    conn::{ConnectionInput, Handler, Outcome, reply::ReplyTo},
    context::CoreState,
    handlers::S3Handler,
};
use stria_http::Head;
use stria_outbox::Runner;
use stria_s3::Op;

/// The longest pause between two pages of a lifecycle or tiering pass, in nanoseconds.
const PAUSE_NS_MAX: u64 = 1_000_000_000;

/// Starts the services of a core that accepts writes. Scans take `share_percent` of its time.
pub fn start(state: &Rc<CoreState>, share_percent: u32) {
    let (throttle, schedule) =
        (Throttle::time_share(share_percent).with_pause_ns_max(PAUSE_NS_MAX), tier::TierSchedule::default());
    state.maintenance.scheduler().add(lifecycle::LifecycleJob::new(
        state.clone(),
        throttle,
        schedule.clone(),
    ));
    state.maintenance.scheduler().add(tier::TierJob::new(state.clone(), throttle, schedule));
    Runner::start(&state.router, courier::ServiceCourier::new(state.clone()));
    state.env.spawn(reports::write_access_logs(state.clone()));
    state.maintenance.scheduler().add(inventory::InventoryJob::new(state.clone()));
    state.maintenance.scheduler().add(sites::SiteRowExpiry::new(state.clone()));
    if state.env.core().0 == 0 {
        state.env.spawn(sites::poll_peers(state.clone()));
    }
}

/// The handler of the S3 port: the management API, and [`S3Handler`] for everything else.
pub struct PortHandler;

impl Handler for PortHandler {
    fn is_health_check(state: &CoreState, head: &Head) -> bool {
        S3Handler::is_health_check(state, head)
    }

    async fn handle(
        state: &Rc<CoreState>,
        input: &mut ConnectionInput,
        head: &Head,
        to: &ReplyTo<'_>,
        operation: &mut Option<Op>,
    ) -> Outcome {
        if let Some(preflight) = stria_gateway::handlers::console::admit(state, head, to) {
            return Outcome::Reply(
                preflight,
                stria_gateway::conn::body_of(state, input, head, None).drain().await,
            );
        }
        match api::path_of(state, head) {
            Some(path) => Box::pin(api::handle(state, input, (head, path), to, operation)).await,
            None => S3Handler::handle(state, input, head, to, operation).await,
        }
    }
}
