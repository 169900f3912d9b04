//! The deletion of a bucket while others write to it, and when the server dies meanwhile.

use std::{
    sync::{
        Barrier,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use stria_harness::{
    server::{Server, Topology, topology},
    *,
};

/// An acknowledged write is never lost to a DeleteBucket that began while the bucket was empty,
/// regardless of which core served the write.
#[test]
fn bucket_deletion_never_loses_an_acknowledged_write() {
    const WRITERS: usize = 6;
    let (mut deleted, refused) = (0, AtomicUsize::new(0));
    for round in 0..60 {
        let bucket = bucket(&format!("contested-{round}"));
        let (all, bucket) = (Barrier::new(WRITERS + 1), bucket.as_str());
        let (status, written) = thread::scope(|scope| {
            let writers: Vec<_> = (0..WRITERS)
                .map(|nth| {
                    let (all, refused) = (&all, &refused);
                    scope.spawn(move || {
                        all.wait();
                        // The first write comes later from round to round, and the others follow
                        // over the time of a deletion.
                        thread::sleep(Duration::from_micros((round * 100 + nth * 300) as u64));
                        let response = put(&format!("{bucket}/{nth}"), "x").send();
                        assert!([200, 404, 503].contains(&response.status), "{}", response.text());
                        refused.fetch_add(usize::from(response.status == 503), Ordering::Relaxed);
                        response.status == 200
                    })
                })
                .collect();
            all.wait();
            let status = delete(bucket).send().status;
            (status, writers.into_iter().map(|writer| writer.join().expect("it ends")).collect::<Vec<_>>())
        });
        if written.contains(&true) {
            assert_eq!(status, 409, "round {round}: {written:?}");
            put(&format!("{bucket}/later"), "x").expect(200);
        } else {
            assert_eq!(status, 204, "round {round}");
            head(bucket).expect(404);
            deleted += 1;
        }
        for nth in (0..WRITERS).filter(|nth| written[*nth]) {
            get(&format!("{bucket}/{nth}")).expect(200).expect_body(b"x");
        }
    }
    println!("{deleted} of 60 buckets were deleted, {refused:?} writes refused meanwhile");
}

/// After a crash during DeleteBucket, the bucket is either deleted or writable again.
#[test]
fn interrupted_bucket_deletion_completes_or_rolls_back() {
    const BUCKETS: usize = 48;
    let folder = tempfile::tempdir().expect("a directory");
    for round in 0..4 {
        let server = Server::start_in(topology(), folder.path(), &[]);
        let (port, next, answered) = (server.ports.s3, AtomicUsize::new(0), AtomicUsize::new(0));
        let name = |nth: usize| format!("/doomed-{round}-{nth}");
        (0..BUCKETS).for_each(|nth| drop(put(&name(nth), "").send_to(port).expect(200)));
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let mut connection = Connection::open_to(port);
                    loop {
                        let nth = next.fetch_add(1, Ordering::Relaxed);
                        connection.write(&delete(&name(nth)).bytes());
                        if nth >= BUCKETS || connection.try_response("DELETE").is_none() {
                            return;
                        }
                        answered.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            wait_for("a deletion", || (answered.load(Ordering::Relaxed) > 4 * round).then_some(()));
            server.signal("KILL");
        });
        drop(server);
        let server = Server::start_in(topology(), folder.path(), &[]);
        for nth in 0..BUCKETS {
            let write = put(&format!("{}/key", name(nth)), "x");
            // In a cluster another host could still be deleting, so the rollback awaits a timeout.
            let is_final = |status: &u16| *status != 503 || topology() == Topology::Drive;
            let status =
                wait_for("rollback", || Some(write.send_to(server.ports.s3).status).filter(is_final));
            assert!([200, 404].contains(&status), "round {round}, bucket {nth}: {status}");
        }
        server.stop();
    }
}
