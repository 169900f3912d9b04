//! Inventory reports: a bucket's listing as CSV or Parquet files, in S3's layout.
//!
//! The shard that serves a bucket's first PG writes the report of each day or week, unless the
//! destination has it already. `manifest.json` and `manifest.checksum` are written last, so an
//! interrupted run is invisible and starts again. Source: S3 user guide, "Amazon S3 Inventory".

use std::{collections::BTreeMap, io::Write, rc::Rc, sync::Arc};

use bytes::Bytes;
use serde_json::{Value, json};
use stria_base::Throttle;
use stria_bucket::{TagSet, lifecycle, outbox::BucketRules, reports::Inventory};
use stria_drive::jobs::{Job, JobError, Priority, Schedule};
use stria_engine::{
    EngineError,
    calls::{List, Lookup, ReadRange},
    codec::RowHead,
    list::{ListEntry, ListKind, ListQuery},
    object::{ObjectMeta, Version, VersionSelector},
};
use stria_env::{Env, sync::join_all};
use stria_gateway::{
    auth::background::BackgroundCaller,
    conn::{failure::Failure, version_id::print_version},
    context::{CoreState, ShardState},
    handlers::{
        events::{form_encoded, iso_time},
        object::object_meta::wire_algorithm,
        wire_class,
    },
};
use stria_meta::{Bucket, BucketProperty};
use stria_s3::{ErrorCode, S3Error};
use stria_select::{Cell, ColumnType, ParquetWriter};
use stria_sse::{KeyEnvelope, Method};

use super::{bodies::locate, reports::ReportWriter};

const PAGE_ENTRIES: usize = 256;
/// A file is closed when its rows take about this much memory.
const FILE_BYTES: usize = 16 << 20;

/// One listed version.
struct Listed<'a> {
    bucket: &'a Bucket,
    rules: Option<Arc<BucketRules>>,
    entry: ListEntry<'a>,
    version: Version,
    head: &'a RowHead,
    /// The full metadata, if a column needs it and the version is no delete marker.
    meta: Option<ObjectMeta>,
}

/// A column of a report.
struct Column {
    /// The name in the configuration and in the schema of CSV files.
    name: &'static str,
    parquet_name: &'static str,
    kind: ColumnType,
    needs_meta: bool,
    value: fn(&Listed<'_>) -> Option<Cell>,
}

const fn column(
    (name, parquet_name): (&'static str, &'static str),
    kind: ColumnType,
    needs_meta: bool,
    value: fn(&Listed<'_>) -> Option<Cell>,
) -> Column {
    Column { name, parquet_name, kind, needs_meta, value }
}

fn text(text: impl Into<String>) -> Option<Cell> {
    Some(Cell::Text(text.into()))
}

fn method(listed: &Listed<'_>) -> Option<Option<Method>> {
    Some(KeyEnvelope::decode(&listed.meta.as_ref()?.seal).map(|seal| seal.method))
}

fn expiration(listed: &Listed<'_>) -> Option<Cell> {
    let subject = lifecycle::Subject {
        key: listed.entry.key,
        bytes: listed.head.size,
        modified_ms: listed.head.modified_ms,
        class: wire_class(listed.head.storage_class),
        standing: lifecycle::VersionState::Current,
        tags: Some(&TagSet::decode(&listed.meta.as_ref().filter(|_| listed.entry.is_latest())?.tags)),
    };
    Some(Cell::Integer(listed.bucket.settings.lifecycle.as_ref()?.expiry(&subject)?.0 as i64))
}

/// An object's ACL as S3 reports it: JSON in base64.
fn access_control_list(listed: &Listed<'_>) -> Option<Cell> {
    let acl = stria_gateway::auth::object_acl(listed.meta.as_ref()?)
        .unwrap_or_else(|| stria_bucket::Acl::private(&listed.bucket.owner));
    let grant = |grant: &stria_bucket::Grant| match &grant.grantee {
        stria_bucket::Grantee::Id(id) => {
            json!({ "canonicalId": id, "type": "CanonicalUser", "permission": grant.permission.name() })
        }
        group => json!({ "uri": group.uri(), "type": "Group", "permission": grant.permission.name() }),
    };
    let list = json!({ "version": "2022-11-10", "status": "AVAILABLE", "grants": Vec::from_iter(acl.grants.iter().map(grant)) });
    text(stria_http::base64::encode(list.to_string().as_bytes()))
}

/// All columns in the order of a report. The first two are always present, and the next three if
/// all versions are listed.
static COLUMNS: [Column; 21] = {
    use ColumnType::{Boolean, Integer, Text, TimestampMillis};
    [
        column(("Bucket", "bucket"), Text, false, |it| text(&it.bucket.name)),
        column(("Key", "key"), Text, false, |it| text(String::from_utf8_lossy(it.entry.key))),
        column(("VersionId", "version_id"), Text, false, |it| {
            text(print_version(Some(it.version).filter(|it| !it.is_null)?))
        }),
        column(("IsLatest", "is_latest"), Boolean, false, |it| Some(Cell::Boolean(it.entry.is_latest()))),
        column(("IsDeleteMarker", "is_delete_marker"), Boolean, false, |it| {
            Some(Cell::Boolean(it.head.is_delete_marker))
        }),
        column(("Size", "size"), Integer, false, |it| {
            (!it.head.is_delete_marker).then_some(Cell::Integer(it.head.size as i64))
        }),
        column(("LastModifiedDate", "last_modified_date"), TimestampMillis, false, |it| {
            Some(Cell::Integer(it.head.modified_ms as i64))
        }),
        column(("ETag", "e_tag"), Text, false, |it| {
            text(it.head.etag.to_string()).filter(|_| !it.head.is_delete_marker)
        }),
        column(("StorageClass", "storage_class"), Text, false, |it| text(it.head.storage_class.name())),
        column(("IsMultipartUploaded", "is_multipart_uploaded"), Boolean, false, |it| {
            Some(Cell::Boolean(it.head.etag.part_count > 0))
        }),
        column(("ReplicationStatus", "replication_status"), Text, true, |it| {
            text(it.meta.as_ref()?.replication.as_ref()?.status_name(it.rules.as_deref())?)
        }),
        column(("EncryptionStatus", "encryption_status"), Text, true, |it| match method(it)? {
            None => text("NOT-SSE"),
            Some(Method::Bucket { .. }) => text("SSE-S3"),
            Some(Method::Named { .. }) => text("SSE-KMS"),
            Some(Method::Client) => text("SSE-C"),
        }),
        column(("ObjectLockRetainUntilDate", "object_lock_retain_until_date"), TimestampMillis, true, |it| {
            Some(Cell::Integer(it.meta.as_ref()?.lock.retention?.until_ms as i64))
        }),
        column(("ObjectLockMode", "object_lock_mode"), Text, true, |it| {
            text(if it.meta.as_ref()?.lock.retention?.is_compliance { "COMPLIANCE" } else { "GOVERNANCE" })
        }),
        column(("ObjectLockLegalHoldStatus", "object_lock_legal_hold_status"), Text, true, |it| {
            text(if it.meta.as_ref()?.lock.hold? { "ON" } else { "OFF" })
        }),
        column(("IntelligentTieringAccessTier", "intelligent_tiering_access_tier"), Text, false, |it| {
            text("FREQUENT").filter(|_| it.head.storage_class.name() == "INTELLIGENT_TIERING")
        }),
        column(("BucketKeyStatus", "bucket_key_status"), Text, true, |it| {
            text(if matches!(method(it)?, Some(Method::Named { by_bucket: true, .. })) {
                "ENABLED"
            } else {
                "DISABLED"
            })
        }),
        column(("ChecksumAlgorithm", "checksum_algorithm"), Text, false, |it| {
            text(wire_algorithm(it.head.checksum?.0).name())
        }),
        column(("ObjectAccessControlList", "object_access_control_list"), Text, true, access_control_list),
        column(("ObjectOwner", "object_owner"), Text, false, |it| {
            text(
                str::from_utf8(it.entry.owner()).ok().filter(|id| !id.is_empty()).unwrap_or(&it.bucket.owner),
            )
        }),
        column(("LifecycleExpirationDate", "lifecycle_expiration_date"), TimestampMillis, true, expiration),
    ]
};

/// Encodes rows as one file. Runs in the blocking pool of a service thread.
fn encode_file(columns: &[&Column], rows: Vec<Vec<Cell>>, is_parquet: bool) -> Option<Vec<u8>> {
    if is_parquet {
        let mut file =
            ParquetWriter::new(&Vec::from_iter(columns.iter().map(|it| (it.parquet_name, it.kind)))).ok()?;
        rows.into_iter().for_each(|row| file.push(row));
        return file.finish().ok();
    }
    let mut file =
        std::io::BufWriter::new(flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default()));
    for row in rows {
        let field = |(column, cell): (&&Column, Cell)| match cell {
            Cell::Null => String::new(),
            Cell::Text(key) if column.name == "Key" => form_encoded(key.as_bytes()),
            Cell::Text(text) => text.replace('"', "\"\""),
            Cell::Integer(ms) if column.kind == ColumnType::TimestampMillis => iso_time(ms as u64),
            Cell::Integer(number) => number.to_string(),
            Cell::Boolean(value) => value.to_string(),
        };
        writeln!(file, "\"{}\"", Vec::from_iter(columns.iter().zip(row).map(field)).join("\",\"")).ok()?;
    }
    file.into_inner().ok()?.finish().ok()
}

/// One run of an inventory configuration.
pub(super) struct InventoryRun<'a> {
    state: &'a Rc<CoreState>,
    bucket: &'a Bucket,
    inventory: &'a Inventory,
    writer: ReportWriter<'a>,
    columns: Vec<&'static Column>,
    /// The folder of this configuration's reports, without a trailing slash.
    folder: String,
}

impl<'a> InventoryRun<'a> {
    pub(super) fn new(state: &'a Rc<CoreState>, bucket: &'a Bucket, id: &str) -> Result<Self, S3Error> {
        let inventory = bucket.settings.inventories.get(id).ok_or(ErrorCode::NoSuchConfiguration)?;
        super::reports::check_stored_here(state, bucket)?;
        let destination = (&*format!("inventory/{id}"), &*inventory.bucket);
        let writer = ReportWriter::new(state, bucket, destination, inventory.encryption.as_ref())?;
        writer.author()?.check_list(bucket, Some(&inventory.filter_prefix), inventory.has_all_versions)?;
        let identities = state.identities_with(None);
        let owner = identities.account_of(&writer.destination.owner);
        if inventory.account.as_deref().is_some_and(|account| Some(account) != owner) {
            let message = "The AccountId of the inventory does not own the destination bucket.";
            return Err(S3Error::new(ErrorCode::AccessDenied, message));
        }
        let is_included = |(at, column): &(usize, &Column)| {
            *at < 2
                || *at < 5 && inventory.has_all_versions
                || inventory.fields.iter().any(|field| field == column.name)
        };
        let columns = COLUMNS.iter().enumerate().filter(is_included).map(|(_, column)| column).collect();
        let folder = format!("{}/{}/{id}", inventory.prefix.trim_end_matches('/'), bucket.name);
        let folder = if inventory.prefix.is_empty() { folder[1..].to_owned() } else { folder };
        Ok(Self { state, bucket, inventory, writer, columns, folder })
    }

    /// The key of a file of the report that is dated `time_ms`.
    fn report_key(&self, time_ms: u64, name: &str) -> String {
        format!("{}/{}Z/{name}", self.folder, iso_time(time_ms)[..16].replace(':', "-"))
    }

    async fn has_report(&self, time_ms: u64) -> Result<bool, EngineError> {
        let locator = locate(
            self.state,
            &self.writer.destination,
            self.report_key(time_ms, "manifest.checksum").into(),
        );
        match self
            .state
            .gateway
            .call(
                locator.pg,
                Lookup { locator, version: VersionSelector::Current, body: false, range: ReadRange::All },
            )
            .await
        {
            Err(EngineError::NoSuchKey | EngineError::IsDeleteMarker { .. }) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Returns the row of an entry; `None` if it is not listed, or was deleted meanwhile.
    async fn row(
        &self,
        entry: ListEntry<'_>,
        author: &BackgroundCaller<'_>,
    ) -> Result<Option<Vec<Cell>>, Failure> {
        let is_listed = |(_, head): &(_, RowHead)| {
            self.inventory.has_all_versions || entry.is_latest() && !head.is_delete_marker
        };
        let Some((id, head)) = &entry.version().filter(is_listed) else { return Ok(None) };
        let mut listed = Listed {
            bucket: self.bucket,
            rules: self.state.snapshot.borrow().outbox.get(&self.bucket.bucket_id()).cloned(),
            entry,
            version: Version { id: *id, is_null: head.is_null },
            head,
            meta: None,
        };
        if !head.is_delete_marker && self.columns.iter().any(|column| column.needs_meta) {
            let locator = locate(self.state, self.bucket, Bytes::copy_from_slice(entry.key));
            let version = if head.is_null { VersionSelector::Null } else { VersionSelector::Id(*id) };
            match self
                .state
                .gateway
                .call(locator.pg, Lookup { locator, version, body: false, range: ReadRange::All })
                .await
            {
                Err(EngineError::NoSuchVersion | EngineError::IsDeleteMarker { .. }) => return Ok(None),
                found => listed.meta = Some(found?.meta),
            }
        }
        if let Some(meta) = &listed.meta {
            let key = String::from_utf8_lossy(entry.key);
            for column in &self.columns {
                author.check_field((self.bucket, &key), meta, !entry.is_latest(), column.name)?;
            }
        }
        Ok(Some(self.columns.iter().map(|column| (column.value)(&listed).unwrap_or(Cell::Null)).collect()))
    }

    /// Writes one data file, and returns its entry in the manifest.
    async fn write_file(&self, rows: Vec<Vec<Cell>>) -> Result<Value, Failure> {
        let (columns, is_parquet) = (self.columns.clone(), self.inventory.is_parquet);
        let encoding = async move {
            tokio::task::spawn_blocking(move || encode_file(&columns, rows, is_parquet)).await.ok()?
        };
        let file = self
            .state
            .shared
            .services
            .threads
            .spawn(encoding)
            .await
            .flatten()
            .ok_or(ErrorCode::InternalError)?;
        let (extension, content_type) =
            if is_parquet { ("parquet", "application/octet-stream") } else { ("csv.gz", "application/gzip") };
        let key = format!(
            "{}/data/{:016x}{:016x}.{extension}",
            self.folder,
            self.state.env.random(),
            self.state.env.random()
        );
        let (size, md5) = (file.len(), self.writer.put(&key, content_type, file.into()).await?);
        Ok(json!({ "key": key, "size": size, "MD5checksum": const_hex::encode(md5) }))
    }

    /// Writes the report dated `time_ms`. Returns the key of its manifest and its number of rows.
    pub(super) async fn run(&self, time_ms: u64, throttle: Throttle) -> Result<(String, usize), Failure> {
        let (state, prefix) = (self.state, self.inventory.filter_prefix.as_bytes().into());
        let query = ListQuery { prefix, ..ListQuery::new(ListKind::Versions, PAGE_ENTRIES) };
        let mut list =
            List { bucket: self.bucket.bucket_id(), pgs: state.pgs_of(self.bucket).collect(), query };
        let (mut files, mut rows, mut bytes, mut count) = (Vec::new(), Vec::new(), 0, 0);
        loop {
            let begun_ns = state.env.mono_ns();
            let page = state.gateway.list(&list).await?;
            let author = self.writer.author()?;
            for (entry, row) in
                page.entries().zip(join_all(page.entries().map(|entry| self.row(entry, &author))).await)
            {
                rows.extend(
                    row?.inspect(|row| {
                        (bytes, count) = (bytes + entry.key.len() + 64 * row.len(), count + 1)
                    }),
                );
            }
            if bytes >= FILE_BYTES || !page.is_truncated && !rows.is_empty() {
                files.push(self.write_file(std::mem::take(&mut rows)).await?);
                bytes = 0;
            }
            let Some(next) = page.next_marker() else { break };
            if state.stopping.get() {
                return Err(ErrorCode::ServiceUnavailable.into());
            }
            list.query.after = Some(next);
            state.env.sleep(throttle.pause_ns(state.env.mono_ns() - begun_ns)).await;
        }
        let (key, manifest) =
            (self.report_key(time_ms, "manifest.json"), format!("{:#}", self.manifest(files)));
        let md5 = self.writer.put(&key, "application/json", manifest.into()).await?;
        let checksum = format!("{}\n", const_hex::encode(md5));
        self.writer
            .put(&self.report_key(time_ms, "manifest.checksum"), "text/plain", checksum.into())
            .await?;
        Ok((key, count))
    }

    fn manifest(&self, files: Vec<Value>) -> Value {
        let parquet_field = |column: &&Column| match column.kind {
            ColumnType::Text => format!("optional binary {} (STRING);", column.parquet_name),
            ColumnType::Integer => format!("optional int64 {};", column.parquet_name),
            ColumnType::Boolean => format!("optional boolean {};", column.parquet_name),
            ColumnType::TimestampMillis => {
                format!("optional int64 {} (TIMESTAMP(MILLIS,true));", column.parquet_name)
            }
        };
        let (format, schema) = match self.inventory.is_parquet {
            true => (
                "Parquet",
                format!(
                    "message s3.inventory {{ {} }}",
                    Vec::from_iter(self.columns.iter().map(parquet_field)).join(" ")
                ),
            ),
            false => ("CSV", Vec::from_iter(self.columns.iter().map(|column| column.name)).join(", ")),
        };
        json!({
            "sourceBucket": self.bucket.name,
            "destinationBucket": format!("arn:aws:s3:::{}", self.inventory.bucket),
            "version": "2016-11-30",
            "creationTimestamp": self.state.now_ms().to_string(),
            "fileFormat": format,
            "fileSchema": schema,
            "files": files,
        })
    }
}

/// Writes the scheduled reports of the buckets whose first PG this shard serves.
pub(super) struct InventoryJob {
    state: Rc<ShardState>,
    /// The last attempt of each configuration, by bucket id and its own id.
    attempts: BTreeMap<(u64, String), Attempt>,
}

/// An attempt to write a scheduled report.
struct Attempt {
    /// The time before which the configuration needs no attention.
    next_ms: u64,
    error: Option<String>,
}

impl InventoryJob {
    pub(super) fn new(state: Rc<ShardState>) -> Self {
        Self { state, attempts: BTreeMap::new() }
    }

    /// Writes the report of the current period if it is missing.
    async fn run_scheduled(&self, bucket: &Bucket, id: &str, period_ms: u64) -> Attempt {
        let (now_ms, state) = (self.state.now_ms(), &self.state);
        let period_start_ms = now_ms / period_ms * period_ms;
        let writing = async {
            let run = InventoryRun::new(state, bucket, id)?;
            if !run.has_report(period_start_ms).await? {
                run.run(period_start_ms, self.budget()).await?;
            }
            Ok(())
        };
        let Err(Failure::Error(error)) = writing.await else {
            return Attempt { next_ms: period_start_ms + period_ms, error: None };
        };
        let error =
            Some(format!("cannot write inventory {id} of bucket {}: {}", bucket.name, error.message()));
        Attempt { next_ms: now_ms + state.shared.services.day_ms.div_ceil(24), error }
    }
}

impl Job for InventoryJob {
    fn name(&self) -> &'static str {
        "inventory"
    }

    fn priority(&self) -> Priority {
        Priority::Background
    }

    fn budget(&self) -> Throttle {
        Throttle::time_share(10).with_pause_ns_max(1_000_000_000)
    }

    /// Polls 288 times a day, and at most once a second.
    fn schedule(&self) -> Schedule {
        Schedule::every((self.state.shared.services.day_ms / 288).max(1000) * 1_000_000)
    }

    fn is_due(&self) -> bool {
        self.state.shared.lease.allows_writes()
            && self.state.snapshot.borrow().buckets_with(BucketProperty::Inventory, "").next().is_some()
    }

    async fn run(&mut self) -> Result<(), JobError> {
        let (state, mut attempts) = (self.state.clone(), BTreeMap::new());
        let snapshot = state.snapshot.borrow().clone();
        let is_own = |bucket: &&std::sync::Arc<Bucket>| {
            snapshot.services.is_home_of(bucket)
                && state.pgs_of(bucket).next().is_some_and(|pg| state.router.is_serving(pg))
        };
        for bucket in snapshot.buckets_with(BucketProperty::Inventory, "").filter(is_own) {
            for (id, inventory) in
                bucket.settings.inventories.iter().filter(|(_, inventory)| inventory.is_enabled)
            {
                let key = (bucket.id, id.clone());
                let attempt = match self.attempts.remove(&key).filter(|last| state.now_ms() < last.next_ms) {
                    Some(last) => last,
                    None => {
                        self.run_scheduled(bucket, id, inventory.period_days * state.shared.services.day_ms)
                            .await
                    }
                };
                attempts.insert(key, attempt);
            }
        }
        self.attempts = attempts;
        self.attempts.values().find_map(|it| it.error.clone()).map_or(Ok(()), |error| Err(error.into()))
    }
}
