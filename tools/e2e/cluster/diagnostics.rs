//! Diagnosing a cluster: `stria cluster pg` and the log of drive transitions.

use stria_api::cluster::{ObjectPlacement, PgDetail};
use stria_harness::{
    hosts::{Hosts, cluster},
    server::{Server, admin},
    *,
};

#[test]
fn cluster_pg_shows_replica_progress_and_what_blocks_the_pg() {
    let hosts = Hosts::new();
    let path = |name: String| hosts.folder.path().join(name);
    let [one, two, three] = hosts.start_three_with(|id| {
        let flags = hosts.flags(id);
        Server::start_logged_with(
            &path(id.to_string()),
            &path(format!("{id}.log")),
            &flags.each_ref().map(String::as_str),
        )
    });
    put("/diagnosed", "").send_to(one.ports.s3).expect(200);
    put("/diagnosed/key", "body").send_to(one.ports.s3).expect(200);
    let placement = admin(one.ports, "/cluster/placement?bucket=diagnosed&key=key").expect(200).text();
    let id = serde_json::from_str::<ObjectPlacement>(&placement).expect("JSON").pg.to_string();
    let wait_for_pg = |what: &str, matches: &dyn Fn(&PgDetail) -> bool| {
        wait_for(what, || {
            Some(serde_json::from_str(&cluster(&one, &["pg", &id, "--json"])).expect("JSON")).filter(matches)
        })
    };

    let healthy = wait_for_pg("all replicas to acknowledge the write", &|pg| {
        let last = |nth: usize| pg.replicas[nth].reported.as_ref().map(|reported| reported.last);
        pg.blocker.is_none()
            && (0..3).all(|nth| {
                last(nth).is_some() && last(nth) == last(0) && pg.replicas[nth].acknowledged == last(0)
            })
    });
    assert_eq!((&*healthy.state, healthy.acting.len(), healthy.learners.len()), ("active", 3, 0));
    let text = cluster(&two, &["pg", &id]);
    assert!(text.starts_with(&format!("PG {id}: active; epoch ")) && text.contains("acknowledged"), "{text}");
    assert!(cluster(&one, &["pg", "64"]).contains("ids range from 0 to 63"));

    drop(three);
    let degraded =
        wait_for_pg("failover", &|pg| !pg.replicas[2].is_up && pg.primary != 3 && pg.blocker.is_none());
    assert_eq!(
        degraded.replicas.iter().map(|replica| replica.reported.is_some()).collect::<Vec<_>>(),
        [true, true, false]
    );
    assert_eq!(degraded.replicas[2].is_caught_up, None, "the progress of a dead drive is unknown");
    let log = |id: usize| std::fs::read_to_string(path(format!("{id}.log"))).expect("a log");
    wait_for("the transition in both logs", || {
        [1, 2].iter().all(|id| log(*id).contains("drive is down drive_id=3 ")).then_some(())
    });
    assert!((log(1) + &log(2)).contains("marking drive down drive_id=3 reason=\"connection refused\""));
    assert!(log(1).contains("Raft leader elected"));

    drop(two);
    wait_for_pg("the loss of the quorum", &|pg| pg.blocker.is_some());
    assert!(cluster(&one, &["pg", &id]).contains(", BLOCKED; "));
}
