//! Adds the field `drive` to the events of the server log that concern one of several drives.
//!
//! The tasks of a shard have the drive's path as the label of their [`TaskScope`], which is read
//! only when an event is logged. A drive's control tasks and threads run in a [`drive_span`].

use std::{fmt, path::Path};

use stria_runtime::TaskScope;
use tracing::{Event, Span, Subscriber};
use tracing_subscriber::{
    fmt::{
        FmtContext, FormatEvent, FormatFields, FormattedFields,
        format::Writer,
        time::{FormatTime, SystemTime},
    },
    registry::LookupSpan,
};

use super::request_id::current_request_id;

const DRIVE: &str = "drive";
/// The target of a [`drive_span`], which the levels of modules must not disable.
pub(super) const DRIVE_SPAN_TARGET: &str = module_path!();

/// Returns a span whose events are about the drive at `path`. It is enabled at every log level.
#[must_use]
pub fn drive_span(path: &Path) -> Span {
    // A span's `message` is formatted without its name.
    tracing::error_span!(DRIVE, message = %path.display())
}

/// Returns the drive on whose behalf `event` is logged, unless the event names a drive itself.
pub(super) fn implied_drive<S, N>(context: &FmtContext<'_, S, N>, event: &Event<'_>) -> Option<String>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    if event.metadata().fields().field(DRIVE).is_some() {
        return None;
    }
    TaskScope::current_label().map(|label| label.to_string()).or_else(|| {
        let span = context.event_scope()?.find(|span| span.name() == DRIVE)?;
        let extensions = span.extensions();
        extensions.get::<FormattedFields<N>>().map(|path| path.fields.clone())
    })
}

/// The format of `--log-format text`: time, level, message and fields.
pub struct TextFormat;

impl<S: Subscriber + for<'a> LookupSpan<'a>, N: for<'a> FormatFields<'a> + 'static> FormatEvent<S, N>
    for TextFormat
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        SystemTime.format_time(&mut out)?;
        write!(out, " {:>5} ", event.metadata().level().as_str())?;
        context.format_fields(out.by_ref(), event)?;
        if let Some(drive) = implied_drive(context, event) {
            write!(out, " {DRIVE}={drive}")?;
        }
        if let Some(id) = current_request_id() {
            write!(out, " request_id={id}")?;
        }
        writeln!(out)
    }
}
