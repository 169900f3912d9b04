//! Computes which quotas apply to each bucket.
//!
//! A bucket's usage is charged to its own quota, to that of the user who created it, and to that of
//! the account that owns it. The result follows the differences between two snapshots.

use std::{collections::BTreeSet, sync::Arc};

use stria_accounts::{Account, Entity, Kind, Quota};
use stria_base::{Quotas, SharedSet};

use crate::{
    Bucket, Snapshot,
    bucket_index::{BucketProperty, holders},
};

/// The ARN of each user or account that has a quota, behind the property of its buckets.
pub type HolderQuotas = SharedSet<(BucketProperty, Arc<str>)>;

/// The quota of a bucket, a user or an account.
struct NamedQuota {
    /// The property of the buckets to which it applies; `None` for a bucket's own quota.
    holder: Option<BucketProperty>,
    arn: Arc<str>,
    quota: Quota,
}

fn of_bucket(bucket: &Arc<Bucket>) -> Option<NamedQuota> {
    Some(NamedQuota {
        quota: bucket.quota?,
        holder: None,
        arn: format!("arn:aws:s3:::{}", bucket.name).into(),
    })
}

fn of_account(account: &Arc<Account>) -> Option<NamedQuota> {
    Some(NamedQuota {
        quota: account.record.quota?,
        holder: Some(BucketProperty::Owner(account.record.canonical_id.as_str().into())),
        arn: format!("arn:aws:iam::{}:root", account.record.id).into(),
    })
}

fn of_user(account: &Account, user: &Entity) -> Option<NamedQuota> {
    Some(NamedQuota {
        quota: user.quota?,
        holder: Some(BucketProperty::Creator(user.id.as_str().into())),
        arn: account.arn(Kind::User, user).into(),
    })
}

/// Derives the quotas of `next` from those of `before`.
pub(crate) fn update(before: &Snapshot, next: &mut Snapshot) {
    let buckets = next.buckets.changes_since(&before.buckets);
    let mut old = Vec::from_iter(buckets.iter().filter_map(|change| of_bucket(change.old?)));
    let mut new = Vec::from_iter(buckets.iter().filter_map(|change| of_bucket(change.new?)));
    for account in next.accounts.changed_accounts(&before.accounts) {
        old.extend(account.old.and_then(of_account));
        new.extend(account.new.and_then(of_account));
        let old_entities = account.old.map(|it| it.entities.clone()).unwrap_or_default();
        let new_entities = account.new.map(|it| it.entities.clone()).unwrap_or_default();
        for user in new_entities.changes_since(&old_entities).iter().filter(|it| it.key.0 == Kind::User) {
            old.extend(user.old.and_then(|user| of_user(account.old?, user)));
            new.extend(user.new.and_then(|user| of_user(account.new?, user)));
        }
    }
    let mut quotas = Quotas::clone(&before.quotas);
    next.holder_quotas = before.holder_quotas.clone();
    for NamedQuota { holder, arn, .. } in old {
        quotas.limits.remove(&arn);
        if let Some(holder) = holder {
            next.holder_quotas.remove(&(holder, arn));
        }
    }
    for NamedQuota { holder, arn, quota } in new {
        quotas.limits.insert(arn.clone(), quota.limit());
        if let Some(holder) = holder {
            next.holder_quotas.insert((holder, arn));
        }
    }
    for replaced in buckets.iter().filter_map(|change| change.old) {
        quotas.assign(replaced.bucket_id(), Vec::new());
    }
    let changes = next.holder_quotas.changes_since(&before.holder_quotas);
    let changed_holders = BTreeSet::from_iter(changes.iter().map(|change| change.key.0.clone()));
    let of_holders = changed_holders.into_iter().flat_map(|holder| next.buckets_with(holder, ""));
    for bucket in buckets.iter().filter_map(|change| change.new).chain(of_holders) {
        quotas.assign(bucket.bucket_id(), arns_of(bucket, &next.holder_quotas));
    }
    next.quotas = if quotas == *before.quotas { before.quotas.clone() } else { Arc::new(quotas) };
}

/// Returns the ARNs of the quotas that apply to `bucket`.
fn arns_of(bucket: &Arc<Bucket>, holder_quotas: &HolderQuotas) -> Vec<Arc<str>> {
    let inherited = holders(bucket).filter_map(|holder| {
        let (found, arn) = holder_quotas.iter_from(&(holder.clone(), "".into())).next()?;
        (*found == holder).then(|| arn.clone())
    });
    of_bucket(bucket).map(|own| own.arn).into_iter().chain(inherited).collect()
}

#[cfg(test)]
mod tests {
    use stria_accounts::{Change, Entity, SecretDecryptor};
    use stria_base::Amount;

    use crate::{Command, Snapshot};

    #[test]
    fn a_bucket_is_charged_to_its_own_quota_its_creator_and_its_account() {
        let accounts =
            stria_accounts::Accounts::load(std::iter::empty(), SecretDecryptor::default()).expect("empty");
        let mut state = Snapshot { accounts: accounts.into(), ..Snapshot::default() };
        let mut run = |command: &Command| {
            state = state.apply(command, |_, _, _, _| {}).expect("allowed");
            state.clone()
        };
        let account = |change| {
            Command::Account(Box::new(stria_accounts::Command { account: "111122223333".into(), change }))
        };
        let quota = |bytes| Some(stria_accounts::Quota { bytes: Some(bytes), objects: None });
        run(&account(Change::CreateAccount {
            name: "a".into(),
            canonical_id: "c0".into(),
            now_ms: 1,
            root_key: None,
        }));
        let ann = Entity { name: "ann".into(), path: "/".into(), id: "AIDA1".into(), ..Entity::default() };
        run(&account(Change::Create(stria_accounts::Kind::User, ann)));
        for (name, owner, creator) in
            [("by-user", "c0", Some("AIDA1")), ("by-root", "c0", None), ("other", "c1", None)]
        {
            let mut create = Command::create(name, owner);
            if let Command::CreateBucket { creator: created_by, .. } = &mut create {
                *created_by = creator.map(str::to_owned);
            }
            run(&create);
        }
        let before = run(&account(Change::SetQuota { user: Some("ann".into()), quota: quota(1) }));
        run(&account(Change::SetQuota { user: None, quota: quota(2) }));
        let id = before.buckets["by-user"].bucket_id();
        let after = run(&Command::SetQuota { bucket: "by-user".into(), id, quota: quota(3) });
        let names = |name: &str| {
            let found = after.quotas.of_bucket.get(&after.buckets[name].bucket_id());
            found.into_iter().flatten().map(|name| &**name).collect::<Vec<_>>()
        };
        let (user, root) = ("arn:aws:iam::111122223333:user/ann", "arn:aws:iam::111122223333:root");
        assert_eq!(names("by-user"), ["arn:aws:s3:::by-user", user, root]);
        assert_eq!((names("by-root"), names("other")), (vec![root], vec![]));
        assert_eq!(after.quotas.limits[user], Amount { bytes: 1, objects: u64::MAX });
        let same = run(&account(Change::SetBoundary {
            kind: stria_accounts::Kind::User,
            name: "ann".into(),
            arn: None,
        }));
        assert!(
            std::sync::Arc::ptr_eq(&same.quotas, &after.quotas),
            "unchanged quotas must keep their identity"
        );
    }
}
