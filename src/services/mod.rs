//! Background services: notifications, replication, sites, access logs and inventories, and their
//! management API below `/-/v1/`. docs/internals/services.md gives an overview.
//!
//! Everything here runs on the data cores. Sockets to other systems and compression belong to the
//! service thread.

mod api;
mod bodies;
mod courier;
mod inventory;
mod notify;
mod replica;
mod reports;
mod sites;

use std::rc::Rc;

use stria_env::Env;
use stria_http::Head;
use stria_outbox::Runner;
use stria_s3::Op;

use crate::{
    conn::{ConnectionInput, Handler, Outcome, reply::ReplyTo},
    context::CoreState,
    handlers::S3Handler,
};

/// Starts the services of a core that accepts writes.
pub fn start(state: &Rc<CoreState>) {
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
        match api::path_of(state, head) {
            Some(path) => Box::pin(api::handle(state, input, (head, path), to, operation)).await,
            None => S3Handler::handle(state, input, head, to, operation).await,
        }
    }
}
