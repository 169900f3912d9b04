//! The ranges of bucket names that a listing has to visit.

use std::sync::Arc;

use super::*;
use crate::{BucketRange, Dialect, Permissions};

/// Returns the buckets in the ranges of a policy, after checking that it allows no other.
fn visited(element: &str, resources: &[&str], dialect: Dialect) -> String {
    let names = ["a", "ab", "abc", "ann", "anna", "b"];
    let arns = Vec::from_iter(resources.iter().map(|resource| format!("arn:aws:s3:::{resource}")));
    let document = format!(
        r#"{{"Version": "2012-10-17", "Statement": [
            {{"Effect": "Allow", "Action": ["s3:GetObject"], "Resource": ["arn:aws:s3:::*"]}},
            {{"Effect": "Allow", "Action": ["s3:ListBucket"], "{element}": {arns:?}}}]}}"#
    );
    let policy = Arc::new(Policy::parse_identity_in(document.as_bytes(), dialect).unwrap());
    let permissions = Permissions { granted: vec![policy.clone()], ..Permissions::default() };
    let context = TestContext(vec![(Key::parse_in("aws:username", dialect).unwrap(), vec!["ann"])]);
    let action = Action::ListBucket;
    let mut found = Vec::new();
    for range in BucketRange::allowed_by(&permissions, &[action], &context) {
        found.extend(names.into_iter().filter(|name| range.contains(name)));
    }
    for resource in names {
        let request = AccessRequest { action, resource, principal: Some(&*BOB), context: &context };
        assert!(found.contains(&resource) || !policy.evaluate(&request).allows(), "{resource}");
    }
    found.join(" ")
}

#[test]
fn listing_visits_only_the_buckets_that_policies_name() {
    for dialect in [Dialect::Aws, Dialect::Minio] {
        assert_eq!(visited("Resource", &["b", "a/*", "a"], dialect), "a b");
        assert_eq!(visited("Resource", &["abc", "ab", "ab*", "ab?"], dialect), "ab abc");
        assert_eq!(visited("Resource", &["${aws:username}"], dialect), "ann");
        assert_eq!(visited("Resource", &["${aws:username}*"], dialect), "ann anna");
        assert_eq!(visited("Resource", &["b", "*c"], dialect), "a ab abc ann anna b");
    }
    assert_eq!(visited("NotResource", &["b"], Dialect::Aws), "a ab abc ann anna b");
}
