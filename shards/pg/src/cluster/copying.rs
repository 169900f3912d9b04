//! Catching up: records that another node still has are fetched; where it has them no more, its rows are compared and copied.
//!
//! Invariant: a PG says nothing of its log while rows are copied, also after a restart in between. Afterwards it goes on behind the last
//! record whose rows were visible at the other node when the comparison began: what changed since comes as records, perhaps once more.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, ControlFlow},
    rc::Rc,
};

use bytes::Bytes;
use stria_base::{PgId, hash::hash64};
use stria_env::Env;
use stria_store::{Change, NewBody, ReplicatedRecord, RowView, StoreError};

use super::{
    Inner,
    lessons::Lesson,
    message::{Answer, CopiedBody, CopiedRow, GroupNote, KeyPage, Question},
    retry_log::Retried,
};
use crate::protocol::{Log, NodeId, PgMapping, epoch_of, number};

/// The largest number of PGs of a core that copy rows at the same time; and while some cannot be written without this node.
const COPIES_AT_ONCE: usize = 4;
const NEEDED_AT_ONCE: usize = 16;
/// Keys in a page of the comparison.
pub(super) const KEYS_PER_PAGE: usize = 1_000;
/// Bytes of rows and their bodies after which they are written, before more are fetched.
const BODIES_BYTES: u64 = 16 << 20;
/// A row counts as so many bytes at least: each is a read at the other node, and at the pace of bytes alone small ones would take all its time.
const ROW_BYTES_MIN: u64 = 16 << 10;
/// Bytes of rows after which no more are sent at once.
const ROWS_BYTES: usize = 512 << 10;
/// Time after which no more are read for one message, nanoseconds: who asked would not wait for it.
const ROWS_NS: u64 = 1_000_000_000;
/// Longest wait for an answer, nanoseconds.
const ANSWER_NS_MAX: u64 = 10_000_000_000;
/// Pause before the next attempt, nanoseconds.
const RETRY_NS: u64 = 100_000_000;
/// Shortest and longest pause before the next attempt to copy rows for which there was no room, nanoseconds: as long as the last one took.
const ROOM_RETRY_NS: (u64, u64) = (2_000_000_000, 30_000_000_000);

/// Whether the first of these records behind the last `common` one comes before `last`, the last record of the log here, which does not count: then
/// rows have to be compared.
pub(super) fn is_passed(last: u64, common: u64, records: &[Bytes]) -> bool {
    let first =
        records.iter().filter_map(|record| ReplicatedRecord::number(record)).find(|number| *number > common);
    first.is_some_and(|first| first <= last)
}

/// What tells a row from others of its key. Stamps alone do not: two primaries may have given the same one, of which only one counts.
fn fingerprint(row: &RowView<'_>) -> u64 {
    hash64(row.hlc.0, row.meta)
}

impl<E: Env> Inner<E> {
    /// As new primary: fetches what the best log has more than this one.
    pub(super) fn fetch_if_needed(self: &Rc<Self>, pg: PgId) {
        let mut member = self.members[&pg].borrow_mut();
        if member.is_catching_up {
            return;
        }
        let Some((node, log)) = member.group.wants_log().map(|(node, log)| (node, log.clone())) else {
            return;
        };
        member.is_catching_up = true;
        drop(member);
        let inner = self.clone();
        self.env.spawn(async move {
            if !inner.fetch(pg, node, &log).await {
                inner.env.sleep(RETRY_NS).await;
            }
            inner.caught_up(pg);
        });
    }

    /// Follows the primary again, which has to repeat what it said meanwhile: nothing of it was taken.
    pub(super) fn caught_up(self: &Rc<Self>, pg: PgId) {
        self.members[&pg].borrow_mut().is_catching_up = false;
        self.ask_primary(pg);
        self.write(pg, Vec::new(), &[]);
    }

    /// Asks the primary of a PG to repeat what this node may not have heard.
    pub(super) fn ask_primary(self: &Rc<Self>, pg: PgId) {
        let (epoch, primary, after) = {
            let group = &self.members[&pg].borrow().group;
            (group.entry().epoch, group.entry().primary, group.log().last())
        };
        if primary != self.me.node {
            self.say(pg, primary, GroupNote::Wants { epoch, after });
        }
    }

    async fn fetch(self: &Rc<Self>, pg: PgId, from: NodeId, log: &Log) -> bool {
        let (epoch, common, last) = {
            let group = &self.members[&pg].borrow().group;
            (group.entry().epoch, group.log().common(log), group.log().last())
        };
        let is_visible = common != last && common < self.store().commit_limit(pg);
        let Some(place) = self.place(from, pg) else { return false };
        if is_visible || !self.members[&pg].borrow().group.is_whole() {
            return self.copy_as_primary(pg, epoch, from).await;
        }
        match self.links.ask(place, &Question::Fetch(pg, epoch, common), ANSWER_NS_MAX).await {
            Ok(Answer::Records(_, records)) if is_passed(last, common, &records) => {
                self.copy_as_primary(pg, epoch, from).await
            }
            Ok(Answer::Records(log, records)) if !records.is_empty() && self.is_in(pg, epoch) => {
                let writes = self.members[&pg].borrow_mut().group.fetched(&log);
                let numbered = |record: Bytes| Some((from, ReplicatedRecord::number(&record)?, record));
                self.write(pg, writes, &records.into_iter().filter_map(numbered).collect::<Vec<_>>());
                true
            }
            Ok(Answer::Records(..)) if !self.is_in(pg, epoch) => false,
            Ok(Answer::Records(..)) | Err(_) => {
                // If it lives it is asked again for what it has; else others are enough. It has fewer
                // records than it reported if it has discarded the tail of its WAL since.
                let writes = self.members[&pg].borrow_mut().group.forget_answer(from);
                self.write(pg, writes, &[]);
                false
            }
            Ok(Answer::TooOld) => self.copy_as_primary(pg, epoch, from).await,
            _ => false,
        }
    }

    /// Copies rows as new primary, unless the node that has them can serve itself: then the rows that are here stay whole.
    async fn copy_as_primary(self: &Rc<Self>, pg: PgId, epoch: u32, from: NodeId) -> bool {
        {
            let mut member = self.members[&pg].borrow_mut();
            let entry = member.group.entry();
            if entry.epoch == epoch && entry.acting.contains(&from) {
                member.given_up = (epoch, Some(from));
                self.to_report.notify_all();
                return false;
            }
        }
        self.copy(pg, from).await.is_ok()
    }

    /// Whether `epoch` is the newest one of a PG that this node knows of.
    pub(super) fn is_in(&self, pg: PgId, epoch: u32) -> bool {
        self.members.get(&pg).is_some_and(|member| member.borrow().group.entry().epoch == epoch)
    }

    /// Answers a node that lacks the records behind the one with the number `after`, if both know the same epoch: the log of a later one may have
    /// taken back what that node goes on with.
    pub(super) fn records_after(&self, pg: PgId, epoch: u32, after: u64) -> Answer {
        let member = self.members.get(&pg).filter(|_| self.is_in(pg, epoch));
        let Some(member) = member else { return Answer::Elsewhere };
        let Some(records) = self.records.borrow().after(pg, after) else { return Answer::TooOld };
        let mut log = member.borrow().group.log().clone();
        let upto = records.last().map_or(after, |(number, _)| *number);
        if !log.has(upto) {
            return Answer::TooOld;
        }
        log.cut(upto);
        Answer::Records(log, records.into_iter().map(|(_, record)| record).collect())
    }

    /// Copies the rows of the primary, which has `committed` records up to this one, as soon as it is the turn of the PG.
    pub(super) fn copy_from(self: &Rc<Self>, pg: PgId, from: NodeId, committed: u64) {
        if !self.members[&pg].borrow().is_catching_up {
            self.to_copy.borrow_mut().insert(pg, (from, committed));
            self.begin_copies();
        }
    }

    /// Begins to copy the rows of PGs whose turn it is: first of those that cannot be written without this node.
    fn begin_copies(self: &Rc<Self>) {
        loop {
            let running = self.copying.get();
            let next = {
                let to_copy = self.to_copy.borrow();
                let needed = to_copy.iter().find(|(pg, (_, committed))| self.is_needed(**pg, *committed));
                let most = if needed.is_some() { NEEDED_AT_ONCE } else { COPIES_AT_ONCE };
                let next = needed.or_else(|| to_copy.first_key_value()).filter(|_| running < most);
                next.map(|(pg, (from, _))| (*pg, *from))
            };
            let Some((pg, from)) = next else { return };
            self.to_copy.borrow_mut().remove(&pg);
            {
                let mut member = self.members[&pg].borrow_mut();
                // The next primary says so itself.
                if member.is_catching_up || member.group.entry().primary != from {
                    continue;
                }
                member.is_catching_up = true;
            }
            self.copying.set(running + 1);
            let inner = self.clone();
            self.env.spawn(async move {
                let begun_ns = inner.env.mono_ns();
                if let Err(error) = inner.copy(pg, from).await {
                    if let Some(failures) = inner.failures_to_log(Retried::Backfill, from) {
                        tracing::info!(pg = pg.0, peer = %from, failures, %error, "backfill failed; retrying");
                    }
                    let is_full = matches!(error, StoreError::Full { .. });
                    // A node that stays full would keep the primary comparing all the time.
                    let (least_ns, most_ns) = ROOM_RETRY_NS;
                    let room_ns = (inner.env.mono_ns() - begun_ns).clamp(least_ns, most_ns);
                    inner.env.sleep(if is_full { room_ns } else { RETRY_NS }).await;
                }
                inner.copying.set(inner.copying.get() - 1);
                inner.caught_up(pg);
                inner.begin_copies();
            });
        }
    }

    /// Whether a PG waits for this node: its primary has `committed` nothing in its epoch yet, or no other living member could take the place of this one.
    fn is_needed(&self, pg: PgId, committed: u64) -> bool {
        let (member, map) = (self.members[&pg].borrow(), self.map.borrow());
        let PgMapping { epoch, acting, .. } = member.group.entry();
        let is_up = |id: &&NodeId| map.nodes.get(id).is_some_and(|node| node.is_up);
        let is_short = acting.iter().filter(is_up).count() <= acting.len() / 2 + 1;
        acting.contains(&self.me.node) && (epoch_of(committed) < *epoch || is_short)
    }

    async fn copy(self: &Rc<Self>, pg: PgId, from: NodeId) -> Result<(), StoreError> {
        let epoch = self.members[&pg].borrow().group.entry().epoch;
        let mut page = self.ask_keys((pg, epoch), from, None).await?;
        let (base, reached) = (page.log.clone(), page.log.last());
        self.stop_writing(pg).await;
        // Records that are here may have higher numbers than that, and others count on them: then the other node first has to come further.
        if reached < self.store().last_record(pg) {
            self.go_on_writing(pg);
            return Err(StoreError::Starting);
        }
        let copied = async {
            self.members[&pg].borrow_mut().group.begin_copying();
            self.store().set_incomplete(pg, None).await?;
            let mut after: Option<Box<[u8]>> = None;
            // Without room the comparison goes on: what is gone on later pages makes some.
            let mut room = Ok(());
            loop {
                let wanted = self.compare_page(pg, reached, after.as_deref(), &page).await?;
                if room.is_ok() {
                    match self.copy_keys((pg, epoch), from, reached, wanted).await {
                        full @ Err(StoreError::Full { .. }) => room = full,
                        copied => copied?,
                    }
                }
                if !page.more {
                    break;
                }
                after = page.rows.last().map(|(key, _)| key.clone());
                page = self.ask_keys((pg, epoch), from, after.clone()).await?;
            }
            room?;
            self.store().set_incomplete(pg, Some(reached)).await
        };
        let copied = copied.await;
        let writes = {
            let mut member = self.members[&pg].borrow_mut();
            match &copied {
                Ok(()) => {
                    self.records.borrow_mut().begin(pg, reached);
                    member.group.copied(base)
                }
                Err(_) if !self.store().is_incomplete(pg) => member.group.keeps_rows(),
                Err(_) => Vec::new(),
            }
        };
        self.go_on_writing(pg);
        self.write(pg, writes, &[]);
        copied
    }

    async fn ask_keys(
        &self,
        (pg, epoch): (PgId, u32),
        from: NodeId,
        after: Option<Box<[u8]>>,
    ) -> Result<KeyPage, StoreError> {
        let last = {
            let group = &self.members[&pg].borrow().group;
            group.is_whole().then(|| group.log().last())
        };
        match self.ask(from, pg, &Question::Keys(pg, epoch, after, last)).await? {
            Answer::Keys(_) if !self.is_in(pg, epoch) => Err(StoreError::RolledBack),
            Answer::Keys(page) => Ok(page),
            _ => Err(StoreError::NoResponse),
        }
    }

    pub(super) async fn ask(
        &self,
        node: NodeId,
        pg: PgId,
        question: &Question,
    ) -> Result<Answer, StoreError> {
        let place = self.place(node, pg).ok_or(StoreError::NoResponse)?;
        match self.links.ask(place, question, ANSWER_NS_MAX).await {
            Ok(Answer::Failed(error)) => Err(error),
            Ok(answer) => Ok(answer),
            Err(_) => Err(StoreError::NoResponse),
        }
    }

    /// Deletes the rows between two keys that another node does not have. Returns the keys whose rows differ, or are missing here.
    async fn compare_page(
        &self,
        pg: PgId,
        reached: u64,
        after: Option<&[u8]>,
        page: &KeyPage,
    ) -> Result<BTreeSet<Box<[u8]>>, StoreError> {
        let last = page.rows.last().filter(|_| page.more).map(|(key, _)| key);
        let mut here: BTreeMap<Box<[u8]>, u64> = BTreeMap::new();
        let scan = self.store().scan_rows(pg, after.map_or(Bound::Unbounded, Bound::Excluded), |key, row| {
            if last.is_some_and(|last| key > &last[..]) {
                return ControlFlow::Break(());
            }
            here.insert(key.into(), fingerprint(&row));
            ControlFlow::Continue(())
        });
        scan.await?;
        let mut wanted: BTreeSet<Box<[u8]>> = BTreeSet::new();
        for (key, there) in &page.rows {
            if here.remove(key) != Some(*there) {
                wanted.insert(key.clone());
            }
        }
        let hlc = self.store().next_hlc();
        let mut gone = here.into_keys().map(|key| (Change::Delete { key }, hlc)).peekable();
        while gone.peek().is_some() {
            // A record has to fit into a frame.
            let some = gone.by_ref().take(KEYS_PER_PAGE).collect();
            self.store().backfill_rows(pg, reached, some).await?;
        }
        Ok(wanted)
    }

    /// Makes the rows of these keys those of another node.
    async fn copy_keys(
        self: &Rc<Self>,
        (pg, epoch): (PgId, u32),
        from: NodeId,
        reached: u64,
        mut wanted: BTreeSet<Box<[u8]>>,
    ) -> Result<(), StoreError> {
        while !wanted.is_empty() {
            let keys = wanted.iter().cloned().collect();
            let Answer::Rows(1.., mut rows) = self.ask(from, pg, &Question::Rows(pg, keys)).await? else {
                return Err(StoreError::NoResponse);
            };
            let Some(last) = rows.last().map(|row| row.key.clone()) else { break };
            while !rows.is_empty() {
                if !self.is_in(pg, epoch) {
                    return Err(StoreError::RolledBack);
                }
                let mut bytes = 0;
                let is_enough = |row: &CopiedRow| {
                    bytes += row.bytes().max(ROW_BYTES_MIN);
                    bytes >= BODIES_BYTES
                };
                let some = rows.iter().position(is_enough).map_or(rows.len(), |at| at + 1);
                self.copy_some(pg, from, reached, rows.drain(..some)).await?;
                self.keep_pace(pg, bytes).await;
            }
            wanted.retain(|key| *key > last);
        }
        Ok(())
    }

    /// Writes rows of another node, with their bodies. After an error the space of these bodies is free again.
    async fn copy_some(
        self: &Rc<Self>,
        pg: PgId,
        from: NodeId,
        reached: u64,
        rows: impl Iterator<Item = CopiedRow>,
    ) -> Result<(), StoreError> {
        let (mut changes, mut space) = (Vec::new(), Vec::new());
        let copied = async {
            for CopiedRow { key, hlc, meta, body } in rows {
                let body = match body {
                    CopiedBody::None => NewBody::None,
                    CopiedBody::Inline(id, bytes) => NewBody::Inline { id, bytes },
                    CopiedBody::Extents(body) => {
                        match self.fetch_body(from, (pg, reached), &key, &body).await {
                            Ok(Some(body)) => NewBody::Extents(Box::new(body)),
                            // A row that was replaced meanwhile is left out: its change comes as a record.
                            Ok(None) => continue,
                            Err(StoreError::Corrupt { .. }) => {
                                self.rescue_body(from, pg, &key, *body).await?
                            }
                            Err(error) => return Err(error),
                        }
                    }
                    CopiedBody::Unreadable(body) => self.rescue_body(from, pg, &key, *body).await?,
                };
                if let NewBody::Extents(body) = &body {
                    space.extend(body.extents.iter().copied());
                }
                changes.push((Change::Put { key, meta, body }, hlc));
            }
            self.store().backfill_rows(pg, reached, changes).await
        };
        let copied = copied.await;
        // After `Failed` a restart may find the rows.
        if copied.as_ref().is_err_and(|error| !matches!(error, StoreError::Failed)) {
            self.store().release(space);
        }
        copied
    }

    /// Rests after this many bytes of rows, as the pace of learners demands. A member that lacks rows does not rest: it is needed.
    async fn keep_pace(&self, pg: PgId, bytes: u64) {
        let learns = self.members[&pg].borrow().group.entry().learners.contains(&self.me.node);
        let now_ns = self.env.mono_ns();
        if learns {
            // One pace for all PGs of the core: what was copied at the same time elsewhere counts too.
            let until_ns =
                self.learnt_until_ns.get().max(now_ns) + bytes * 1_000_000_000 / self.me.learn_bytes_per_s;
            self.learnt_until_ns.set(until_ns);
            self.env.sleep(until_ns - now_ns).await;
        }
    }

    /// Shows all rows of a PG to another node whose copy they need to count: to a new primary that goes on with this node's log, or to a member
    /// of an epoch that this node begins. If they do not count in the end, this node copies rows itself, as after a start.
    fn show_all(&self, pg: PgId) {
        let last = {
            let mut member = self.members[&pg].borrow_mut();
            member.shown = member.group.log().last();
            member.shown
        };
        self.records.borrow_mut().commit(pg, last);
        self.store().advance(pg, last);
    }

    /// A page of a PG's keys for a node that compares its rows.
    pub(super) async fn key_page(
        &self,
        (from, last): (NodeId, Option<u64>),
        (pg, epoch): (PgId, u32),
        after: Option<Box<[u8]>>,
    ) -> Answer {
        let member = self.members.get(&pg).filter(|_| self.is_in(pg, epoch));
        let Some(member) = member else { return Answer::Elsewhere };
        {
            let member = member.borrow();
            // What is still to be written may take back records that are here.
            let may_change = member.is_needed_by(from) && !member.group.is_written();
            // Once enough members have what there is, nobody waits for another one.
            if may_change || member.group.wants_served() || !member.may_show(from) {
                return Answer::Elsewhere;
            }
        }
        let lesson = Lesson { node: from, last, begins: after.is_none(), now_ns: self.env.mono_ns() };
        if !member.borrow_mut().may_teach(&lesson, &self.read_ns.borrow()) {
            return Answer::Elsewhere;
        }
        if member.borrow().is_needed_by(from) {
            self.show_all(pg);
        }
        let log = {
            let member = member.borrow();
            if !member.group.is_whole() {
                return Answer::Elsewhere;
            }
            let mut log = member.group.log().clone();
            let visible = self.visible(pg);
            if !log.has(visible) {
                return Answer::Elsewhere;
            }
            log.cut(visible);
            log
        };
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let (mut rows, mut more) = (Vec::new(), false);
        let scan = self.store().scan_rows(pg, from, |key, row| {
            if rows.len() == KEYS_PER_PAGE {
                more = true;
                return ControlFlow::Break(());
            }
            rows.push((key.into(), fingerprint(&row)));
            ControlFlow::Continue(())
        });
        match scan.await {
            // Rows may have been deleted meanwhile, because only others store them now.
            Ok(()) if !member.borrow().group.is_whole() => Answer::Elsewhere,
            Ok(()) => Answer::Keys(KeyPage { log, rows, more }),
            Err(error) => Answer::Failed(error),
        }
    }

    /// Number of the last record of a PG up to which all rows are visible. A record that begins an epoch has none.
    fn visible(&self, pg: PgId) -> u64 {
        let published = self.store().published_seq(pg);
        let hidden = self.records.borrow().after(pg, published).unwrap_or_default();
        let begins = |of: &u64| *of == number(epoch_of(*of), 0);
        hidden.iter().map(|(number, _)| *number).take_while(begins).last().unwrap_or(published)
    }

    /// Rows of a PG for a node that lacks them, as many as one message takes. None of a node that lacks rows itself: what is missing here would
    /// pass for deleted.
    pub(super) async fn rows(&self, from: NodeId, pg: PgId, keys: Vec<Box<[u8]>>) -> Answer {
        let Some(member) = self.members.get(&pg) else { return Answer::Elsewhere };
        member.borrow_mut().lessons.goes_on(from, self.env.mono_ns());
        let is_whole = || member.borrow().group.is_whole();
        if !is_whole() {
            return Answer::Elsewhere;
        }
        let visible = if member.borrow().may_show(from) { self.visible(pg) } else { 0 };
        let until_ns = self.env.mono_ns() + ROWS_NS;
        let mut rows = Vec::new();
        let mut bytes = 0;
        for key in keys {
            match self.row(pg, key).await {
                Ok(Some(row)) => {
                    bytes += row.key.len() + row.meta.len();
                    bytes += if let CopiedBody::Inline(_, body) = &row.body { body.len() } else { 0 };
                    rows.push(row);
                }
                Ok(None) => {}
                Err(error) => return Answer::Failed(error),
            }
            if bytes >= ROWS_BYTES || (!rows.is_empty() && self.env.mono_ns() >= until_ns) {
                break;
            }
        }
        let visible = if member.borrow().may_show(from) { visible } else { 0 };
        if is_whole() { Answer::Rows(visible, rows) } else { Answer::Elsewhere }
    }
}
