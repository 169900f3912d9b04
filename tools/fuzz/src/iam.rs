//! Fuzz target of `net/iam`.
//!
//! Invariant: the same document always gives the same policy, and the same policy always the same
//! verdicts.

use std::borrow::Cow;

use stria_iam::{AccessRequest, Action, Budget, Context, Key, Policy, Principal};

/// The context of a request in which all condition keys have this one value.
struct Same(&'static str, Budget);

impl Context for Same {
    fn budget(&self) -> &Budget {
        &self.1
    }

    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        if matches!(key, Key::Never(_)) { Vec::new() } else { vec![Cow::Borrowed(self.0)] }
    }
}

/// Parses the input as a bucket policy, and evaluates some requests against it.
pub fn bucket_policy(bytes: &[u8]) {
    let Ok(policy) = Policy::parse(bytes, "bkt") else { return };
    assert_eq!(Policy::parse(bytes, "bkt").as_ref(), Ok(&policy));
    let alice = Principal {
        name: "alice".into(),
        access_key: "AK".into(),
        canonical_id: "id".into(),
        account: Some("111122223333".into()),
        ..Principal::default()
    };
    for value in
        ["a", "10", "192.0.2.1", "true", "arn:aws:iam::111122223333:user/alice", "2026-12-18T00:00:00Z"]
    {
        for (action, resource) in [(Action::GetObject, "bkt/home/alice/k"), (Action::ListBucket, "bkt")] {
            for principal in [None, Some(&alice)] {
                let verdict = || {
                    policy.evaluate(&AccessRequest {
                        action,
                        resource,
                        principal,
                        context: &Same(value, Budget::default()),
                    })
                };
                assert_eq!(verdict(), verdict());
            }
        }
    }
    let _ = (policy.is_public(), policy.principals().count());
}
