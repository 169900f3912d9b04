//! Formats the events of the server log as JSON objects, one per line.

use std::fmt::{self, Write};

use serde_json::Value;
use tracing::{
    Event, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::Writer,
        time::{FormatTime, SystemTime},
    },
    registry::LookupSpan,
};

use super::{drive::implied_drive, escape::is_unsafe, request_id::current_request_id};

/// The format of `--log-format json`: `time`, `level`, `message` and the fields of the event.
pub struct JsonFormat;

/// The fields of an event, each with a comma before it.
struct JsonFields(String);

impl JsonFields {
    fn add(&mut self, field: &Field, value: impl Into<Value>) {
        let prefix = if matches!(field.name(), "time" | "level") { "event_" } else { "" };
        let _ = write!(self.0, ",\"{prefix}{}\":{}", field.name(), value.into());
    }
}

impl Visit for JsonFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>, N: for<'a> FormatFields<'a> + 'static> FormatEvent<S, N>
    for JsonFormat
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        out.write_str("{\"time\":\"")?;
        SystemTime.format_time(&mut out)?;
        write!(out, "\",\"level\":\"{}\"", event.metadata().level().as_str().to_lowercase())?;
        let mut fields = JsonFields(String::new());
        event.record(&mut fields);
        if let Some(drive) = implied_drive(context, event) {
            write!(fields.0, ",\"drive\":{}", Value::from(drive))?;
        }
        if let Some(id) = current_request_id() {
            write!(fields.0, ",\"request_id\":\"{id}\"")?;
        }
        // JSON allows some characters that a terminal would act on. They occur only in strings.
        for letter in fields.0.chars() {
            if is_unsafe(letter) {
                write!(out, "\\u{:04x}", u32::from(letter))
            } else {
                out.write_char(letter)
            }?;
        }
        out.write_str("}\n")
    }
}
