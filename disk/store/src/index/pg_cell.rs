//! Memory accounting for each PG and for all PGs of a shard.
//!
//! Invariant: the total is exact whenever no PG is mutably borrowed, because the borrow guard
//! recounts the PG when it is dropped. A write can therefore be checked against the memory budget
//! in constant time. Owned by one shard.

use std::{
    cell::{Cell, Ref, RefCell, RefMut},
    ops::{Deref, DerefMut},
    rc::Rc,
};

use crate::index::pg::Pg;

/// One PG of a shard, with the memory that it takes.
pub(crate) struct PgCell {
    pg: RefCell<Pg>,
    /// Memory of the PG when it was last changed, in bytes.
    bytes: Cell<u64>,
    /// Memory of all PGs of the shard, in bytes.
    sum: Rc<Cell<u64>>,
}

impl PgCell {
    /// Wraps a PG and adds its memory to `sum`.
    pub(crate) fn new(pg: Pg, sum: Rc<Cell<u64>>) -> Self {
        let cell = Self { pg: RefCell::new(pg), bytes: Cell::new(0), sum };
        drop(cell.borrow_mut());
        cell
    }

    pub(crate) fn borrow(&self) -> Ref<'_, Pg> {
        self.pg.borrow()
    }

    pub(crate) fn borrow_mut(&self) -> PgMut<'_> {
        PgMut { pg: self.pg.borrow_mut(), cell: self }
    }
}

/// A mutably borrowed PG. Dropping it updates the memory accounting.
pub(crate) struct PgMut<'a> {
    pg: RefMut<'a, Pg>,
    cell: &'a PgCell,
}

impl Deref for PgMut<'_> {
    type Target = Pg;

    fn deref(&self) -> &Pg {
        &self.pg
    }
}

impl DerefMut for PgMut<'_> {
    fn deref_mut(&mut self) -> &mut Pg {
        &mut self.pg
    }
}

impl Drop for PgMut<'_> {
    #[inline]
    fn drop(&mut self) {
        let (cell, now) = (self.cell, self.pg.bytes());
        cell.sum.set(cell.sum.get() + now - cell.bytes.replace(now));
    }
}
