//! Runs a query: scans the input, filters the records, and projects or aggregates them.

use std::{ops::ControlFlow, sync::Arc};

use stria_s3::ErrorCode;

use crate::{
    error::{Result, SelectError},
    input::{self, Consumer, ObjectSource},
    output::{RecordSink, RecordWriter},
    request::{InputFormat, SelectRequest},
    sql::{self, Accumulator, Query, Record, Scope},
    timestamp::Timestamp,
    value::Value,
};

/// Runs `request` on `source`, and passes the result to `sink` in batches of whole records.
/// `now_ms` is the value of UTCNOW(), in milliseconds since 1970.
///
/// This blocks, and hostile input can make it panic or exhaust memory. The server therefore calls
/// it only through [`crate::worker`].
///
/// # Errors
/// S3's errors for invalid SQL, for input that cannot be parsed, and for failed evaluation.
pub fn execute(
    request: &SelectRequest,
    source: &Arc<dyn ObjectSource>,
    now_ms: u64,
    sink: &mut RecordSink<'_>,
) -> std::result::Result<(), SelectError> {
    let query = sql::parse(&request.expression, matches!(request.input, InputFormat::Json { .. }))?;
    let now = Timestamp::from_unix_ns(i128::from(now_ms) * 1_000_000).ok_or(ErrorCode::InternalError)?;
    if query.limit == 0 {
        return Ok(());
    }
    let mut out = RecordWriter::new(&request.output, sink);
    let mut accumulators: Vec<_> = query.aggregates.iter().map(|(kind, _)| Accumulator::new(*kind)).collect();
    let mut returned = 0;
    scan(request, source, &query, &mut |record| {
        let scope = Scope { record, columns: &query.columns, aggregates: &[], now };
        if let Some(filter) = &query.filter
            && scope.truth(filter)? != Some(true)
        {
            return Ok(ControlFlow::Continue(()));
        }
        for (accumulator, (_, argument)) in accumulators.iter_mut().zip(&query.aggregates) {
            accumulator.add(scope.eval(argument)?)?;
        }
        if accumulators.is_empty() {
            project(&query, &scope, &mut out)?;
            returned += 1;
        }
        Ok(if returned < query.limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    if !accumulators.is_empty() {
        let aggregates = &accumulators.into_iter().map(Accumulator::finish).collect::<Result<Vec<_>>>()?;
        let record = Record::Value(&Value::Missing);
        project(&query, &Scope { record, columns: &query.columns, aggregates, now }, &mut out)?;
    }
    out.flush()
}

fn scan(
    request: &SelectRequest,
    source: &Arc<dyn ObjectSource>,
    query: &Query,
    consume: &mut Consumer<'_>,
) -> Result<()> {
    let (range, compression) = (request.scan_range(source.size()), request.compression);
    match &request.input {
        InputFormat::Csv(format) => input::csv::scan(source, range, (format, compression), query, consume),
        InputFormat::Json { .. } => input::json::scan(source, range, compression, &query.from, consume),
        InputFormat::Parquet => input::parquet::scan(source, range, query, consume),
    }
}

/// Writes the output record for the record in `scope`.
fn project<'a>(query: &'a Query, scope: &Scope<'a>, out: &mut RecordWriter<'_, '_>) -> Result<()> {
    match (&query.projection, scope.record) {
        (Some(fields), _) => {
            fields.iter().try_for_each(|(name, expr)| out.field(Some(name), &scope.eval(expr)?))
        }
        (None, Record::Csv(record)) => record.fields().enumerate().try_for_each(|(index, text)| {
            out.field(record.header.get(index).map(String::as_str), &Value::Text(text.into()))
        }),
        (None, Record::Value(Value::Struct(fields))) => {
            fields.iter().try_for_each(|(name, value)| out.field(Some(name), value))
        }
        (None, Record::Value(value)) => out.field(None, value),
    }?;
    out.end_record()
}
