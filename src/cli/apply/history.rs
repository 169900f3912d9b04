//! Applies the declared undelete windows and snapshot schedules.

use stria_api::{
    routes::{GetBucketHistory, ListHistory, SetDefaultWindow, SetSchedule, SetWindow},
    snapshots::{DefaultWindow, ScheduleSettings, WindowSettings},
};
use stria_config::setup::{DeclaredBucket, DeclaredSchedule, WhenFull};

use super::Result;
use crate::iam::client::Client;

/// Sets the window of new buckets.
pub(super) fn apply_default_window(client: &Client, seconds: u64) -> Result {
    if client.api.call::<ListHistory>(&[])?.default_window_s != seconds {
        client.api.call_with::<SetDefaultWindow>(&[], &[], &DefaultWindow { seconds })?;
    }
    Ok(())
}

/// Sets the window of a bucket, if one is declared.
pub(super) fn apply_window(client: &Client, bucket: &DeclaredBucket) -> Result {
    let Some(seconds) = bucket.undelete_window else { return Ok(()) };
    let stored = client.api.call::<GetBucketHistory>(&[&bucket.name])?.window;
    let evicts = bucket.when_full.map_or(stored.evicts_when_full, |action| action == WhenFull::Evict);
    let wanted = WindowSettings { seconds, evicts_when_full: evicts && seconds > 0 };
    if stored != wanted {
        client.api.call_with::<SetWindow>(&[&bucket.name], &[], &wanted)?;
    }
    Ok(())
}

/// Sets the schedule of a bucket, if one is declared.
pub(super) fn apply_schedule(client: &Client, bucket: &DeclaredBucket) -> Result {
    let Some(DeclaredSchedule { hourly, daily, weekly }) = bucket.snapshots else { return Ok(()) };
    let wanted = ScheduleSettings { hourly, daily, weekly };
    if client.api.call::<GetBucketHistory>(&[&bucket.name])?.schedule != wanted {
        client.api.call_with::<SetSchedule>(&[&bucket.name], &[], &wanted)?;
    }
    Ok(())
}
