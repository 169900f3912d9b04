//! Checks reads that are served while a store is still loading its runs.
//!
//! Invariant: reads before, during and after loading return the same rows, except in corrupt PGs.
//! Runs on the simulator's thread.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    ops::{Bound, ControlFlow},
    rc::Rc,
};

use stria_base::PgId;
use stria_drive::StartError;
use stria_env::Env;
use stria_pg::Router;
use stria_store::{PgState, ReplayReport, Row, Store, StoreError};

use crate::{drive::Starts, world::SimEnv};

/// The rows of each PG with their keys, which a scan and single reads must show alike; `None` for a
/// PG that could not be read.
type Seen = BTreeMap<PgId, Option<Vec<(Box<[u8]>, Row)>>>;

/// Lets writes begin on a shard. If its runs are still unread, rows are read before, meanwhile and
/// afterwards, and compared: always with [`Starts::Early`], and otherwise every second time.
///
/// # Errors
/// When the store cannot read its runs.
pub async fn begin(
    router: &Router<SimEnv>,
    store: &Store<SimEnv>,
    starts: Starts,
) -> Result<ReplayReport, StartError> {
    let is_watched = starts == Starts::Early || router.env().random().is_multiple_of(2);
    if !store.has_unread() || !is_watched {
        return stria_drive::begin(router, store, None).await;
    }
    let (env, before) = (router.env(), all_rows(store).await);
    let done: Rc<RefCell<Option<Result<ReplayReport, StartError>>>> = Rc::default();
    let (router, loading, result) = (router.clone(), store.clone(), done.clone());
    env.spawn(async move {
        let begun = stria_drive::begin(&router, &loading, None).await;
        *result.borrow_mut() = Some(begun);
    });
    let (mut meanwhile, mut pause_ns) = (Vec::new(), 1_000);
    while done.borrow().is_none() {
        meanwhile.push(all_rows(store).await);
        env.sleep(pause_ns).await;
        pause_ns *= 2;
    }
    let report = done.borrow_mut().take().expect("it is done")?;
    let after = all_rows(store).await;
    // Corrupt PGs are not compared: the rows they are left with may be older than those that were
    // read before.
    let is_active = |pg: &&PgId| store.pg_state(**pg) == PgState::Active;
    for (pg, seen) in std::iter::once(&before).chain(&meanwhile).flatten().filter(|(pg, _)| is_active(pg)) {
        assert!(seen.is_none() || *seen == after[pg], "PG {}: {seen:?} became {:?}", pg.0, after[pg]);
    }
    Ok(report)
}

async fn all_rows(store: &Store<SimEnv>) -> Seen {
    let mut seen = Seen::new();
    for pg in store.pgs() {
        seen.insert(pg, rows(store, pg).await.ok());
    }
    seen
}

async fn rows(store: &Store<SimEnv>, pg: PgId) -> Result<Vec<(Box<[u8]>, Row)>, StoreError> {
    let mut listed = Vec::new();
    let scan = store.scan_rows(pg, Bound::Unbounded, |key, row| {
        listed.push((Box::<[u8]>::from(key), row.seq));
        ControlFlow::Continue(())
    });
    scan.await?;
    let mut rows = Vec::new();
    for (key, seq) in listed {
        let _held = store.resolve(pg, &[&key]).await?;
        let row = store.row(pg, &key, |row| row.map(|row| row.to_row()));
        let row = row.expect("a row that is listed is found");
        assert_eq!(row.seq, seq, "a scan and a single read of PG {} differ", pg.0);
        rows.push((key, row));
    }
    Ok(rows)
}
