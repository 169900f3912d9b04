//! The number of jobs that one PG runs at a time.

use super::{Destination, Readiness, Subject, notifying, replicating};

/// An attempt takes 20 ms on average, so eight at a time deliver 400 jobs per second.
#[test]
fn replication_of_one_pg_fills_the_round_trip_while_events_keep_their_limit() {
    const JOBS: u64 = 400;
    let replication = replicating(vec![Destination::RemoteBucket(1, "copy".into())]);
    for (rules, expected) in [(replication, 1000..2000), (notifying(&[1]), 200..500)] {
        let subject = Subject::new(64, rules, 10 * JOBS);
        subject.receiver.readiness.set(Readiness::Paused);
        subject.put_all(0..JOBS);
        subject.receiver.readiness.set(Readiness::Ready);
        subject.wait(5);
        let received = subject.receiver.received.borrow();
        let jobs_per_s = JOBS * 1_000_000_000 / (received[JOBS as usize - 1].0 - received[0].0);
        assert!(expected.contains(&jobs_per_s), "{jobs_per_s}");
    }
}
