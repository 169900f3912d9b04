//! Rows that are copied from another node, at the store of the node that gets them.

use bytes::Bytes;
use stria_base::{DataId, Hlc, PgId};
use stria_env::Env;
use stria_placement::NodeState;
use stria_store::{BodyRef, Change, NewBody, StoreError};

use crate::{
    cluster::Nodes,
    cluster_clients,
    node::{Machine, Node},
    regressions::{checkpoint, config, cut, machine, put, run, stop, up},
    value::{fill_body, is_body},
};

const PG: PgId = PgId(0);
const KEY: &[u8] = b"copied";
/// The number of the last record at the other node.
const REACHED: u64 = 5;

/// The row of [`KEY`] as another node sends it, with this body.
fn row(number: u64) -> (Change, Hlc) {
    let mut body = vec![0; 5_000];
    fill_body(number, 0, &mut body);
    let body = NewBody::Inline { id: DataId(number.into()), bytes: Bytes::from(body) };
    (Change::Put { key: KEY.into(), meta: Box::default(), body }, Hlc(number))
}

/// Whether the visible row of [`KEY`] has this body.
async fn has_body(node: &Node, number: u64) -> Result<bool, StoreError> {
    let inline = node.stores[0].row(PG, KEY, |row| match row.map(|row| row.body()) {
        Some(BodyRef::Inline(inline)) => inline,
        other => panic!("the body is inline: {other:?}"),
    });
    Ok(is_body(number, 0, &node.stores[0].read_inline(&inline).await?))
}

/// Begins to copy the rows of [`PG`], and gets these.
fn begin_to_copy(machine: &Machine, node: &Node, rows: Vec<(Change, Hlc)>) {
    let store = node.stores[0].clone();
    let copied = async move {
        store.set_incomplete(PG, None).await?;
        store.backfill_rows(PG, REACHED, rows).await
    };
    run(machine, copied).expect("no faults");
}

#[test]
fn a_copy_that_brought_no_row_yet_goes_on_after_a_restart() {
    let machine = machine(100);
    let node = up(&machine, 1);
    put(&machine, &node, PG.0, b"old", 1).expect("no faults");
    begin_to_copy(&machine, &node, Vec::new());
    // The log has nothing behind the copy that would flush it.
    put(&machine, &node, 1, b"next", 2).expect("no faults");
    cut(&machine);
    assert!(up(&machine, 1).stores[0].is_incomplete(PG), "rows are missing, and the node does not know");
}

/// A copy that is broken off and begun again may bring a row twice with the same number, the second time as it has become meanwhile.
#[test]
fn cleaning_does_not_bring_back_what_a_copy_replaced() {
    let mut cleaned = 0;
    for delay_ns in (0..60).map(|nth| nth * 10_000) {
        let machine = machine(100);
        let node = up(&machine, 1);
        begin_to_copy(&machine, &node, vec![row(1)]);
        cut(&machine);
        // The log goes on in another segment, so the one with the row may be cleaned once a checkpoint covers it.
        let node = up(&machine, 1);
        put(&machine, &node, 1, b"next", 2).expect("no faults");
        checkpoint(&machine, &node);
        let (store, env) = (node.stores[0].clone(), node.envs[0].clone());
        machine.world.spawn(async move {
            env.sleep(delay_ns).await;
            store.backfill_rows(PG, REACHED, vec![row(3)]).await.expect("no faults");
        });
        let test = async move {
            let is_clean = node.clean_eagerly(0, 0, None).await?;
            node.envs[0].sleep(1_000_000_000).await;
            Ok::<_, StoreError>((is_clean, has_body(&node, 3).await?))
        };
        let (is_clean, is_new) = run(&machine, test).expect("no faults");
        assert!(is_new, "copied again after {delay_ns} ns");
        cleaned += u32::from(is_clean);
    }
    assert!(cleaned > 1, "the segment was freed {cleaned} times");
}

/// A node may delete what it has copied, or copy from another node, after a checkpoint and a restart.
#[test]
fn a_restart_knows_the_numbers_of_copied_rows() {
    let machine = machine(100);
    let node = up(&machine, 1);
    begin_to_copy(&machine, &node, vec![row(1)]);
    // The second one covers the log that has the row.
    (0..2).for_each(|_| checkpoint(&machine, &node));
    drop(node);
    cut(&machine);
    let node = up(&machine, 1);
    let store = node.stores[0].clone();
    assert!(store.is_incomplete(PG) && store.last_record(PG) >= REACHED, "{}", store.last_record(PG));
    let gone = vec![(Change::Delete { key: KEY.into() }, Hlc(9))];
    run(&machine, async move { store.backfill_rows(PG, store.last_record(PG), gone).await })
        .expect("no faults");
}

/// A node that gave rows away, or still copies them, is stopped for maintenance.
#[test]
fn an_orderly_stop_does_not_forget_that_rows_are_missing() {
    for checkpoints in 0..3 {
        let machine = machine(100);
        let node = up(&machine, 1);
        begin_to_copy(&machine, &node, vec![row(1)]);
        for number in 0..checkpoints {
            put(&machine, &node, 1, b"next", number).expect("no faults");
            checkpoint(&machine, &node);
        }
        stop(&machine, &node);
        drop(node);
        let node = up(&machine, 1);
        assert!(node.stores[0].is_incomplete(PG), "after {checkpoints} checkpoints");
        // And after another one.
        stop(&machine, &node);
        drop(node);
        assert!(up(&machine, 1).stores[0].is_incomplete(PG), "after {checkpoints} checkpoints and two stops");
    }
}

#[test]
fn a_copy_of_a_node_serves_alone() {
    let machine = machine(100);
    let node = up(&machine, 1);
    let store = node.stores[0].clone();
    run(&machine, async move { store.set_incomplete(PG, None).await }).expect("no faults");
    cut(&machine);
    drop(node);
    let node = up(&machine, 1);
    let store = node.stores[0].clone();
    run(&machine, async move { stria_node::accept_incomplete_pgs(&store).await });
    put(&machine, &node, PG.0, b"next", 2).expect("it takes writes");
    assert!(!node.stores[0].is_incomplete(PG));
}

#[test]
fn a_copy_of_a_node_founds_a_cluster_with_what_it_has() {
    let machine = machine(100);
    let cores = machine.cores();
    let node = up(&machine, cores);
    let store = node.stores[0].clone();
    run(&machine, async move { store.set_incomplete(PG, None).await }).expect("no faults");
    cut(&machine);
    drop(node);
    let nodes = Nodes::new(vec![machine.clone()], config(cores), &[NodeState::Active]);
    for start in 1..3 {
        let nodes = nodes.clone();
        let write = async move {
            nodes.start(1).await;
            let written = cluster_clients::put(&nodes.routers(1)[0], u64::from(PG.0), start, 100).await;
            nodes.kill(1, true);
            written
        };
        run(&machine, write).expect("it serves alone");
    }
}
