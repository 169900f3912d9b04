//! Reads of past states.

use stria_engine::list::ListMarker;

use super::*;

#[test]
fn a_listing_passes_the_keys_that_a_snapshot_lacks_in_bounded_calls() {
    with_bucket(async |bucket| {
        let pgs = [PG, PgId(1)];
        let put = async |nth: usize, key: &str, mode| {
            let locator = ObjectLocator { pg: pgs[nth], ..bucket.locate(key) };
            SimObject::new(1, 0).put(&bucket.gateway, locator, mode).await
        };
        let old = [(0, "a/z"), (1, "b"), (0, "c"), (1, "d/a"), (0, "d/z"), (0, "f")];
        for (nth, key) in old {
            put(nth, key, Versioning::Off).await?;
        }
        let id = bucket.begin_snapshot();
        take_cuts(&bucket.gateway, BUCKET, &pgs, id).await?;
        for number in 0..1100 {
            for folder in ["a", "d", "e"] {
                put(0, &format!("{folder}/n{number}"), Versioning::Off).await?;
            }
            put(0, "c", Versioning::Enabled).await?;
        }

        let list = |kind, delimiter: &[u8]| {
            let as_of = Some(AsOf::Snapshot(id));
            let query = ListQuery { as_of, delimiter: delimiter.into(), ..ListQuery::new(kind, 2) };
            List { bucket: BUCKET, pgs: pgs.into(), query }
        };
        let mut first = bucket.gateway.call(PG, list(ListKind::Objects, b"")).await?;
        assert!(first.take_pause().is_some_and(|marker| marker < ListMarker::key(b"a/z")));
        let keys = old.map(|(_, key)| key);
        for kind in [ListKind::Objects, ListKind::Versions] {
            for (delimiter, expected) in [(&b""[..], &keys[..]), (b"/", &["a/", "b", "c", "d/", "f"])] {
                let pages = list_pages(&bucket.gateway, list(kind, delimiter)).await?;
                let entries = pages.iter().flat_map(|page| page.entries());
                let listed = Vec::from_iter(entries.map(|entry| String::from_utf8_lossy(entry.key)));
                assert_eq!(listed, expected, "{kind:?}");
            }
        }
        Ok(())
    });
}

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
