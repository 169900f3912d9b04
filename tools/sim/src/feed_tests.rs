//! The change feed of a placement group, as a reader of it meets it.

use std::{cell::RefCell, ops::Bound, rc::Rc};

use stria_base::PgId;
use stria_env::Env;
use stria_store::{Change, Feed, FeedAnswer, NewBody, StoreConfig, StoreError};

use crate::{
    node::{self, Machine, Node},
    regressions::{checkpoint, config, cut, machine, put, run, stop, up},
    world::SimEnv,
};

const PG: PgId = PgId(0);

/// The numbers of the records that a reader gets next, or the number up to which it has to compare.
fn next(machine: &Machine, feed: &Rc<Feed<SimEnv>>, after: u64) -> Result<Vec<u64>, u64> {
    let feed = feed.clone();
    match run(machine, async move { feed.next(after).await }).expect("no faults") {
        FeedAnswer::Records(records) => Ok(records.iter().map(|record| record.pg_seq).collect()),
        FeedAnswer::Behind { committed } => Err(committed),
    }
}

fn feed(node: &Node) -> Rc<Feed<SimEnv>> {
    Rc::new(node.stores[0].feed(PG).expect("the store has started"))
}

#[test]
fn a_reader_follows_from_its_registration_on() {
    let machine = machine(100);
    let node = up(&machine, 1);
    put(&machine, &node, 0, b"a", 1).expect("no faults");
    let reader = feed(&node);
    assert_eq!(next(&machine, &reader, 0), Err(1), "the first record was written before");
    put(&machine, &node, 1, b"other", 2).expect("no faults");
    put(&machine, &node, 0, b"a", 3).expect("no faults");
    put(&machine, &node, 0, b"b", 4).expect("no faults");
    assert_eq!(next(&machine, &reader, 1), Ok(vec![2, 3]), "of this placement group alone");
    drop(reader);
    assert_eq!(node.stores[0].feed_bytes().get(), 0, "nobody reads");
    stop(&machine, &node);
    let node = up(&machine, 1);
    assert_eq!(next(&machine, &feed(&node), 2), Err(3), "the feed begins anew with a start");
}

#[test]
fn a_reader_waits_until_a_record_is_committed() {
    let machine = machine(100);
    let node = up(&machine, 1);
    let (got, reader, store) = (Rc::new(RefCell::new(None)), feed(&node), node.stores[0].clone());
    store.defer_commits(PG);
    machine.world.spawn({
        let got = got.clone();
        async move { *got.borrow_mut() = Some(reader.next(0).await) }
    });
    let put = Change::Put { key: (*b"a").into(), meta: Box::default(), body: NewBody::None };
    drop(store.commit(PG, vec![put]).expect("no faults"));
    let env = node.envs[0].clone();
    run(&machine, async move { env.sleep(1_000_000_000).await });
    assert!(got.borrow().is_none(), "the record is on stable media, and held back");
    store.advance(PG, u64::MAX);
    machine.world.run_until(|| got.borrow().is_some());
    assert!(matches!(&*got.borrow(), Some(Ok(FeedAnswer::Records(records))) if records.len() == 1));
}

/// A record is on stable media, held back, and in no feed when a reader registers: rows that the reader compares before the record
/// is committed lack it.
#[test]
fn a_reader_compares_after_what_was_held_back_before_it_came() {
    let machine = machine(100);
    let node = up(&machine, 1);
    let store = node.stores[0].clone();
    put(&machine, &node, 0, b"a", 1).expect("no faults");
    store.defer_commits(PG);
    let put = |key: &[u8]| Change::Put { key: key.into(), meta: Box::default(), body: NewBody::None };
    drop(store.commit(PG, vec![put(b"b")]).expect("no faults"));
    let env = node.envs[0].clone();
    run(&machine, async move { env.sleep(1_000_000_000).await });
    let reader = feed(&node);
    drop(store.commit(PG, vec![put(b"c")]).expect("no faults"));
    store.advance(PG, u64::MAX);
    assert_eq!(next(&machine, &reader, 1), Err(2), "record 2 is in no feed");
    assert_eq!(next(&machine, &reader, 2), Ok(vec![3]));
}

#[test]
fn rows_that_cleaning_moves_are_no_news() {
    let machine = machine(100);
    let node = up(&machine, 1);
    put(&machine, &node, 0, b"a", 1).expect("no faults");
    cut(&machine);
    let node = up(&machine, 1);
    let reader = feed(&node);
    put(&machine, &node, 0, b"b", 2).expect("no faults");
    checkpoint(&machine, &node);
    let moving = node.clone();
    let cleaned = run(&machine, async move { moving.clean_eagerly(0, 0, None).await }).expect("no faults");
    assert!(cleaned && node.stores[0].stats().relocated_bytes > 0, "the row was moved");
    put(&machine, &node, 0, b"c", 3).expect("no faults");
    assert_eq!(next(&machine, &reader, 1), Ok(vec![2, 3]));
}

/// Pages name every row once, also where the rows are left to their runs.
#[test]
fn pages_of_numbers_name_every_row() {
    for index_bytes_max in [0, u64::MAX] {
        let machine = machine(100);
        let config = StoreConfig { index_bytes_max, ..config(1) };
        let node = run(&machine, node::open(machine.clone(), config)).expect("the node comes up");
        for (key, number) in [(b"a", 1), (b"b", 2), (b"c", 3), (b"a", 4)] {
            put(&machine, &node, 0, key, number).expect("no faults");
        }
        checkpoint(&machine, &node);
        assert_eq!(node.stores[0].is_resident(PG), index_bytes_max > 0);
        let store = node.stores[0].clone();
        let pages = run(&machine, async move {
            let first = store.numbers(PG, Bound::Unbounded, 2).await?;
            let second = store.numbers(PG, Bound::Excluded(b"b"), 2).await?;
            Ok::<_, StoreError>([first, second])
        });
        let key = |key: &[u8], number| (Box::from(key), number);
        assert_eq!(pages.expect("no faults"), [vec![key(b"a", 4), key(b"b", 2)], vec![key(b"c", 3)]]);
    }
}
