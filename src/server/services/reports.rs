//! Writes the objects that the server creates itself: access logs and inventory reports.

use std::{rc::Rc, sync::Arc};

use bytes::Bytes;
use stria_bucket::{DefaultEncryption, reports::AccessLogging};
use stria_engine::{
    calls::{PutObject, PutVersion},
    object::{ContentHeader, ObjectMeta, Versioning},
    precondition::WriteCondition,
};
use stria_env::{Env, sync::race};
use stria_gateway::{
    auth::{background::BackgroundCaller, required_access},
    conn::failure::Failure,
    context::{CoreState, access_log::LogBuffer, kms::Kms},
    handlers::{
        events::iso_time,
        quota_reservation::{NewRow, QuotaReservation},
    },
};
use stria_meta::Bucket;
use stria_s3::{
    ErrorCode, S3Error,
    checksum::{Algorithm, Hasher},
};

use super::bodies::{current_kek, default_retention, locate, write_body};

/// Refuses to write to a bucket whose objects must not be at this site.
pub(super) fn check_stored_here(state: &CoreState, bucket: &Bucket) -> Result<(), S3Error> {
    match bucket.services.is_replicated_between_sites() || state.snapshot.borrow().services.is_home_of(bucket)
    {
        true => Ok(()),
        false => Err(S3Error::new(
            ErrorCode::InvalidBucketState,
            "The objects of the bucket stay at another site.",
        )),
    }
}

/// The bucket that receives the reports of one configuration of `source`.
pub(super) struct ReportWriter<'a> {
    state: &'a Rc<CoreState>,
    source: &'a Bucket,
    /// The name of the configuration.
    config: String,
    pub(super) destination: Arc<Bucket>,
    encryption: Option<DefaultEncryption>,
}

impl<'a> ReportWriter<'a> {
    /// Finds the bucket `name` that the configuration `config` was pinned to.
    pub(super) fn new(
        state: &'a Rc<CoreState>,
        source: &'a Bucket,
        (config, name): (&str, &str),
        encryption: Option<&DefaultEncryption>,
    ) -> Result<Self, S3Error> {
        let pinned = source.services.pinned_bucket(config, name);
        let destination =
            state.bucket(name).filter(|bucket| Some(bucket.bucket_id()) == pinned).ok_or_else(|| {
                let message = "The destination bucket was deleted or replaced. Put the configuration again.";
                S3Error::new(ErrorCode::InvalidBucketState, message)
            })?;
        check_stored_here(state, &destination)?;
        let encryption = encryption.or(Kms(state).default_of(&destination)).cloned();
        Ok(Self { state, source, config: config.to_owned(), destination, encryption })
    }

    /// The author of the configuration, who must be allowed to list the source and write reports.
    pub(super) fn author(&self) -> Result<BackgroundCaller<'_>, S3Error> {
        BackgroundCaller::author_of(self.state, self.source, &self.config)
    }

    /// Writes one object, and returns the MD5 of its content.
    pub(super) async fn put(
        &self,
        key: &str,
        content_type: &str,
        mut content: Bytes,
    ) -> Result<[u8; 16], Failure> {
        let Self { state, source, destination, .. } = self;
        if destination.owner != source.owner {
            BackgroundCaller::owner_of(state, source)
                .check_key((destination, key), required_access::WRITE)?;
        }
        self.author()?.check_key((destination, key), required_access::WRITE)?;
        let mut hasher = Hasher::new(Algorithm::Md5);
        for slice in content.chunks(64 << 10) {
            hasher.update(slice);
            stria_env::yield_now().await;
        }
        let md5 = hasher.finish().digest.as_bytes().try_into().expect("an MD5 has 16 bytes");
        let mut meta = ObjectMeta::new(content.len() as u64, md5);
        meta.headers.push((ContentHeader::ContentType, content_type.as_bytes().into()));
        meta.lock.retention = default_retention(state, destination);
        let locator = locate(state, destination, Bytes::copy_from_slice(key.as_bytes()));
        let encryption = current_kek(state, destination, self.encryption.as_ref()).await?;
        let (body, room) =
            write_body(state, (&locator, NewRow::Object), &mut meta, encryption.as_ref(), &mut content)
                .await?;
        let (pg, condition, reservation) =
            (locator.pg, WriteCondition::Always, room.as_ref().map(QuotaReservation::id).transpose()?);
        match destination.settings.versioning {
            Versioning::Off => {
                state.gateway.call(pg, PutObject { locator, meta, body, condition, reservation }).await?
            }
            mode => {
                state
                    .gateway
                    .call(pg, PutVersion { locator, meta, body, condition, mode, reservation })
                    .await?
            }
        };
        QuotaReservation::spent(room);
        Ok(md5)
    }
}

/// The key of a log object. Source: S3 user guide, "Logging requests with server access logging".
fn log_key(state: &CoreState, buffer: &LogBuffer, logging: &AccessLogging) -> String {
    let day_ms = stria_bucket::lifecycle::DAY_MS;
    let time =
        iso_time(if logging.is_by_event_time { buffer.first_ms / day_ms * day_ms } else { state.now_ms() });
    let name = format!("{}-{:016X}", time[..19].replace(['T', ':'], "-"), state.env.random());
    if !logging.is_partitioned {
        return format!("{}{name}", logging.prefix);
    }
    let (source, identities) = (&buffer.bucket, state.identities_with(None));
    let account = identities.account_of(&source.owner).unwrap_or(&source.owner);
    format!(
        "{}{account}/{}/{}/{}/{name}",
        logging.prefix,
        source.region,
        source.name,
        time[..10].replace('-', "/")
    )
}

async fn write_log(state: &Rc<CoreState>, buffer: LogBuffer) {
    let logging = buffer.bucket.settings.logging.as_ref().expect("only buckets with logging have lines");
    let (key, text) = (log_key(state, &buffer, logging), Bytes::from(buffer.text));
    let writing = async {
        let writer = ReportWriter::new(state, &buffer.bucket, ("logging", &logging.bucket), None)?;
        writer.author()?.check_list(&buffer.bucket, None, false)?;
        writer.put(&key, "text/plain", text.clone()).await
    };
    if let Err(Failure::Error(error)) = writing.await {
        let (lines, dropped) =
            (text.iter().filter(|byte| **byte == b'\n').count() as u64, &state.access_logs.dropped);
        tracing::warn!(bucket = %buffer.bucket.name, lines, error = error.message(), "cannot write an access log");
        dropped.set(dropped.get() + lines);
    }
    state.access_logs.release(state, text.len());
}

/// Writes this core's access logs when they are due, and at once during a shutdown.
pub(super) async fn write_access_logs(state: Rc<CoreState>) {
    const POLL_INTERVAL_NS: u64 = 200_000_000;
    let (logs, interval_ms) = (&state.access_logs, state.shared.services.config.access_log_interval_s * 1000);
    loop {
        let changed = logs.changed.notified();
        let before_ms =
            if state.stopping.get() { u64::MAX } else { state.now_ms().saturating_sub(interval_ms) };
        for buffer in logs.take_due(before_ms) {
            write_log(&state, buffer).await;
        }
        if logs.is_empty() {
            changed.await;
        } else {
            race(changed, state.env.sleep(POLL_INTERVAL_NS)).await;
        }
    }
}
