//! Checks that a quota shared by several shards holds under any interleaving.

use super::*;

const SHARDS: usize = 4;
const QUOTA: &str = "arn:aws:s3:::b";
const BUCKET: BucketId = BucketId(1);

fn quotas(limit: Amount) -> Arc<Quotas> {
    let name: Arc<str> = QUOTA.into();
    let mut quotas = Quotas::default();
    quotas.limits.insert(name.clone(), limit);
    quotas.assign(BUCKET, vec![name]);
    Arc::new(quotas)
}

/// One shard with its quota account, its rows and its writes in flight.
#[derive(Default)]
struct Shard {
    quota_account: QuotaAccount,
    rows: Vec<u64>,
    writes: Vec<(ReservationId, u64)>,
}

impl Shard {
    fn count(&mut self) {
        let group = *keys::object(BUCKET, b"").first_chunk().expect("bucket and kind");
        let sum = PrefixUsage {
            rows: self.rows.len() as u64,
            body_bytes: self.rows.iter().sum(),
            ..PrefixUsage::default()
        };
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
        match self.quota_account.reserve(BUCKET, Amount { bytes, objects: 1 }, false) {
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
    shard: usize,
    levels: Vec<Amount>,
    /// The new allotments once all shards have reported their usage, and the number of shards that
    /// have received theirs.
    allotments: Option<(Vec<QuotaShare>, usize)>,
}

impl Round {
    fn new(shortage: QuotaShortage, shard: usize) -> Self {
        Self { shortage, shard, levels: Vec::new(), allotments: None }
    }

    /// Takes the next step; true at the end. `refused` is called when the limit leaves too little.
    fn step(&mut self, shards: &mut [Shard], refused: &mut dyn FnMut()) -> bool {
        let QuotaShortage { quota, limit, .. } = self.shortage.clone();
        if let Some((allotments, known)) = &mut self.allotments {
            shards[*known].count();
            shards[*known].quota_account.set_allotment(&quota, limit, allotments[*known]);
            *known += 1;
            return *known == SHARDS;
        }
        let shard = &mut shards[self.levels.len()];
        shard.count();
        let Some(freeze_allotment) = shard.quota_account.freeze_allotment(&quota, limit) else { return true };
        self.levels.push(freeze_allotment);
        if self.levels.len() < SHARDS {
            return false;
        }
        let (allotments, is_enough) =
            divide_quota(&self.shortage, Amount::default(), &self.levels, self.shard);
        self.allotments = Some((allotments, 0));
        if !is_enough {
            refused();
        }
        false
    }
}

fn share(amount: Amount) -> QuotaShare {
    QuotaShare { amount, objects_with_markers: amount.objects }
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

fn taken(shards: &[Shard]) -> Amount {
    shards.iter().fold(Amount::default(), |sum, shard| sum.plus(shard.taken()))
}

/// No interleaving exceeds the limit, even while the limit changes. A change reaches the shards one
/// by one, and the next change starts once all have it.
#[test]
#[ignore = "slow: many generated cases"]
fn no_order_of_steps_exceeds_the_limit() {
    for seed in 1..=4_000 {
        let mut rng = TestRng::new(seed);
        let mut shards: Vec<Shard> = (0..SHARDS).map(|_| Shard::default()).collect();
        let mut limit = Amount { bytes: 10_000, objects: 60 };
        shards.iter_mut().for_each(|shard| shard.quota_account.set_quotas(&quotas(limit)));
        let mut round: Option<Round> = None;
        // The new quotas, the number of shards that have them, and the previous limit.
        let mut pending_limit: Option<(Arc<Quotas>, usize, Amount)> = None;
        for _ in 0..400 {
            let before = taken(&shards);
            let nth = rng.below(SHARDS);
            let shard = &mut shards[nth];
            match rng.below(8) {
                0 | 1 => {
                    let shortage = shard.write(rng.below(1_500) as u64);
                    round = round.or(shortage.map(|shortage| Round::new(shortage, nth)));
                }
                2 if !shard.writes.is_empty() => shard.end(rng.below(shard.writes.len()), rng.below(5) > 0),
                3 if !shard.rows.is_empty() => drop(shard.rows.swap_remove(rng.below(shard.rows.len()))),
                4 if pending_limit.is_none() && rng.below(8) == 0 => {
                    let next = Amount { bytes: rng.below(20_000) as u64, objects: rng.below(90) as u64 };
                    pending_limit = Some((quotas(next), 0, limit));
                    limit = next;
                }
                5 => {
                    if let Some((quotas, known, _)) = &mut pending_limit {
                        shards[*known].quota_account.set_quotas(quotas);
                        *known += 1;
                        pending_limit = pending_limit.filter(|(_, known, _)| *known < SHARDS);
                    }
                }
                _ => {
                    if round.as_mut().is_some_and(|round| round.step(&mut shards, &mut || ())) {
                        round = None;
                    }
                }
            }
            let old = pending_limit.as_ref().map_or(limit, |(.., old)| *old);
            let now = taken(&shards);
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
        let mut shards: Vec<Shard> = (0..SHARDS).map(|_| Shard::default()).collect();
        let limit = Amount { bytes: 100_000, objects: u64::MAX };
        shards.iter_mut().for_each(|shard| shard.quota_account.set_quotas(&quotas(limit)));
        let (mut refusals, mut rounds) = (0, 0);
        while refusals < 40 {
            let (nth, bytes) = (rng.below(SHARDS), rng.below(3_000) as u64 + 1);
            while let Some(shortage) = shards[nth].write(bytes) {
                let (mut round, mut is_refused) = (Round::new(shortage, nth), false);
                while !round.step(&mut shards, &mut || is_refused = true) {}
                rounds += 1;
                if is_refused {
                    assert!(taken(&shards).bytes + bytes > limit.bytes, "seed {seed}");
                    refusals += 1;
                    break;
                }
            }
            if !shards[nth].writes.is_empty() {
                shards[nth].end(0, true);
            }
        }
        assert!(taken(&shards).bytes > 99_000, "seed {seed}: {:?}", taken(&shards));
        assert!(rounds < 80, "seed {seed}: {rounds} rounds for some hundred writes");
    }
}

#[test]
fn a_shard_that_knows_another_limit_takes_no_part() {
    let (limit, old) = (Amount { bytes: 10, objects: 10 }, Amount { bytes: 20, objects: 10 });
    let mut shard = Shard::default();
    shard.quota_account.set_quotas(&quotas(limit));
    shard.count();
    assert_eq!(shard.quota_account.freeze_allotment(QUOTA, old), None);
    shard.quota_account.set_allotment(QUOTA, old, share(old));
    assert!(shard.write(1).is_some(), "the allotment is unchanged");
    shard.quota_account.set_allotment(QUOTA, limit, share(limit));
    assert!(shard.write(1).is_none());
}

#[test]
fn an_overwrite_reserves_no_object() {
    let limit = Amount { bytes: u64::MAX, objects: 2 };
    let mut shard = Shard { rows: vec![5; 3], ..Shard::default() };
    shard.quota_account.set_quotas(&quotas(limit));
    shard.count();
    shard.quota_account.set_allotment(QUOTA, limit, share(limit));
    let ReserveOutcome::Reserved(id) =
        shard.quota_account.reserve(BUCKET, Amount { bytes: 9, objects: 0 }, false)
    else {
        panic!("bytes are not limited")
    };
    assert!(!shard.quota_account.claim_object(id), "the key lost its object, and there are too many already");
    shard.rows.truncate(1);
    shard.count();
    assert!(shard.quota_account.claim_object(id));
    assert!(shard.write(1).is_some(), "the reservation is claimed");
    shard.quota_account.end(id);
    assert!(shard.write(1).is_none());
}

#[test]
fn changed_quotas_give_the_same_account_as_a_recount() {
    let mut random = stria_base::Random::new(1);
    let group = |bucket| *keys::object(BucketId(bucket), b"").first_chunk().expect("bucket and kind");
    let sums =
        || {
            Vec::from_iter((0..4).map(|id| {
                (group(id), PrefixUsage { rows: id, body_bytes: 10 << id, ..PrefixUsage::default() })
            }))
        };
    for uses_credit in [false, true] {
        let mut accounts = [(); 2].map(|()| QuotaAccount { uses_credit, ..QuotaAccount::default() });
        for step in 0..200 {
            let mut quotas = Quotas::default();
            for name in ["a", "b", "c"].into_iter().take(1 + random.below(3)) {
                quotas
                    .limits
                    .insert(name.into(), Amount { bytes: u64::MAX, objects: random.one_of(&[8, 9]) });
            }
            for bucket in 0..4 {
                let names = quotas.limits.keys().filter(|_| random.coin()).cloned().collect();
                quotas.assign(BucketId(bucket), names);
            }
            let quotas = Arc::new(quotas);
            accounts[1].is_stale = true;
            accounts.iter_mut().for_each(|account| account.set_quotas(&quotas));
            assert_eq!(accounts[0].is_stale, step == 0, "only the first quota needs a count of all rows");
            accounts
                .iter_mut()
                .filter(|account| account.is_stale)
                .for_each(|account| account.recount(sums()));
            assert_eq!(format!("{:?}", accounts[0].allotments), format!("{:?}", accounts[1].allotments));
            for account in &mut accounts {
                account.allotments.values_mut().for_each(|part| part.allotment.amount.objects = step);
                account.reserve(BucketId(step % 4), Amount { bytes: step, objects: 0 }, false);
                account.end(ReservationId(step / 2));
            }
        }
    }
}
