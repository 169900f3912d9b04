//! `stria tools inspect`: shows the on-disk structures of a store.
//!
//! It never writes. If a server is running, it warns that the output may be stale. Runs on a single
//! core.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use serde_json::{Value, json};
use stria_base::{BucketId, VolumeId};
use stria_datadir::volumes::{OpenError, VolumePath};
use stria_drive::hex;
use stria_engine::{codec, keys};
use stria_linux::{disk::LinuxDisk, env::LinuxEnv};
use stria_store::{
    BodyRef, CopyState, LogEntry, RowView, Segment, StoreError, VolumeHead, each_frame, probe_volume,
    read_head, replay,
};

use crate::{
    error::OfflineError,
    offline,
    offline::{Opened, name_of, on_core, open_disks},
    output::{Format, Outcome, Report},
    table::Table,
};

#[derive(Args)]
pub struct InspectArgs {
    /// Data directory, volume file or device
    path: PathBuf,
    /// superblock | map | log | frame N | runs | manifest | extents | key BUCKET/KEY
    #[arg(num_args = 0..=2, action = clap::ArgAction::Set)]
    what: Vec<String>,
    #[command(flatten)]
    format: Format,
}

pub fn run(args: &InspectArgs) -> Outcome<ExitCode> {
    let what = Structure::parse(&Vec::from_iter(args.what.iter().map(String::as_str))).ok_or(
        "unknown structure\nhint: use one of superblock, map, log, frame N, runs, manifest, extents, key BUCKET/KEY",
    )?;
    let (tables, is_served) = inspect(&args.path, what)?;
    if is_served {
        eprintln!("warning: a server is writing to this store, so the output may be stale or inconsistent");
    }
    // The tables can be as large as the index, so only one form is made.
    let report = match args.format.json {
        true => Report::new("", Value::from_iter(tables.iter().map(|table| (table.name, table.to_json())))),
        false => Report::new(String::from_iter(tables.iter().map(Table::to_text)), ()),
    };
    Ok(args.format.print(report))
}

/// The structure that `stria tools inspect` shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Structure {
    /// The state of the superblock, device map and manifest copies, and the superblock's fields.
    Superblock,
    /// The segments of the volumes.
    Map,
    /// The frames of the log.
    Log,
    /// One frame of the log, by its number.
    Frame(u64),
    /// The runs that the manifests name.
    Runs,
    /// The placement groups, as the manifests describe them.
    Manifest,
    /// The extents in use, and the rows, runs and manifests that name them.
    Extents,
    /// The rows of one key: name of the bucket, and the key.
    Key(String, Vec<u8>),
}

impl Structure {
    /// Parses the words that follow the path on the command line; `None` when they name no
    /// structure.
    #[must_use]
    pub fn parse(words: &[&str]) -> Option<Self> {
        match words {
            [] | ["superblock"] => Some(Self::Superblock),
            ["map"] => Some(Self::Map),
            ["log"] => Some(Self::Log),
            ["frame", number] => number.parse().ok().map(Self::Frame),
            ["runs"] => Some(Self::Runs),
            ["manifest"] => Some(Self::Manifest),
            ["extents"] => Some(Self::Extents),
            ["key", of] => {
                let (bucket, key) = of.split_once('/')?;
                Some(Self::Key(bucket.to_owned(), key.as_bytes().to_vec()))
            }
            _ => None,
        }
    }
}

/// The tables that were requested, and whether a running server may be changing the store
/// meanwhile.
///
/// # Errors
/// When there is no store, or it cannot be read.
pub fn inspect(path: &Path, what: Structure) -> Result<(Vec<Table>, bool), OfflineError> {
    let Opened { directory, record, mut paths, buckets, served_by } = offline::open_read_only(path)?;
    let is_alone = record.is_none();
    if let Structure::Key(bucket, _) = &what
        && !buckets.values().any(|name| name == bucket)
    {
        return Err(OfflineError::NoBucket(bucket.clone()));
    }
    let nothing = nothing(&what);
    let tables = on_core(async move |env| {
        let disks = open_disks(&env, &paths).await?;
        let mut heads = Vec::new();
        for (path, (id, disk)) in paths.iter_mut().zip(&disks) {
            if let Err(error @ StoreError::NotAVolume { .. }) = probe_volume(&env, disk, *id).await {
                return Err(error.into());
            }
            let head = read_head(&env, disk).await?;
            // A volume that is inspected without its data directory has its number in its own
            // superblock.
            if let (true, Some(info)) = (is_alone, &head.info) {
                path.id = info.identity.volume;
            }
            heads.push(head);
        }
        let disks = paths.iter().map(|path| path.id).zip(disks.into_iter().map(|(_, disk)| disk)).collect();
        show(&env, &what, &heads, disks, &paths, &buckets).await
    });
    drop(directory);
    let tables = tables.map_err(|error| match error {
        OfflineError::Open(OpenError::Store(StoreError::NotAVolume { .. })) if is_alone => {
            OfflineError::NothingThere(path.to_owned())
        }
        other => other,
    })?;
    match nothing {
        Some(nothing) if tables.iter().all(|table| table.is_empty()) => Err(OfflineError::NotFound(nothing)),
        _ => Ok((tables, served_by.is_some())),
    }
}

/// The error when a frame or key was requested and the store does not have it; `None` for lists,
/// which may be empty without an error.
fn nothing(what: &Structure) -> Option<String> {
    match what {
        Structure::Frame(number) => {
            Some(format!("no log has the frame {number}: it has been compacted, or is not written yet"))
        }
        Structure::Key(bucket, key) => Some(format!(
            "this data directory has no object {} of bucket {bucket}, and neither versions nor uploads of it",
            String::from_utf8_lossy(key)
        )),
        _ => None,
    }
}

async fn show(
    env: &LinuxEnv,
    what: &Structure,
    heads: &[VolumeHead],
    disks: Vec<(VolumeId, LinuxDisk)>,
    paths: &[VolumePath],
    buckets: &BTreeMap<u64, String>,
) -> Result<Vec<Table>, OpenError> {
    Ok(match what {
        Structure::Superblock => vec![copies(heads, paths), superblocks(heads, paths)],
        Structure::Map => vec![maps(heads, paths)],
        Structure::Manifest => vec![manifests(heads, paths)],
        Structure::Runs => vec![runs(heads, paths)],
        Structure::Log => vec![log(env, heads, &disks).await?],
        Structure::Frame(number) => frame(env, heads, &disks, *number, buckets).await?,
        Structure::Extents => vec![extents(env, heads, disks, buckets).await?],
        Structure::Key(bucket, key) => vec![key_rows(env, heads, disks, buckets, bucket, key).await?],
    })
}

fn copies(heads: &[VolumeHead], paths: &[VolumePath]) -> Table {
    let mut table = Table::new("copies", &["volume", "of", "offset", "bytes", "state", "version"]);
    for (head, path) in heads.iter().zip(paths) {
        for copy in &head.copies {
            let state = match copy.state {
                CopyState::Current => "counts",
                CopyState::Stale => "older or interrupted",
                CopyState::Corrupt => "DAMAGED",
            };
            table.push(vec![
                json!(path.id.0),
                json!(copy.kind.name()),
                json!(copy.offset),
                json!(copy.bytes),
                json!(state),
                json!(copy.version),
            ]);
        }
    }
    table
}

fn superblocks(heads: &[VolumeHead], paths: &[VolumePath]) -> Table {
    let mut table = Table::new("superblock", &["volume", "field", "value"]);
    for (head, path) in heads.iter().zip(paths) {
        let mut row = |field: &str, value: Value| table.push(vec![json!(path.id.0), json!(field), value]);
        let Some(info) = &head.info else {
            row("superblock", json!("no valid copy"));
            continue;
        };
        row("store", json!(format!("{:032x}", info.identity.store_uuid)));
        row("placement groups", json!(info.identity.pg_count));
        row("epoch", json!(info.epoch));
        row("clean shutdown", json!(info.clean));
        row("segment bytes", json!(info.geometry.segment_bytes()));
        row("writers", json!(format!("{:?}", info.writers)));
        row("highest stamp", json!(info.hlc_high.0));
        if let Some(position) = info.position {
            row("replay begins in generation", json!(position.generation));
            row("replay begins at byte", json!(position.offset));
            row("replay begins with frame", json!(position.next_seq));
        }
        if let Some(manifest) = info.manifest {
            row("manifest at", json!(format!("{} and {}", manifest.offsets[0], manifest.offsets[1])));
            row("manifest bytes", json!(manifest.bytes));
        }
        row("scrub resumes at", json!(format!("{:?}", info.scrub.next)));
        row("deep scrub ended, ms since 1970", json!(info.scrub.deep_done_ms));
        row("shallow scrub ended, ms since 1970", json!(info.scrub.shallow_done_ms));
    }
    table
}

fn maps(heads: &[VolumeHead], paths: &[VolumePath]) -> Table {
    let mut table = Table::new("map", &["volume", "segment", "offset", "use", "generation", "log_bytes"]);
    for (head, path) in heads.iter().zip(paths) {
        let (Some(info), Some(map)) = (&head.info, &head.map) else { continue };
        for (number, segment) in map.segments.iter().enumerate() {
            let offset = json!(info.geometry.offset(number as u32));
            let (what, generation, end) = match segment {
                Segment::Free => ("free", Value::Null, Value::Null),
                Segment::Released => ("released", Value::Null, Value::Null),
                Segment::Extents => ("extents", Value::Null, Value::Null),
                Segment::Log { generation, end: None } => ("log, open", json!(generation), Value::Null),
                Segment::Log { generation, end: Some(end) } => ("log", json!(generation), json!(end)),
            };
            table.push(vec![json!(path.id.0), json!(number), offset, json!(what), generation, end]);
        }
    }
    table
}

fn manifests(heads: &[VolumeHead], paths: &[VolumePath]) -> Table {
    let mut table =
        Table::new("manifest", &["volume", "pg", "state", "version", "last_change", "runs", "rows", "bytes"]);
    for (head, path) in heads.iter().zip(paths) {
        for entry in head.manifest.iter().flat_map(|manifest| &manifest.entries) {
            table.push(vec![
                json!(path.id.0),
                json!(entry.pg.0),
                json!(if entry.needs_repair { "NEEDS REPAIR" } else { "active" }),
                json!(entry.version),
                json!(entry.pg_seq),
                json!(entry.runs.len()),
                json!(entry.runs.iter().map(|run| run.rows).sum::<u64>()),
                json!(entry.runs.iter().map(|run| run.bytes).sum::<u64>()),
            ]);
        }
    }
    table
}

fn runs(heads: &[VolumeHead], paths: &[VolumePath]) -> Table {
    let columns = &["volume", "pg", "run", "rows", "bytes", "index_bytes", "offset", "extents"];
    let mut table = Table::new("runs, newest first within each PG", columns);
    for (head, path) in heads.iter().zip(paths) {
        for entry in head.manifest.iter().flat_map(|manifest| &manifest.entries) {
            for run in &entry.runs {
                table.push(vec![
                    json!(path.id.0),
                    json!(entry.pg.0),
                    json!(format!("{:016x}", run.id)),
                    json!(run.rows),
                    json!(run.bytes),
                    json!(run.index_bytes),
                    json!(run.extents.first().map(|extent| extent.offset)),
                    json!(run.extents.len()),
                ]);
            }
        }
    }
    table
}

async fn log(
    env: &LinuxEnv,
    heads: &[VolumeHead],
    disks: &[(VolumeId, LinuxDisk)],
) -> Result<Table, OpenError> {
    let columns = &["volume", "segment", "generation", "offset", "frame", "records", "bytes", "durable_upto"];
    let mut table = Table::new("log, oldest frame first", columns);
    for (head, (id, disk)) in heads.iter().zip(disks) {
        let add = |entry: LogEntry| {
            let frame = entry.frame.as_ref();
            table.push(vec![
                json!(id.0),
                json!(entry.segment),
                json!(entry.generation),
                json!(entry.offset),
                frame.map_or(json!("DAMAGED"), |frame| json!(frame.seq)),
                json!(frame.map(|frame| frame.count)),
                json!(entry.bytes),
                json!(frame.map(|frame| frame.durable_upto)),
            ]);
        };
        each_frame(env, disk, head, add).await?;
    }
    Ok(table)
}

async fn frame(
    env: &LinuxEnv,
    heads: &[VolumeHead],
    disks: &[(VolumeId, LinuxDisk)],
    number: u64,
    buckets: &BTreeMap<u64, String>,
) -> Result<Vec<Table>, OpenError> {
    let columns = &["volume", "offset", "pg", "pg_seq", "hlc", "kind", "change", "seq", "body_bytes", "row"];
    let mut table = Table::new("frame", columns);
    for (head, (id, disk)) in heads.iter().zip(disks) {
        let add = |entry: LogEntry| {
            if entry.frame.as_ref().is_none_or(|frame| frame.seq != number) {
                return;
            }
            for record in &entry.records {
                for (key, is_delete, seq, body_bytes) in &record.changes {
                    table.push(vec![
                        json!(id.0),
                        json!(entry.offset),
                        json!(record.pg.0),
                        json!(record.pg_seq),
                        json!(record.hlc.0),
                        json!(if record.is_relocated { "moved by compaction" } else { "written" }),
                        json!(if *is_delete { "delete" } else { "put" }),
                        json!(seq),
                        json!(body_bytes),
                        json!(name_of(key, buckets)),
                    ]);
                }
            }
        };
        each_frame(env, disk, head, add).await?;
    }
    Ok(vec![table])
}

fn uuid_of(heads: &[VolumeHead]) -> u128 {
    heads.iter().find_map(|head| head.info.as_ref()).map_or(0, |info| info.identity.store_uuid)
}

async fn extents(
    env: &LinuxEnv,
    heads: &[VolumeHead],
    disks: Vec<(VolumeId, LinuxDisk)>,
    buckets: &BTreeMap<u64, String>,
) -> Result<Table, OpenError> {
    let mut found = Vec::new();
    for (volume, manifest) in heads.iter().filter_map(|head| head.info.as_ref().zip(head.manifest.as_ref())) {
        for entry in &manifest.entries {
            let extents = entry.runs.iter().flat_map(|run| &run.extents);
            found.extend(extents.map(|extent| (*extent, entry.pg.0, "run".to_owned())));
        }
        for extent in volume.manifest.iter().flat_map(|named| named.extents(volume.identity.volume)) {
            found.push((extent, 0, "manifest".to_owned()));
        }
    }
    for pg in replay(env, uuid_of(heads), disks).await?.into_recovered_pgs() {
        pg.each(|key, row| {
            if let BodyRef::Extents(body) = row.body() {
                found.extend(body.extents.iter().map(|extent| (*extent, pg.pg.0, name_of(key, buckets))));
            }
        });
    }
    found.sort();
    let mut table = Table::new("extents in use", &["volume", "offset", "bytes", "pg", "referenced_by"]);
    for (extent, pg, name) in found {
        table.push(vec![
            json!(extent.volume.0),
            json!(extent.offset),
            json!(extent.bytes),
            json!(pg),
            json!(name),
        ]);
    }
    Ok(table)
}

async fn key_rows(
    env: &LinuxEnv,
    heads: &[VolumeHead],
    disks: Vec<(VolumeId, LinuxDisk)>,
    buckets: &BTreeMap<u64, String>,
    bucket: &str,
    key: &[u8],
) -> Result<Table, OpenError> {
    let columns = &["row", "pg", "seq", "hlc", "kind", "bytes", "volume", "offset", "segment", "data_id"];
    let mut table = Table::new("rows of the key", columns);
    let Some((&number, _)) = buckets.iter().find(|(_, name)| *name == bucket) else { return Ok(table) };
    let bucket = BucketId(number);
    for pg in replay(env, uuid_of(heads), disks).await?.into_recovered_pgs() {
        // The bytes of a multipart object are in part rows, which have the id of its upload instead
        // of the key.
        let mut uploads = Vec::new();
        pg.each(|found, row| {
            let upload = keys::upload_parts_of(bucket, found).filter(|(of, _)| of == key).map(|(_, id)| id);
            let is_it = keys::object_of(found).is_some_and(|(owner, of)| owner == bucket && *of == *key)
                || keys::tombstone_of(bucket, found).is_some_and(|(of, _)| of == key);
            if is_it {
                let parts = codec::decode(row.meta).and_then(|meta| meta.parts);
                uploads.extend(upload.or(parts.map(|parts| parts.id)));
                push_places(&mut table, &name_of(found, buckets), pg.pg.0, row);
            }
        });
        pg.each(|found, row| {
            if keys::part_of(bucket, found).is_some_and(|(id, _)| uploads.contains(&id)) {
                push_places(&mut table, &name_of(found, buckets), pg.pg.0, row);
            }
        });
    }
    Ok(table)
}

fn push_places(table: &mut Table, name: &str, pg: u16, row: RowView<'_>) {
    let mut push = |kind: &str, bytes: u64, volume: u16, offset: Value, id: Value| {
        table.push(vec![
            json!(name),
            json!(pg),
            json!(row.seq),
            json!(row.hlc.0),
            json!(kind),
            json!(bytes),
            json!(volume),
            offset,
            json!(row.location.segment),
            id,
        ]);
    };
    match row.body() {
        BodyRef::None => {
            let meta = codec::decode(row.meta);
            let kind = match &meta {
                Some(meta) if meta.is_delete_marker => "delete marker",
                Some(meta) if meta.lifetime().removal.is_some_and(|it| it.is_lost) => "lost",
                Some(meta) if meta.pointer().is_some() => "in a cold tier",
                Some(meta) if meta.parts.is_some() => "in its parts",
                Some(meta) if meta.version.is_some() && meta.size > 0 => "in its version",
                _ => "no body",
            };
            let bytes = meta.map_or(0, |meta| meta.size);
            push(kind, bytes, row.location.volume.0, Value::Null, Value::Null);
        }
        BodyRef::Inline(inline) => {
            let id = json!(hex(&inline.id.0.to_be_bytes()));
            push("in the log", u64::from(inline.bytes), inline.volume.0, json!(inline.offset), id);
        }
        BodyRef::Coded(body) => {
            let id = json!(hex(&body.id.0.to_be_bytes()));
            push(
                if body.member.is_some() { "packed" } else { "erasure coded" },
                body.bytes,
                row.location.volume.0,
                Value::Null,
                id,
            );
        }
        BodyRef::Extents(body) => {
            for extent in &body.extents {
                let id = json!(hex(&body.id.0.to_be_bytes()));
                push("extent", u64::from(extent.bytes), extent.volume.0, json!(extent.offset), id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_select_a_structure() {
        assert_eq!(Structure::parse(&[]), Some(Structure::Superblock));
        assert_eq!(Structure::parse(&["frame", "7"]), Some(Structure::Frame(7)));
        assert_eq!(Structure::parse(&["frame", "x"]), None);
        let key = Structure::Key("b".to_owned(), b"a/c".to_vec());
        assert_eq!(Structure::parse(&["key", "b/a/c"]), Some(key));
        assert_eq!(Structure::parse(&["key", "b"]), None);
    }
}
