//! Shuts a host down gracefully.
//!
//! The drives hand their primaries to other hosts, if there are any. The cores then finish the
//! requests in flight, which need the shards of all drives. The logs are sealed last.

use std::{cell::RefCell, rc::Rc, sync::atomic::Ordering, time::Duration};

use stria_base::counted;
use stria_env::{Env, sync::join_all};
use stria_gateway::context::{ShardState, Shared};
use stria_peer::Cancellation;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Host;
use crate::serve::{ServeError, StopSignals, incarnation::blocking, shard};

/// A load balancer is assumed to be present if a health check arrived within this time, or within
/// its grace period if that is longer.
const LOAD_BALANCER_SILENCE: Duration = Duration::from_secs(15);
/// The number of health checks after which a load balancer routes around this host.
const FAILED_CHECKS: u32 = 2;

/// Pause between two checks whether the requests in flight have finished.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A core ends only after its last operation, which a hung drive never completes.
const CORE_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

impl Host {
    /// Shuts down after a stop signal. A second signal aborts the requests in flight.
    ///
    /// # Errors
    /// [`ServeError::NotDurable`] if acknowledged writes could not be flushed.
    pub async fn shut_down(
        &self,
        signals: &mut StopSignals,
        print: &mut dyn FnMut(&str),
    ) -> Result<(), ServeError> {
        self.is_stopping.store(true, Ordering::Relaxed);
        let (print, abort) = (RefCell::new(print), Cancellation::default());
        let on_second_signal = async {
            signals.recv().await;
            print.borrow_mut()("stopping now");
            abort.cancel();
            self.on_all_shards(|shard| async move { shard.store().skip_shutdown_checkpoint() }).await;
            std::future::pending().await
        };
        let report = |count| {
            print.borrow_mut()(&format!(
                "stopping: {} in flight; press Ctrl-C again to stop immediately",
                counted(count, "request", "requests")
            ))
        };
        tokio::select! {
            biased;
            () = on_second_signal => unreachable!("it never ends"),
            outcome = self.finish_requests_and_seal(&abort, report) => outcome,
        }
    }

    async fn finish_requests_and_seal(
        &self,
        abort: &Cancellation,
        report: impl FnOnce(u64),
    ) -> Result<(), ServeError> {
        let cores = self.cores();
        abort.run(self.hand_over()).await;
        let in_flight = cores.handle.run(|core| {
            core.begin_stop();
            core.counters.in_flight.get()
        });
        report(in_flight.await.iter().sum());
        abort.run(timeout(Duration::from_secs(self.config.shutdown_timeout_s), self.drain())).await;
        let end_requests = cores.handle.run(|core| {
            core.is_over.set(true);
            core.logs.end();
        });
        end_requests.await;
        // A shard that has stopped belongs to a cluster, whose writes are all durable.
        let is_durable = self.on_all_shards(shard::seal).await.into_iter().all(|it| it != Some(false));
        // No core may serve a request once the leases are released.
        cores.shared.lease.follow(std::iter::empty());
        let writers = self.writers.take();
        self.running.send_replace(Vec::new());
        join_all(writers.iter().map(|writer| writer.release_lease())).await;
        self.logs.take().end();
        if is_durable { Ok(()) } else { Err(ServeError::NotDurable) }
    }

    /// Ends the cores after a shutdown. Their drives can no longer be stopped one by one.
    pub async fn end_cores(&self) {
        self.cores().exit.cancel();
        let threads = self.cores().threads.take();
        let _ =
            timeout(CORE_EXIT_TIMEOUT, blocking(|| threads.into_iter().for_each(|it| drop(it.join())))).await;
    }

    async fn on_all_shards<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        work: impl FnOnce(Rc<ShardState>) -> F + Clone + Send + 'static,
    ) -> Vec<Option<T>> {
        let drives = self.running_drives();
        join_all(drives.iter().map(|drive| drive.shards.run(work.clone())))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Hands the primaries of all drives to other hosts, if any are up.
    async fn hand_over(&self) {
        let Some((port, cluster)) =
            self.port.as_ref().zip(self.writer().and_then(|it| it.drive.cluster.clone()))
        else {
            return;
        };
        let is_elsewhere =
            |drive: &stria_placement::Drive| drive.is_up && drive.process_id.0 != port.options().process_id;
        if !cluster.state().cluster.drives.values().any(is_elsewhere) {
            return;
        }
        let step_down = async || {
            let writers = self.writers.borrow().clone();
            join_all(writers.iter().map(|writer| writer.step_down())).await;
        };
        let interval = self.config.cluster.as_ref().map(|options| options.health_check_interval);
        let until = Instant::now() + shutdown_grace(&self.cores().shared, interval.unwrap_or_default());
        step_down().await;
        sleep_until(until).await;
        // A drive may have become the primary of a PG again meanwhile.
        step_down().await;
    }

    /// Waits for the host's clients, and for the transfers that clients of other hosts have begun.
    async fn drain(&self) {
        self.on_all_shards(finish_peer_transfers).await;
        while !self.cores().shared.is_drained() {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
}

async fn finish_peer_transfers(shard: Rc<ShardState>) {
    while shard.router.cluster().is_some_and(|cluster| cluster.has_peer_transfers()) {
        shard.env.sleep(DRAIN_POLL_INTERVAL.as_nanos() as u64).await;
    }
}

/// Returns how long a host of a cluster keeps accepting requests after the stop signal. Health
/// checks fail during this time, so that a load balancer can route around the host. Zero without a
/// load balancer.
fn shutdown_grace(shared: &Shared, check_interval: Duration) -> Duration {
    let grace = FAILED_CHECKS * check_interval;
    let checked_at = Duration::from_millis(shared.last_health_check_ms.load(Ordering::Relaxed));
    let now = Duration::from_millis(stria_peer::clock::now_ms());
    if now < checked_at + LOAD_BALANCER_SILENCE.max(grace) { grace } else { Duration::ZERO }
}
