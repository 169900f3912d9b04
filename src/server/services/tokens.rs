//! Renews the Vault tokens that external keys depend on.
//!
//! Keys are cached, and an idle store uses none, so renewal cannot wait for the next use. Every
//! host renews on its own, so that it needs neither a leader nor a quorum.

use std::{
    collections::BTreeSet,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use stria_env::Env;
use stria_gateway::context::{
    CoreState,
    remotes::{Endpoint, Remotes},
};

/// The pause between two checks for due renewals, in nanoseconds.
const POLL_NS: u64 = 1_000_000_000;
/// The longest time between two renewals of a token.
const INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// The pause after a failed renewal.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// A token that cannot be extended causes warnings once it has less than this time left.
const WARNING_TTL: Duration = Duration::from_secs(7 * 86_400);

/// Renews each token after a third of its remaining life. Runs on the first core of every host.
pub(super) async fn renew_tokens(state: Rc<CoreState>) {
    while !state.stopping.get() {
        let services = state.snapshot.borrow().services.clone();
        let used = BTreeSet::from_iter(services.kms_keys.values().map(|key| key.remote));
        for remote in used.into_iter().filter_map(|id| services.remote_by_id(id)) {
            if let Ok(endpoint) = Remotes(&state).remote(remote.id).await
                && endpoint.token.renewal_ms.load(Relaxed) <= state.now_ms()
            {
                // Each renewal has its own task, so that a dead service delays no other.
                endpoint.token.renewal_ms.store(u64::MAX, Relaxed);
                let (core, remote) = (state.clone(), remote.clone());
                state.env.spawn(async move {
                    let pause = renew(&core, &remote.name, &endpoint).await;
                    endpoint.token.renewal_ms.store(core.now_ms() + pause.as_millis() as u64, Relaxed);
                });
            }
        }
        state.env.next_poll(POLL_NS).await;
    }
}

/// Renews the token of `endpoint`, if it has one. Returns the time until the next renewal.
async fn renew(state: &CoreState, remote: &str, endpoint: &Arc<Endpoint>) -> Duration {
    let shared = endpoint.clone();
    let had_failed = endpoint.token.has_failed.load(Relaxed);
    let renewal = async move {
        let result = shared.client.renew_token().await;
        // A routine success must not hide that the service refuses a key.
        if had_failed || result.is_err() {
            shared.record(result.as_ref().map(drop).map_err(ToString::to_string));
        }
        result
    };
    let result = Remotes(state).run(renewal).await;
    endpoint.token.has_failed.store(result.is_err(), Relaxed);
    match result {
        Ok(None) => INTERVAL_MAX,
        Ok(Some(lease)) => {
            let expiry_ms = state.now_ms().saturating_add(lease.ttl.as_secs().saturating_mul(1000));
            endpoint.token.expiry_ms.store(expiry_ms, Relaxed);
            if lease.is_final && lease.ttl < WARNING_TTL {
                let ttl_s = lease.ttl.as_secs();
                tracing::warn!(
                    remote,
                    ttl_s,
                    "the token cannot be extended; replace it with `stria remote add`"
                );
            }
            INTERVAL_MAX.min(lease.ttl / 3)
        }
        Err(error) => {
            if !had_failed {
                tracing::warn!(remote, %error, "cannot renew the token; retrying");
            }
            RETRY_PAUSE
        }
    }
}
