//! Reads of past states.

use super::*;

/// Snapshots divide the history rows of a key into groups, which a view of a time must all search.
#[test]
fn a_time_shows_the_object_that_a_key_then_had() {
    with_bucket(async |bucket| {
        bucket.set_window(HOUR_MS, false);
        let mut states = vec![(bucket.instant().await, None)];
        for number in 1..=40 {
            let write = (number % 5 != 0).then_some(number);
            match write {
                Some(number) => drop(bucket.put("key", number, 100).await?),
                None => bucket.delete("key").await?,
            }
            states.push((bucket.instant().await, write));
            if number % 7 == 0 {
                states.push((AsOf::Snapshot(bucket.snapshot().await?), write));
            }
        }
        assert_eq!(bucket.collect().await?, 0, "the window keeps all");
        for (as_of, write) in states {
            assert_eq!(bucket.get("key", as_of).await?, write, "{as_of:?}");
            assert_eq!(bucket.list(ListKind::Versions, as_of).await?, write.as_slice(), "{as_of:?}");
        }
        bucket.engine.env().sleep(HOUR_MS * 1_000_000).await;
        assert_eq!(bucket.collect().await?, 32 - 4, "the snapshots see four of the objects");
        Ok(())
    });
}

#[test]
fn a_time_shows_the_versions_that_have_been_deleted_by_id() {
    with_bucket(async |bucket| {
        bucket.set_window(HOUR_MS, false);
        let (gateway, locator, mode) = (&bucket.gateway, || bucket.locate("key"), Versioning::Enabled);
        let mut names = vec![VersionSelector::of(bucket.put("key", 1, 100).await?.version)];
        let mut states = vec![(bucket.instant().await, vec![1])];
        names.push(VersionSelector::of(
            SimObject::new(2, LARGE_BYTES).put(gateway, locator(), mode).await?.version,
        ));
        states.push((bucket.instant().await, vec![2, 1]));
        names.push(VersionSelector::of(
            delete(gateway, locator(), VersionSelector::Current, mode).await?.version,
        ));
        states.push((bucket.instant().await, vec![0, 2, 1]));
        for (index, left) in [(1, vec![0, 1]), (2, vec![1]), (0, vec![])] {
            delete(gateway, locator(), names[index], mode).await?;
            states.push((bucket.instant().await, left));
        }
        for (as_of, writes) in states {
            let current = writes.first().copied().filter(|write| *write > 0);
            assert_eq!(bucket.list(ListKind::Versions, as_of).await?, writes);
            assert_eq!(bucket.list(ListKind::Objects, as_of).await?, current.as_slice());
            assert_eq!(bucket.get("key", as_of).await?, current);
            assert_eq!(
                read_object(gateway, &locator(), names[1], Some(as_of)).await.is_ok(),
                writes.contains(&2)
            );
        }
        Ok(())
    });
}

#[test]
fn a_deleted_snapshot_cannot_be_read() {
    with_bucket(async |bucket| {
        let id = bucket.snapshot().await?;
        bucket.delete_snapshot(id);
        bucket.put("key", 1, 100).await?;
        let as_of = AsOf::Snapshot(id);
        assert!(matches!(bucket.get("key", as_of).await, Err(EngineError::NoSuchSnapshot)));
        assert!(matches!(bucket.list(ListKind::Objects, as_of).await, Err(EngineError::NoSuchSnapshot)));
        Ok(())
    });
}
