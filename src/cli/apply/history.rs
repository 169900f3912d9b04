//! Applies the declared undelete windows and snapshot schedules.

use stria_api::{
    routes::{GetBucketHistory, ListHistory, SetDefaultWindow, SetSchedule, SetWindow},
    snapshots::{DefaultWindow, HistoryStatus, ScheduleSettings, WindowSettings},
};
use stria_config::{
    print_duration,
    setup::{DeclaredBucket, DeclaredSchedule, WhenFull},
};

use super::{Result, Trigger};
use crate::iam::client::Client;

/// Sets the window of new buckets.
pub(super) fn apply_default_window(client: &Client, seconds: u64) -> Result {
    if client.api.call::<ListHistory>(&[])?.default_window_s != seconds {
        client.api.call_with::<SetDefaultWindow>(&[], &[], &DefaultWindow { seconds })?;
    }
    Ok(())
}

/// Sets the window of a bucket, if one is declared.
///
/// A start must not destroy the history that an operator has kept for
/// longer, as during the investigation of an attack.
pub(super) fn apply_window(client: &Client, bucket: &DeclaredBucket, trigger: Trigger) -> Result {
    let Some(seconds) = bucket.undelete_window else { return Ok(()) };
    let HistoryStatus { window: stored, usage, .. } = client.api.call::<GetBucketHistory>(&[&bucket.name])?;
    let evicts = bucket.when_full.map_or(stored.evicts_when_full, |action| action == WhenFull::Evict);
    let wanted = WindowSettings { seconds, evicts_when_full: evicts && seconds > 0 };
    let may_destroy = seconds < stored.seconds && usage.is_none_or(|usage| usage.objects > 0);
    if may_destroy && trigger == Trigger::Start {
        let refusal = format!(
            "its undelete window stays at {}, because the declared one may destroy history; run `stria apply` to shorten it",
            print_duration(stored.seconds)
        );
        return Err(refusal.into());
    }
    if stored != wanted {
        client.api.call_with::<SetWindow>(&[&bucket.name], &[], &wanted)?;
    }
    if may_destroy {
        eprintln!(
            "warning: shortened the undelete window of {} from {}",
            bucket.name,
            print_duration(stored.seconds)
        );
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
