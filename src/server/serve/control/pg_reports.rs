//! Combines the PG reports of all shards into one proposal at a time.
//!
//! A shard repeats its reports until the cluster map reflects them. A proposal for each would flood
//! Raft with duplicates exactly when it is slow, and crowd out the changes of clients.

use std::{cell::RefCell, collections::BTreeMap, convert::Infallible, time::Duration};

use stria_base::PgId;
use stria_placement::{PgReport, SyncReport};
use tokio::{sync::Notify, time::timeout};

/// The longest time that a proposal delays the next, because its drive may hang.
const PROPOSAL_WAIT: Duration = Duration::from_secs(2);

/// The reports that wait for the next proposal.
#[derive(Default)]
pub(super) struct PendingReports {
    /// The latest report of each PG and epoch.
    reports: RefCell<BTreeMap<(PgId, u32), PgReport>>,
    sync: RefCell<SyncReport>,
    added: Notify,
}

impl PendingReports {
    pub fn add(&self, reports: Vec<(PgId, u32, PgReport)>) {
        self.reports
            .borrow_mut()
            .extend(reports.into_iter().map(|(pg, epoch, report)| ((pg, epoch), report)));
        self.added.notify_one();
    }

    pub fn add_sync_report(&self, report: SyncReport) {
        self.sync.borrow_mut().merge(report);
        self.added.notify_one();
    }

    /// Passes the reports to `propose` in batches.
    pub async fn run(&self, propose: impl AsyncFn(Vec<(PgId, u32, PgReport)>, SyncReport)) -> Infallible {
        loop {
            self.added.notified().await;
            let batch = self.reports.take().into_iter().map(|((pg, epoch), report)| (pg, epoch, report));
            let _ = timeout(PROPOSAL_WAIT, propose(batch.collect(), self.sync.take())).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn reports_during_a_hung_proposal_become_one_batch_without_duplicates() {
        let (pending, (sender, mut batch_sizes)) = (PendingReports::default(), mpsc::unbounded_channel());
        let report = |pg| pending.add(vec![(PgId(pg), 1, PgReport::Activated)]);
        let proposing = pending.run(async |batch, _| {
            sender.send(batch.len()).expect("the test receives");
            std::future::pending().await
        });
        let check = async {
            report(0);
            assert_eq!(batch_sizes.recv().await, Some(1));
            [1, 2, 1, 2].into_iter().for_each(report);
            assert_eq!(batch_sizes.recv().await, Some(2));
        };
        tokio::select! {
            never = proposing => match never {},
            () = check => {}
        }
    }
}
