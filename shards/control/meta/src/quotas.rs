//! Computes which quotas apply to each bucket.
//!
//! A bucket's usage is charged to its own quota, to that of the user who created it, and to that of
//! the account that owns it. The result is recomputed when one of them changes, and is published in
//! the snapshot.

use std::{collections::BTreeMap, sync::Arc};

use stria_accounts::{Accounts, Kind, Quota};
use stria_base::Quotas;

use crate::state::Buckets;

/// Collects the quotas of all buckets, users and accounts.
pub(crate) fn compile(buckets: &Buckets, accounts: &Accounts) -> Quotas {
    let mut quotas = Quotas::default();
    let mut set = |arn: String, quota: Quota| -> Arc<str> {
        let arn: Arc<str> = arn.into();
        quotas.limits.insert(arn.clone(), quota.limit());
        arn
    };
    let (mut of_owners, mut of_creators) = (BTreeMap::new(), BTreeMap::new());
    for account in accounts.all() {
        let record = &account.record;
        if let Some(quota) = record.quota {
            let arn = format!("arn:aws:iam::{}:root", record.id);
            of_owners.insert(record.canonical_id.as_str(), set(arn, quota));
        }
        for (user, quota) in account.all(Kind::User).filter_map(|user| Some((user, user.quota?))) {
            of_creators.insert(user.id.as_str(), set(account.arn(Kind::User, user), quota));
        }
    }
    let mut of_buckets = Vec::new();
    for (name, bucket) in buckets {
        let own = bucket.quota.map(|quota| set(format!("arn:aws:s3:::{name}"), quota));
        let of_creator = bucket.creator.as_deref().and_then(|creator| of_creators.get(creator));
        let of_owner = of_owners.get(bucket.owner.as_str());
        let all: Vec<Arc<str>> = own.iter().chain(of_creator).chain(of_owner).cloned().collect();
        if !all.is_empty() {
            of_buckets.push((bucket.bucket_id(), all));
        }
    }
    quotas.of_bucket = of_buckets.into_iter().collect();
    quotas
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
