//! `stria fsck`: verifies a stopped store, reports corruption, and repairs what it can.
//!
//! It locks the data directory and writes nothing without `--repair`. Every block that a row
//! references is read and verified. Runs on a single core.

use std::{
    collections::BTreeMap,
    fmt::Display,
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::{Value, json};
use stria_base::{DataId, counted};
use stria_datadir::volumes::{OpenError, VolumePath};
use stria_engine::{
    codec,
    keys::{self, RowKind},
    pack_audit::PackAudit,
};
use stria_linux::env::LinuxEnv;
use stria_store::{
    BodyRef, CopyState, CorruptionKind, Extent, ExtentBody, PgState, RecoveredPg, ReplayReport, StoreError,
    VolumeHead, Volumes, read_extents, read_head, read_inline, repair_header, replay,
};

use crate::{
    error::OfflineError,
    flags::invalid_value,
    offline,
    offline::{Progress, name_of, open_disks, write_index},
    output::{Format, Outcome, Report},
    table::Table,
    target::Target,
};

/// Maximum number of corruptions that are listed individually; the rest are only counted.
const NAMED_MAX: usize = 100;
/// Number of bytes of a body that are read at once.
const PIECE_BYTES: u64 = 1 << 20;

#[derive(Args)]
pub struct FsckArgs {
    /// Check these drives [default: those of --drive, or else --data]
    #[arg(value_name = "DRIVE")]
    directories: Vec<PathBuf>,
    /// Rewrite corrupt volume headers and index data where the correct content is known
    #[arg(long)]
    repair: bool,
    /// Make this PG (or `all`) writable again although it has lost acknowledged writes; repeat for
    /// several PGs
    // Checked later, because the status 2 of clap's errors means a repairable store here.
    #[arg(long, value_name = "PG")]
    accept_loss: Vec<String>,
}

pub fn run(args: FsckArgs, target: &Target, format: Format) -> Outcome {
    let mut options = Options { repairs: args.repair, accept_loss: Vec::new() };
    for given in &args.accept_loss {
        match (given.as_str(), given.parse()) {
            ("all", _) => options.accept_loss.extend(0..=u16::MAX),
            (_, Ok(pg)) => options.accept_loss.push(pg),
            _ => return Err(invalid_value("accept-loss", given, "a PG number, or `all`").into()),
        }
    }
    if !options.repairs && !options.accept_loss.is_empty() {
        return Err("--accept-loss requires --repair".into());
    }
    let drives = match target.named_drives() {
        _ if !args.directories.is_empty() => args.directories,
        Some(_) => target.drives.with_added().into_iter().map(|drive| drive.directory).collect(),
        None => vec![target.data.clone()],
    };
    match &drives[..] {
        [drive] => {
            let found = fsck(drive, options)?;
            Ok(Report::lines(lines(&found), json!({"drives": [found.to_json(drive)]}))
                .with_status(found.exit_code()))
        }
        _ if options.accept_loss.is_empty() => Ok(fsck_drives(&drives, &options, format)),
        _ => Err("--accept-loss applies to one drive\nhint: name only that drive".into()),
    }
}

/// Repair options of `stria fsck`.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Whether to rewrite a corrupt index and corrupt copies of the superblock, device map and
    /// manifest, where the correct content is known.
    pub repairs: bool,
    /// Numbers of the read-only placement groups that are made writable again, although changes to
    /// them may be lost.
    pub accept_loss: Vec<u16>,
}

/// The result of `stria fsck`.
#[derive(Debug, Default)]
pub struct Findings {
    /// How much was read from runs and logs, and how long it took.
    pub report: ReplayReport,
    /// How many rows of each kind were found: objects, versions, uploads, parts.
    pub rows: [u64; 4],
    /// Number of objects, versions and delete markers that only windows and snapshots have.
    pub history_rows: u64,
    /// Number of those that have no body, because it was corrupt when they were replaced.
    pub lost_history_rows: u64,
    /// Number of erasure-coded bodies. Their fragments are verified on the drives that hold them.
    pub layouts: u64,
    /// Number of fragments on this drive. Each also counts as a body.
    pub fragments: u64,
    /// Number of outbox jobs, including the entries of change feeds.
    pub jobs: u64,
    /// Number of outbox jobs in failed lists.
    pub failed_jobs: u64,
    /// Number of bodies that were read and verified.
    pub bodies: u64,
    /// Total length of the bodies that were read, in bytes.
    pub bytes: u64,
    /// Repairable corruptions, one line each.
    pub repairable: Vec<String>,
    /// The first hundred unrepairable corruptions, one line each.
    pub corruptions: Vec<String>,
    /// The total number of unrepairable corruptions.
    pub corruption_count: u64,
    /// Repairs that were made, one line each.
    pub repaired: Vec<String>,
    /// Numbers of the placement groups that are read-only, because changes to them may be lost.
    read_only: Vec<u16>,
    /// Whether a repair must rebuild the index.
    needs_index: bool,
}

impl Findings {
    fn add(&mut self, line: String) {
        self.corruption_count += 1;
        if self.corruptions.len() < NAMED_MAX {
            self.corruptions.push(line);
        }
    }

    fn to_json(&self, drive: &Path) -> Value {
        let [objects, versions, uploads, parts] = self.rows;
        json!({
            "drive": drive.display().to_string(),
            "status": self.exit_code(),
            "objects": objects,
            "versions": versions,
            "uploads": uploads,
            "parts": parts,
            "history_objects": self.history_rows,
            "lost_history_objects": self.lost_history_rows,
            "verified_bodies": self.bodies,
            "verified_bytes": self.bytes,
            "repaired": self.repaired,
            "repairable": self.repairable,
            "corruption_count": self.corruption_count,
            "corruptions": self.corruptions,
            "read_only_pgs": self.read_only,
        })
    }

    /// Returns the exit code: 0 for a clean store, 2 if `--repair` can fix all corruption, 3 if it
    /// cannot. (Exit code 1 means that the check failed to run.)
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match (self.corruption_count, self.repairable.len()) {
            (0, 0) => 0,
            (0, _) => 2,
            _ => 3,
        }
    }
}

/// A body to verify, and the display name of its row.
struct Body {
    name: String,
    place: BodyRef,
}

/// The store that is being checked.
struct Store {
    uuid: u128,
    pg_count: u16,
    paths: Vec<VolumePath>,
    buckets: BTreeMap<u64, String>,
}

/// Checks the store in the data directory `data`, and repairs it if `options` allow.
///
/// # Errors
/// If the store cannot be read at all. Corruption is reported in the findings instead.
pub fn fsck(data: &Path, mut options: Options) -> Result<Findings, OfflineError> {
    let mut opened = offline::hold_volumes(data)?;
    let (buckets, meta_corruption) = match offline::verified_buckets(data) {
        Err(OfflineError::Meta(error)) if error.is_corruption() => {
            (BTreeMap::new(), Some(OfflineError::Meta(error)))
        }
        verified => (verified?, None),
    };
    if !options.accept_loss.is_empty() {
        options.accept_loss = offline::select_pgs_to_give_up(data, &options.accept_loss)?;
        offline::freeze_ledgers(data)?;
    }
    if options.repairs {
        opened.require_all_volumes()?;
    }
    let store = Store {
        uuid: opened.uuid(),
        pg_count: opened.record.as_ref().map_or(0, |record| record.pg_count),
        paths: std::mem::take(&mut opened.paths),
        buckets,
    };
    let mut findings = opened.on_core(options.repairs, async move |env| {
        let found = check(&env, &store, &options).await?;
        if !options.repairs || found.repairable.is_empty() {
            return Ok(found);
        }
        let repaired = repair(&env, &store, &options, &found).await?;
        // Check again to report what the repair could not fix.
        let options = Options { accept_loss: Vec::new(), ..options };
        Ok(Findings { repaired, ..check(&env, &store, &options).await? })
    })?;
    drop(opened);
    if let Some(error) = meta_corruption {
        findings.add(error.to_string().replace('\n', "; "));
    }
    Ok(findings)
}

/// Checks the drives one after the other, and prints the findings of each. A drive that cannot be
/// checked does not end the command. Returns a summary with the most serious exit code.
fn fsck_drives(drives: &[PathBuf], options: &Options, format: Format) -> Report {
    let print = |line: &str| format.show_progress(line);
    let mut table = Table::new("drives", &["drive", "result", "objects", "verified bytes", "corruptions"]);
    let (mut codes, mut documents) = (Vec::new(), Vec::new());
    for drive in drives {
        print(&format!("drive           {}", drive.display()));
        let found = fsck(drive, options.clone());
        let code = found.as_ref().map_or(1, Findings::exit_code);
        let result = ["clean", "NOT CHECKED", "REPAIRABLE", "CORRUPT"][usize::from(code)];
        let mut row = vec![json!(drive.display().to_string()), json!(result)];
        match found {
            Ok(found) => {
                lines(&found).iter().for_each(|line| print(line));
                let corruptions = found.corruption_count + found.repairable.len() as u64;
                row.extend([found.rows[0], found.bytes, corruptions].map(Value::from));
                documents.push(found.to_json(drive));
            }
            Err(error) => {
                print(&format!("error: {error}"));
                documents.push(json!({"drive": row[0], "status": code, "error": error.to_string()}));
            }
        }
        row.resize(table.columns.len(), Value::Null);
        table.push(row);
        codes.push(code);
        print("");
    }
    let status = [3, 1, 2].into_iter().find(|code| codes.contains(code)).unwrap_or(0);
    Report::new(table.to_text(), json!({ "drives": documents })).with_status(status)
}

async fn repair(
    env: &LinuxEnv,
    store: &Store,
    options: &Options,
    found: &Findings,
) -> Result<Vec<String>, OpenError> {
    let disks = open_disks(env, &store.paths).await?;
    let volumes = Volumes::new(env.clone(), disks.clone(), true);
    let mut done = Vec::new();
    for (id, disk) in &disks {
        let head = read_head(env, disk).await?;
        if head.needs_repair() && head.info.is_some() && head.map.is_some() {
            let count = repair_header(&volumes, *id, &head).await?;
            done.push(format!("volume {}: rewrote {}", id.0, counted(count, "header copy", "header copies")));
        }
    }
    if found.needs_index || found.read_only.iter().any(|pg| options.accept_loss.contains(pg)) {
        let replayed = replay(env, store.uuid, disks.clone()).await?;
        write_index(env, store.pg_count, disks, replayed, &options.accept_loss).await?;
        done.push("rebuilt the index".to_owned());
        for pg in found.read_only.iter().filter(|pg| options.accept_loss.contains(pg)) {
            done.push(format!("PG {pg} is writable again, without its lost writes"));
        }
    }
    Ok(done)
}

async fn check(env: &LinuxEnv, store: &Store, options: &Options) -> Result<Findings, OpenError> {
    let mut findings = Findings::default();
    let disks = open_disks(env, &store.paths).await?;
    let (mut is_readable, mut manifests_bad) = (true, 0);
    for (id, disk) in &disks {
        let head = read_head(env, disk).await?;
        let bad = |copy: &&stria_store::Copy| {
            copy.kind == CorruptionKind::Manifest && copy.state == CopyState::Corrupt
        };
        manifests_bad += head.copies.iter().filter(bad).count() as u64;
        is_readable &= check_head(id.0, &head, &mut findings);
    }
    if !is_readable {
        return Ok(findings);
    }
    let replayed = replay(env, store.uuid, disks.clone()).await?;
    findings.report = replayed.report;
    let volumes = Volumes::new(env.clone(), disks, true);
    let (mut bodies, mut space) = (Vec::new(), Vec::new());
    let (summaries, unproven) = (replayed.summaries(), replayed.unproven_fragments());
    let pgs = replayed.into_recovered_pgs();
    note_lost(&pgs, options, &mut findings);
    for pg in pgs {
        collect(&pg, &store.buckets, &mut findings, &mut bodies, &mut space);
        // The rows of a PG in mid-backfill are from different times.
        if summaries.iter().any(|summary| summary.pg == pg.pg && summary.is_complete) {
            check_packs(&pg, &mut findings);
        }
    }
    let may_be_torn = Vec::from_iter(unproven.iter().map(|key| name_of(key, &store.buckets)));
    if findings.report.corrupt_checkpoints > manifests_bad && findings.read_only.is_empty() {
        findings.needs_index = true;
        let runs = findings.report.corrupt_checkpoints - manifests_bad;
        let line = format!("the index checkpoints of {runs} PGs are corrupt, but the log has their rows");
        findings.repairable.push(line);
    }
    let ReplayReport { restored_frames, restored_checkpoints, .. } = findings.report;
    if restored_frames + restored_checkpoints > 0 {
        findings.add(format!(
            "{restored_frames} WAL frames and the index checkpoints of {restored_checkpoints} PGs are corrupt, but no row is lost; start the server and run `stria scrub --deep`"
        ));
    }
    check_space(&mut space, &bodies, &mut findings);
    read_bodies(&volumes, &bodies, &may_be_torn, &mut findings).await;
    Ok(findings)
}

/// Reports corrupt copies of a volume's superblock, device map and manifest. Returns whether the
/// volume can be opened without repair.
fn check_head(volume: u16, head: &VolumeHead, findings: &mut Findings) -> bool {
    let kinds = [
        (CorruptionKind::Superblock, "superblock"),
        (CorruptionKind::Map, "device map"),
        (CorruptionKind::Manifest, "manifest"),
    ];
    for copy in head.copies.iter().filter(|copy| copy.state == CopyState::Corrupt) {
        let name = kinds.iter().find(|(kind, _)| *kind == copy.kind).map_or("head", |(_, name)| name);
        let line = format!("volume {volume}: the copy of the {name} at offset {} is corrupt", copy.offset);
        if head.good(copy.kind) > 0 { findings.repairable.push(line) } else { findings.add(line) }
    }
    if head.info.as_ref().is_some_and(|info| info.manifest.is_some()) && head.manifest.is_none() {
        findings.add(format!(
            "volume {volume}: the manifest is lost; recreate it with `stria tools rebuild-index`"
        ));
    }
    if head.lacks_agreement {
        findings.repairable.push(format!(
            "volume {volume}: only one superblock copy is valid, so the server will not open the volume"
        ));
    }
    head.info.is_some() && head.map.is_some() && !head.lacks_agreement
}

/// Reports the placement groups that are read-only because changes to them may be lost: those with
/// known losses one by one, the others in one line.
fn note_lost(pgs: &[RecoveredPg], options: &Options, findings: &mut Findings) {
    let mut perhaps = Vec::new();
    for pg in pgs.iter().filter(|pg| pg.state == PgState::NeedsRepair) {
        let number = pg.pg.0;
        findings.read_only.push(number);
        let is_accepted = options.accept_loss.contains(&number);
        if pg.lost.is_empty() && !is_accepted {
            perhaps.push(number.to_string());
            continue;
        }
        let ranges: Vec<String> = pg.lost.iter().map(|(from, to)| format!("{from} to {to}")).collect();
        let lost = if ranges.is_empty() { "none known".to_owned() } else { ranges.join(", ") };
        let line = format!(
            "PG {number} is read-only; sequence numbers of lost writes: {lost}; last known write: {}",
            pg.seq_high
        );
        if is_accepted {
            findings.repairable.push(line);
        } else {
            findings.add(format!(
                "{line}; if the PG has other replicas, start the server, which recovers from them; otherwise accept the loss with `stria fsck --repair --accept-loss {number}`"
            ));
        }
    }
    if !perhaps.is_empty() {
        findings.add(format!(
            "PGs {} are read-only because their latest writes may be lost; if they have other replicas, start the server, which recovers from them; otherwise accept the loss with `stria fsck --repair --accept-loss PG`",
            perhaps.join(", ")
        ));
    }
}

/// Counts the rows of a PG, and collects their bodies and extents.
fn collect(
    pg: &RecoveredPg,
    buckets: &BTreeMap<u64, String>,
    findings: &mut Findings,
    bodies: &mut Vec<Body>,
    space: &mut Vec<(Extent, usize)>,
) {
    pg.each(|key, row| {
        match keys::bucket_and_kind(key).map(|(_, kind)| kind) {
            Some(RowKind::Object) => findings.rows[0] += 1,
            Some(RowKind::Version) => findings.rows[1] += 1,
            Some(RowKind::Upload) => findings.rows[2] += 1,
            Some(RowKind::Part) => findings.rows[3] += 1,
            Some(RowKind::ObjectHistory | RowKind::VersionHistory) => {
                let removal = codec::decode(row.meta).and_then(|meta| meta.lifetime().removal);
                findings.history_rows += 1;
                findings.lost_history_rows += u64::from(removal.is_some_and(|it| it.is_lost));
            }
            Some(RowKind::Layout) => findings.layouts += 1,
            Some(RowKind::Fragment) => findings.fragments += 1,
            Some(RowKind::Job) => findings.jobs += 1,
            Some(RowKind::FailedJob) => findings.failed_jobs += 1,
            _ => {}
        }
        if !stria_engine::is_decodable(key, row) {
            findings.add(format!("{}: the row cannot be decoded", name_of(key, buckets)));
        }
        let place = row.body();
        if matches!(place, BodyRef::None | BodyRef::Coded(_)) {
            return;
        }
        if let BodyRef::Extents(body) = &place {
            space.extend(body.extents.iter().map(|extent| (*extent, bodies.len())));
        }
        bodies.push(Body { name: name_of(key, buckets), place });
    });
}

/// Reports the packs of a PG that disagree with its rows, or whose members overlap.
fn check_packs(pg: &RecoveredPg, findings: &mut Findings) {
    let (mut audit, mut members) = (PackAudit::default(), Vec::new());
    pg.each(|key, row| {
        audit.add(key, row);
        if let BodyRef::Coded(body) = row.body()
            && let Some(member) = body.member
        {
            members.push((member.pack, u64::from(member.offset), body.bytes));
        }
    });
    let mut report = |pack: DataId, problem: &dyn Display| {
        findings.add(format!("pack {:032x} of PG {}: {problem}", pack.0, pg.pg.0));
    };
    audit.mismatches().for_each(|(pack, mismatch)| report(pack, &mismatch));
    members.sort_unstable();
    for [(pack, offset, bytes), (next_pack, next_offset, _)] in members.array_windows() {
        if pack == next_pack && offset + bytes > *next_offset {
            report(*pack, &format_args!("two members overlap at byte {next_offset}"));
        }
    }
}

/// Reports bodies whose extents overlap.
fn check_space(space: &mut [(Extent, usize)], bodies: &[Body], findings: &mut Findings) {
    space.sort_by_key(|(extent, _)| (extent.volume, extent.offset));
    for pair in space.windows(2) {
        let ((first, one), (second, other)) = (pair[0], pair[1]);
        let shared = first.volume == second.volume && first.offset + u64::from(first.bytes) > second.offset;
        if shared {
            let (one, other) = (&bodies[one].name, &bodies[other].name);
            findings.add(format!("{one} and {other} overlap on volume {}", first.volume.0));
        }
    }
}

/// Verifies `bodies`. Those named in `may_be_torn` were being flushed when the server stopped.
async fn read_bodies(
    volumes: &Volumes<LinuxEnv>,
    bodies: &[Body],
    may_be_torn: &[String],
    findings: &mut Findings,
) {
    let mut progress = Progress::new("reading bodies", bodies.len() as u64);
    for body in bodies {
        progress.step();
        let read = match &body.place {
            BodyRef::Inline(inline) => read_inline(volumes, inline).await.map(|bytes| bytes.len() as u64),
            BodyRef::Extents(extents) => read_whole(volumes, extents).await,
            BodyRef::None | BodyRef::Coded(_) => Ok(0),
        };
        match read {
            Ok(bytes) => {
                findings.bodies += 1;
                findings.bytes += bytes;
            }
            Err(StoreError::Corrupt { .. }) if may_be_torn.contains(&body.name) => findings.report.torn += 1,
            Err(error) => findings.add(format!("{}: {error}", body.name)),
        }
    }
    progress.end();
}

async fn read_whole(volumes: &Volumes<LinuxEnv>, body: &ExtentBody) -> Result<u64, StoreError> {
    let mut offset = 0;
    while offset < body.bytes {
        let piece = read_extents(volumes, body, offset, PIECE_BYTES).await?;
        offset += piece.len() as u64;
    }
    Ok(offset)
}

/// Formats the findings as text.
#[must_use]
pub fn lines(found: &Findings) -> Vec<String> {
    let size = stria_base::units::print_size;
    let report = found.report;
    let [objects, versions, uploads, parts] = found.rows;
    let mut lines: Vec<String> =
        found.repaired.iter().map(|line| format!("repaired        {line}")).collect();
    lines.extend([
        format!("runs            {} in {}", counted(report.run_rows, "row", "rows"), size(report.run_bytes)),
        format!("log             {}, {}", counted(report.frames, "frame", "frames"), size(report.bytes)),
        format!(
            "rows            {}, {}, {}, {}",
            counted(objects, "object", "objects"),
            counted(versions, "version", "versions"),
            counted(uploads, "upload", "uploads"),
            counted(parts, "part", "parts")
        ),
        format!("bodies          {} read and verified, {}", found.bodies, size(found.bytes)),
    ]);
    if found.history_rows > 0 {
        let lost = match found.lost_history_rows {
            0 => String::new(),
            count => format!(", {count} without a body, which was corrupt before it was replaced"),
        };
        lines.push(format!("history         {}{lost}", counted(found.history_rows, "object", "objects")));
    }
    if found.layouts + found.fragments > 0 {
        lines.push(format!(
            "erasure coding  {}, {}",
            counted(found.layouts, "layout", "layouts"),
            counted(found.fragments, "fragment", "fragments")
        ));
    }
    if found.jobs + found.failed_jobs > 0 {
        lines.push(format!(
            "outbox          {}, {} failed",
            counted(found.jobs, "job", "jobs"),
            found.failed_jobs
        ));
    }
    if report.torn > 0 {
        lines.push(format!(
            "torn log tails  {} (a crash interrupted the last write, or that write is corrupt)",
            report.torn
        ));
    }
    if found.exit_code() == 0 {
        lines.push("corruption      none".to_owned());
        return lines;
    }
    lines.push(format!("corruption      {}", found.corruption_count + found.repairable.len() as u64));
    lines.extend(found.repairable.iter().map(|line| format!("  {line}; fix it with `stria fsck --repair`")));
    lines.extend(found.corruptions.iter().map(|line| format!("  {line}")));
    lines
}
