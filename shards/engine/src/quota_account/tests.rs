//! Checks that a quota shared by several cores holds under any interleaving.

use super::*;

const CORES: usize = 4;
const QUOTA: &str = "arn:aws:s3:::b";
const BUCKET: BucketId = BucketId(1);

fn quotas(limit: Amount) -> Arc<Quotas> {
    let name: Arc<str> = QUOTA.into();
    let limits = BTreeMap::from([(name.clone(), limit)]);
    Arc::new(Quotas { limits, of_bucket: BTreeMap::from([(BUCKET, vec![name])]) })
}

/// One core with its quota account, its rows and its writes in flight.
#[derive(Default)]
struct Core {
    quota_account: QuotaAccount,
    rows: Vec<u64>,
    writes: Vec<(ReservationId, u64)>,
}

impl Core {
    fn count(&mut self) {
        let group = *keys::object(BUCKET, b"").first_chunk().expect("bucket and kind");
        let sum = PrefixUsage { rows: self.rows.len() as u64, body_bytes: self.rows.iter().sum() };
        if self.quota_account.is_stale {
            self.quota_account.recount(vec![(group, sum)]);
        }
        self.quota_account.count(group, sum);
    }

    fn taken(&self) -> Amount {
        let bytes = self.rows.iter().chain(self.writes.iter().map(|(_, bytes)| bytes)).sum();
        Amount { bytes, objects: (self.rows.len() + self.writes.len()) as u64 }
    }

    fn write(&mut self, bytes: u64) -> Option<QuotaShortage> {
        self.count();
        match self.quota_account.reserve(BUCKET, Amount { bytes, objects: 1 }) {
            ReserveOutcome::Reserved(id) => {
                self.writes.push((id, bytes));
                None
            }
            ReserveOutcome::Exhausted(shortage) => Some(shortage),
            ReserveOutcome::Unlimited => panic!("the bucket has a quota"),
        }
    }

    fn end(&mut self, nth: usize, is_stored: bool) {
        let (id, bytes) = self.writes.swap_remove(nth);
        self.quota_account.begin(id);
        self.quota_account.release_quota(id);
        if is_stored {
            self.rows.push(bytes);
            self.count();
        }
        self.quota_account.end(id);
    }
}

/// A redistribution of the quota. It proceeds in steps that interleave with other work.
struct Round {
    shortage: QuotaShortage,
    core: usize,
    levels: Vec<Amount>,
    /// The new allotments once all cores have reported their usage, and the number of cores that
    /// have received theirs.
    allotments: Option<(Vec<Amount>, usize)>,
}

impl Round {
    fn new(shortage: QuotaShortage, core: usize) -> Self {
        Self { shortage, core, levels: Vec::new(), allotments: None }
    }

    /// Takes the next step; true at the end. `refused` is called when the limit leaves too little.
    fn step(&mut self, cores: &mut [Core], refused: &mut dyn FnMut()) -> bool {
        let QuotaShortage { quota, limit, needed } = self.shortage.clone();
        if let Some((allotments, known)) = &mut self.allotments {
            cores[*known].count();
            cores[*known].quota_account.set_allotment(&quota, limit, allotments[*known]);
            *known += 1;
            return *known == CORES;
        }
        let core = &mut cores[self.levels.len()];
        core.count();
        let Some(freeze_allotment) = core.quota_account.freeze_allotment(&quota, limit) else { return true };
        self.levels.push(freeze_allotment);
        if self.levels.len() < CORES {
            return false;
        }
        let (allotments, is_enough) = divide_quota(limit, &self.levels, needed, self.core);
        self.allotments = Some((allotments, 0));
        if !is_enough {
            refused();
        }
        false
    }
}

struct TestRng(u64);

impl TestRng {
    fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 16) as usize % end
    }
}

fn taken(cores: &[Core]) -> Amount {
    cores.iter().fold(Amount::default(), |sum, core| sum.plus(core.taken()))
}

/// No interleaving exceeds the limit, even while the limit changes. A change reaches the cores one
/// by one, and the next change starts once all have it.
#[test]
fn no_order_of_steps_exceeds_the_limit() {
    for seed in 1..=4_000 {
        let mut rng = TestRng::new(seed);
        let mut cores: Vec<Core> = (0..CORES).map(|_| Core::default()).collect();
        let mut limit = Amount { bytes: 10_000, objects: 60 };
        cores.iter_mut().for_each(|core| core.quota_account.set_quotas(&quotas(limit)));
        let mut round: Option<Round> = None;
        // The new quotas, the number of cores that have them, and the previous limit.
        let mut pending_limit: Option<(Arc<Quotas>, usize, Amount)> = None;
        for _ in 0..400 {
            let before = taken(&cores);
            let nth = rng.below(CORES);
            let core = &mut cores[nth];
            match rng.below(8) {
                0 | 1 => {
                    let shortage = core.write(rng.below(1_500) as u64);
                    round = round.or(shortage.map(|shortage| Round::new(shortage, nth)));
                }
                2 if !core.writes.is_empty() => core.end(rng.below(core.writes.len()), rng.below(5) > 0),
                3 if !core.rows.is_empty() => drop(core.rows.swap_remove(rng.below(core.rows.len()))),
                4 if pending_limit.is_none() && rng.below(8) == 0 => {
                    let next = Amount { bytes: rng.below(20_000) as u64, objects: rng.below(90) as u64 };
                    pending_limit = Some((quotas(next), 0, limit));
                    limit = next;
                }
                5 => {
                    if let Some((quotas, known, _)) = &mut pending_limit {
                        cores[*known].quota_account.set_quotas(quotas);
                        *known += 1;
                        pending_limit = pending_limit.filter(|(_, known, _)| *known < CORES);
                    }
                }
                _ => {
                    if round.as_mut().is_some_and(|round| round.step(&mut cores, &mut || ())) {
                        round = None;
                    }
                }
            }
            let old = pending_limit.as_ref().map_or(limit, |(.., old)| *old);
            let now = taken(&cores);
            assert!(
                now.bytes <= limit.bytes.max(old.bytes).max(before.bytes),
                "seed {seed}: {now:?} of {limit:?}"
            );
            assert!(
                now.objects <= limit.objects.max(old.objects).max(before.objects),
                "seed {seed}: {now:?}"
            );
        }
    }
}

/// A single writer can use the entire quota, so a rejection means that the body does not fit.
#[test]
fn a_quota_can_be_used_to_the_last_byte() {
    for seed in 1..=200 {
        let mut rng = TestRng::new(seed);
        let mut cores: Vec<Core> = (0..CORES).map(|_| Core::default()).collect();
        let limit = Amount { bytes: 100_000, objects: u64::MAX };
        cores.iter_mut().for_each(|core| core.quota_account.set_quotas(&quotas(limit)));
        let (mut refusals, mut rounds) = (0, 0);
        while refusals < 40 {
            let (nth, bytes) = (rng.below(CORES), rng.below(3_000) as u64 + 1);
            while let Some(shortage) = cores[nth].write(bytes) {
                let (mut round, mut is_refused) = (Round::new(shortage, nth), false);
                while !round.step(&mut cores, &mut || is_refused = true) {}
                rounds += 1;
                if is_refused {
                    assert!(taken(&cores).bytes + bytes > limit.bytes, "seed {seed}");
                    refusals += 1;
                    break;
                }
            }
            if !cores[nth].writes.is_empty() {
                cores[nth].end(0, true);
            }
        }
        assert!(taken(&cores).bytes > 99_000, "seed {seed}: {:?}", taken(&cores));
        assert!(rounds < 80, "seed {seed}: {rounds} rounds for some hundred writes");
    }
}

#[test]
fn a_core_that_knows_another_limit_takes_no_part() {
    let (limit, old) = (Amount { bytes: 10, objects: 10 }, Amount { bytes: 20, objects: 10 });
    let mut core = Core::default();
    core.quota_account.set_quotas(&quotas(limit));
    core.count();
    assert_eq!(core.quota_account.freeze_allotment(QUOTA, old), None);
    core.quota_account.set_allotment(QUOTA, old, old);
    assert!(core.write(1).is_some(), "the allotment is unchanged");
    core.quota_account.set_allotment(QUOTA, limit, limit);
    assert!(core.write(1).is_none());
}

#[test]
fn an_overwrite_reserves_no_object() {
    let limit = Amount { bytes: u64::MAX, objects: 2 };
    let mut core = Core { rows: vec![5; 3], ..Core::default() };
    core.quota_account.set_quotas(&quotas(limit));
    core.count();
    core.quota_account.set_allotment(QUOTA, limit, limit);
    let ReserveOutcome::Reserved(id) = core.quota_account.reserve(BUCKET, Amount { bytes: 9, objects: 0 })
    else {
        panic!("bytes are not limited")
    };
    assert!(!core.quota_account.claim_object(id), "the key lost its object, and there are too many already");
    core.rows.truncate(1);
    core.count();
    assert!(core.quota_account.claim_object(id));
    assert!(core.write(1).is_some(), "the reservation is claimed");
    core.quota_account.end(id);
    assert!(core.write(1).is_none());
}
