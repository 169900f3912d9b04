//! Decides whether a shard surveys or repairs next.
//!
//! A PG that has not been surveyed since the drives changed goes first, because it may need the
//! most urgent repair. But a degraded PG also asks for surveys again and again, and on a shard with
//! many large PGs one of those is always due. Repeated surveys therefore get a bounded share of the
//! time while repairs are waiting.

use std::time::Duration;

use stria_base::PgId;

use crate::fragments::{PgLayouts, placement::Urgency};

/// After a round of surveys, repairs have priority for this many times as long as it took.
const REPAIR_TIME_PER_SURVEY_TIME: u32 = 4;

/// The next work of a shard's repair task.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextWalk {
    Idle,
    Survey(Vec<PgId>),
    Repair(PgId, Urgency),
}

/// Shares the repair task's time between surveys and repairs.
#[derive(Default)]
pub(super) struct WalkSchedule {
    repairs_first_until: Duration,
}

impl WalkSchedule {
    /// Returns the next work among the PGs that the shard is `serving`.
    pub(super) fn next<'a>(
        &self,
        serving: impl Iterator<Item = (&'a PgId, &'a PgLayouts)> + Clone,
        now: Duration,
    ) -> NextWalk {
        let repairable = serving.clone().filter(|(_, state)| state.repair_at <= now);
        let most_urgent = repairable.filter_map(|(pg, state)| Some((state.tally.urgency?, *pg))).min();
        let defers_repeats = most_urgent.is_some() && now < self.repairs_first_until;
        let due =
            serving.filter(|(_, state)| state.is_survey_due(now) && !(defers_repeats && state.is_surveyed));
        let surveys: Vec<PgId> = due.map(|(pg, _)| *pg).collect();
        match most_urgent {
            _ if !surveys.is_empty() => NextWalk::Survey(surveys),
            Some((urgency, pg)) => NextWalk::Repair(pg, urgency),
            None => NextWalk::Idle,
        }
    }

    /// Records a round of surveys.
    pub(super) fn on_surveyed(&mut self, started: Duration, ended: Duration) {
        self.repairs_first_until = ended + REPAIR_TIME_PER_SURVEY_TIME * (ended - started);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{fragments::Tally, timeouts};

    const WALK: Duration = Duration::from_millis(100);

    /// Returns PGs whose bodies have no redundancy left, so that they are stale after every survey.
    fn degraded_pgs() -> BTreeMap<PgId, PgLayouts> {
        let tally = Tally { urgency: Some(Urgency::Rebuild(0)), ..Tally::default() };
        let state = || PgLayouts {
            is_stale: true,
            audit_at: Duration::MAX,
            tally: tally.clone(),
            ..PgLayouts::default()
        };
        (0..85).map(|pg| (PgId(pg), state())).collect()
    }

    /// A round of surveys outlasts each PG's pause here. Surveys used to go first in any case, so
    /// that the rebuild never began.
    #[test]
    fn repeated_surveys_do_not_starve_repairs() {
        let (mut pgs, mut schedule, mut now) = (degraded_pgs(), WalkSchedule::default(), Duration::ZERO);
        for _ in 0..2 * pgs.len() {
            match schedule.next(pgs.iter(), now) {
                NextWalk::Idle => break,
                NextWalk::Repair(pg, _) => {
                    now += WALK;
                    pgs.remove(&pg);
                }
                NextWalk::Survey(due) => {
                    let started = now;
                    for pg in due {
                        now += WALK;
                        let state = pgs.get_mut(&pg).expect("it is due");
                        (state.is_surveyed, state.survey_at) = (true, now + timeouts::scan_pause(WALK));
                    }
                    schedule.on_surveyed(started, now);
                }
            }
        }
        assert_eq!(pgs.len(), 0, "PGs that were never repaired");
    }

    #[test]
    fn a_first_survey_precedes_all_repairs() {
        let (mut pgs, mut schedule) = (degraded_pgs(), WalkSchedule::default());
        pgs.iter_mut().for_each(|(pg, state)| state.is_surveyed = pg.0 != 7);
        schedule.on_surveyed(Duration::ZERO, WALK);
        assert_eq!(schedule.next(pgs.iter(), WALK), NextWalk::Survey(vec![PgId(7)]));
    }
}
