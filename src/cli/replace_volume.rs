//! `stria tools replace-volume`: replaces a permanently lost volume with an empty one.
//!
//! A readable volume is never replaced, and nothing is written until the operator has accepted the
//! reported loss. The new volume gets a new path, so that the old drive cannot be mistaken for it
//! if it returns. The command locks the data directory and runs on a single core.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;
use stria_base::{ShardId, VolumeId, counted, ids::pg_in_bucket};
use stria_datadir::{
    DataDirError, StoreRecord, VolumeRecord,
    layout::existing_geometry,
    volumes::{OpenError, VolumePath, open_disk},
};
use stria_engine::keys;
use stria_linux::env::LinuxEnv;
use stria_meta::MetaStore;
use stria_store::{BodyRef, VolumeIdentity, format_volume, replay};

use crate::{
    error::OfflineError,
    offline,
    offline::{name_of, on_core, open_disks},
    output::{Outcome, Report},
    target::Target,
};

/// Maximum number of objects that are listed by name; further ones are only counted.
const NAMED_MAX: usize = 100;

#[derive(Args)]
pub struct ReplaceArgs {
    /// Volume number, as shown in error messages and in the file name
    number: u16,
    /// Accept the data loss and replace the volume with an empty one
    #[arg(long)]
    accept_loss: bool,
}

pub fn run(ReplaceArgs { number, accept_loss }: ReplaceArgs, target: &Target) -> Outcome {
    let Some(loss) = replace_volume(target.only_drive()?, number, accept_loss)? else {
        let text = format!("volume {number} is readable, so nothing is lost");
        return Ok(Report::new(text, json!({"volume": number, "is_readable": true})));
    };
    let buckets = loss.buckets.iter().map(
        |(name, lost, pgs, left)| json!({"name": name, "lost_pgs": lost, "pgs": pgs, "objects_left": left}),
    );
    let json = json!({
        "volume": number,
        "is_readable": false,
        "path": loss.path.display().to_string(),
        "error": loss.why,
        "lost_pgs": loss.pgs,
        "buckets": Vec::from_iter(buckets),
        "lost_body_count": loss.bodies_count,
        "lost_bodies": loss.bodies,
        "replaced_by": loss.replaced_by,
    });
    Ok(Report::lines(lines(number, &loss), json).with_problem(loss.replaced_by.is_none()))
}

/// The data lost with a volume, as far as the other volumes reveal it.
#[derive(Debug, Default)]
pub struct Loss {
    /// Path of the lost volume.
    path: PathBuf,
    /// The reason why the lost volume cannot be read.
    why: String,
    /// The PGs whose rows were on the lost volume; `None` if rows may be on any volume because the
    /// shard count changed recently.
    pgs: Option<Vec<u16>>,
    /// Number of placement groups of the store.
    pg_count: u16,
    /// For each bucket: name, number of its placement groups that are lost, number of all its
    /// placement groups, number of objects left.
    buckets: Vec<(String, usize, usize, u64)>,
    /// Names of objects that are still listed and have lost their content; beyond a hundred they
    /// are only counted.
    bodies: Vec<String>,
    /// Number of objects that have lost their content.
    bodies_count: u64,
    /// The end offset of the last extent on the lost volume that a row still references.
    named_bytes: u64,
    /// Number of objects that are left, by bucket number.
    left: BTreeMap<u64, u64>,
    /// Path of the new volume; `None` when none was created.
    pub replaced_by: Option<PathBuf>,
}

/// Determines the data lost with volume `number`, and replaces the volume if `accepts` is set.
/// Returns `None` if the volume is readable.
///
/// # Errors
/// If another volume is unreadable, the store has no such volume or no other one, or the new volume
/// cannot be created. Nothing is changed in these cases.
pub fn replace_volume(drive: &Path, number: u16, accepts: bool) -> Result<Option<Loss>, OfflineError> {
    let opened = offline::hold(drive)?;
    let (directory, record) = (&opened.directory, &opened.record);
    let (Some(directory), Some(record)) = (directory, record) else {
        return Err(DataDirError::NoStore(drive.to_owned()).into());
    };
    offline::check_may_discard_data(directory.path())?;
    let mut others = opened.paths.clone();
    let at = others.iter().position(|path| path.id == VolumeId(number));
    let Some(lost) = at.map(|at| others.remove(at)) else { return Err(OfflineError::NoVolume { number }) };
    if others.is_empty() {
        return Err(DataDirError::AllMissing(lost.path.display().to_string()).into());
    }
    let geometry = existing_geometry(&others)?;
    let (uuid, buckets, path) = (opened.uuid(), opened.buckets.clone(), lost.path.clone());
    let found = on_core(async move |env| look(&env, uuid, &lost, &others, &buckets).await)?;
    let Some(mut loss) = found else { return Ok(None) };
    loss.path = path;
    note_groups(&mut loss, record, number, &directory.metadata()?.open()?);
    if !accepts {
        return Ok(Some(loss));
    }
    offline::freeze_ledgers(drive)?;
    let name = (1..).map(|nth| PathBuf::from(format!("volumes/{number:04}-{nth}")));
    let name = name.into_iter().find(|name| !directory.path().join(name).exists()).unwrap_or_default();
    let path = directory.path().join(&name);
    let new = VolumePath { id: VolumeId(number), path, base_bytes: 0, bytes: None, new: Some(geometry) };
    let identity = VolumeIdentity { store_uuid: uuid, volume: new.id, pg_count: record.pg_count };
    let named_bytes = loss.named_bytes;
    on_core(async move |env| {
        let disk = open_disk(&env, &new).await?;
        Ok(format_volume(&env, disk, identity, geometry, named_bytes).await?)
    })?;
    let mut record = record.clone();
    record.volumes[usize::from(number)] = VolumeRecord { path: name.clone(), base_bytes: 0, bytes: None };
    // This is the commit point. A crash before it leaves an unreferenced file.
    directory.write_store(&record)?;
    loss.replaced_by = Some(name);
    Ok(Some(loss))
}

/// Finds out what is lost with the volume `lost`, by reading the other volumes; `None` when `lost`
/// can be read.
async fn look(
    env: &LinuxEnv,
    uuid: u128,
    lost: &VolumePath,
    others: &[VolumePath],
    buckets: &BTreeMap<u64, String>,
) -> Result<Option<Loss>, OpenError> {
    let read = async {
        let disk = open_disk(env, lost).await?;
        Ok::<(), OpenError>(replay(env, uuid, vec![(lost.id, disk)]).await.map(drop)?)
    };
    let why = match read.await {
        Ok(()) => return Ok(None),
        Err(error) if error.is_missing() => error.to_string(),
        Err(error) => return Err(error),
    };
    let mut loss = Loss { why, ..Loss::default() };
    let replayed = replay(env, uuid, open_disks(env, others).await?).await?;
    for pg in replayed.into_recovered_pgs() {
        pg.each(|key, row| {
            let Some((bucket, kind)) = keys::bucket_and_kind(key) else { return };
            *loss.left.entry(bucket.0).or_default() += u64::from(kind == keys::RowKind::Object);
            let end = match row.body() {
                BodyRef::Extents(body) => {
                    let there = body.extents.iter().filter(|extent| extent.volume == lost.id);
                    there.map(|extent| extent.offset + u64::from(extent.bytes)).max()
                }
                BodyRef::Inline(inline) => (inline.volume == lost.id).then_some(0),
                BodyRef::None | BodyRef::Coded(_) => None,
            };
            let Some(end) = end else { return };
            loss.named_bytes = loss.named_bytes.max(end);
            loss.bodies_count += 1;
            if loss.bodies.len() < NAMED_MAX {
                loss.bodies.push(name_of(key, buckets));
            }
        });
    }
    Ok(Some(loss))
}

/// Adds to `loss` which placement groups went with the volume, and what share of each bucket.
fn note_groups(loss: &mut Loss, record: &StoreRecord, number: u16, meta: &MetaStore) {
    loss.pg_count = record.pg_count;
    // A shard's rows are on its first volume, which has the shard's number. Further volumes hold
    // only bodies.
    let is_lost =
        |pg: u16, shards: u16| number < shards && stria_base::PgId(pg).owner(shards) == ShardId(number);
    loss.pgs =
        record.settled_cores.map(|shards| (0..record.pg_count).filter(|pg| is_lost(*pg, shards)).collect());
    for (name, bucket) in meta.snapshot().buckets.iter() {
        let pgs: Vec<u16> =
            (0..bucket.pgs).map(|nth| pg_in_bucket(bucket.bucket_id(), nth, record.pg_count).0).collect();
        let lost = loss.pgs.iter().flatten().filter(|pg| pgs.contains(pg)).count();
        let left = loss.left.get(&bucket.id).copied().unwrap_or(0);
        loss.buckets.push((name.clone(), lost, pgs.len(), left));
    }
}

/// Estimates a bucket's lost objects, given that `left` objects remain and `lost` of its `pgs` PGs
/// are gone.
fn lost_of_bucket(left: u64, lost: usize, pgs: usize) -> String {
    /// Smallest number of remaining objects in a bucket from which the number of its lost objects
    /// is estimated.
    const SAMPLE_MIN: u64 = 100;
    match lost {
        0 => "none is lost".to_owned(),
        _ if lost == pgs => "all others are lost".to_owned(),
        // Keys spread evenly over the placement groups of their bucket.
        _ if left >= SAMPLE_MIN => {
            let about = left * lost as u64 / (pgs - lost) as u64;
            format!("about {about} are lost ({lost} of the bucket's {pgs} PGs)")
        }
        _ => format!("an unknown number is lost ({lost} of the bucket's {pgs} PGs)"),
    }
}

/// Formats the loss as text.
#[must_use]
pub fn lines(number: u16, loss: &Loss) -> Vec<String> {
    let mut lines = vec![format!("volume {number}        {}: {}", loss.path.display(), loss.why)];
    match &loss.pgs {
        Some(pgs) => lines.push(format!(
            "lost            all objects in {} of {} PGs",
            pgs.len(),
            loss.pg_count
        )),
        None => lines.push(
            "lost            all data on the volume; the shard count changed recently, so some objects may revert to older versions"
                .to_owned(),
        ),
    }
    for (name, lost, pgs, left) in &loss.buckets {
        lines.push(format!(
            "  {name}: {} left, {}",
            counted(left, "object is", "objects are"),
            lost_of_bucket(*left, *lost, *pgs)
        ));
    }
    if loss.bodies_count > 0 {
        lines.push(format!(
            "data lost       {} deleted:",
            counted(
                loss.bodies_count,
                "object, which stays listed until it is",
                "objects, which stay listed until they are"
            )
        ));
        lines.extend(loss.bodies.iter().map(|name| format!("  {name}")));
    }
    lines.push(match &loss.replaced_by {
        Some(path) => {
            format!("replaced        by the empty volume {}; start the server again", path.display())
        }
        None => "nothing was changed; reattach the drive, or pass --accept-loss to continue without its data"
            .to_owned(),
    });
    lines
}

#[cfg(test)]
mod tests {
    use super::lost_of_bucket;

    #[test]
    fn an_empty_rest_does_not_mean_that_little_is_lost() {
        assert!(lost_of_bucket(0, 8, 16).starts_with("an unknown number is lost"));
        assert!(lost_of_bucket(3, 0, 16).starts_with("none"));
        assert!(lost_of_bucket(0, 16, 16).starts_with("all"));
        assert!(lost_of_bucket(1_000, 4, 16).starts_with("about 333 "));
    }
}
