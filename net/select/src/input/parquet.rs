//! Reads Parquet, page by page, and only the top-level columns that the query uses.
//!
//! The Parquet library can panic or allocate without bound on a corrupt file, so this code must run
//! in a worker process.

use std::{borrow::Cow, ops::Range, sync::Arc};

use bytes::Bytes;
use parquet::{
    basic::{ConvertedType, LogicalType, TimeUnit},
    errors::ParquetError,
    file::reader::{ChunkReader, FileReader, Length, SerializedFileReader},
    record::{Field, Row},
    schema::types::Type,
};
use rust_decimal::Decimal;
use stria_s3::ErrorCode;

use super::{Consumer, ObjectSource, RangeReader};
use crate::{
    error::{Result, SelectError},
    sql::{Query, Record, Step},
    timestamp::Timestamp,
    value::Value,
};

struct ParquetObject(Arc<dyn ObjectSource>);

impl Length for ParquetObject {
    fn len(&self) -> u64 {
        self.0.size()
    }
}

impl ChunkReader for ParquetObject {
    type T = RangeReader;

    fn get_read(&self, start: u64) -> parquet::errors::Result<RangeReader> {
        Ok(RangeReader::probe(&self.0, start..self.len()))
    }

    fn get_bytes(&self, start: u64, length: usize) -> parquet::errors::Result<Bytes> {
        if start.checked_add(length as u64).is_none_or(|end| end > self.len()) {
            return Err(ParquetError::EOF("a range exceeds the object".to_owned()));
        }
        let mut buffer = vec![0; length];
        if length > 0 {
            self.0.read_at(start, &mut buffer)?;
        }
        Ok(buffer.into())
    }
}

impl From<ParquetError> for SelectError {
    fn from(error: ParquetError) -> Self {
        match error {
            // The library names the Cargo feature of a codec that was not compiled in.
            ParquetError::General(text) if text.starts_with("Disabled feature") => {
                ErrorCode::ParquetUnsupportedCompressionCodec.into()
            }
            ParquetError::NYI(_) => ErrorCode::UnsupportedParquetType.into(),
            _ => ErrorCode::ParquetParsingError.into(),
        }
    }
}

/// Passes the rows of the row groups that start within `range` to `consume`.
pub(crate) fn scan(
    source: &Arc<dyn ObjectSource>,
    range: Range<u64>,
    query: &Query,
    consume: &mut Consumer<'_>,
) -> Result<()> {
    let file = SerializedFileReader::new(ParquetObject(source.clone()))?;
    let schema = file.metadata().file_metadata().schema();
    let is_used = |name: &str| {
        let names_it =
            |path: &Vec<Step>| matches!(path.first(), Some(Step::Field(first)) if first.matches(name));
        query.projection.is_none() || query.columns.iter().any(names_it)
    };
    let fields: Vec<_> = schema.get_fields().iter().filter(|field| is_used(field.name())).cloned().collect();
    let projection = Type::group_type_builder(schema.name()).with_fields(fields).build()?;
    for (index, metadata) in file.metadata().row_groups().iter().enumerate() {
        let start = metadata.columns().iter().map(|column| column.byte_range().0).min();
        if metadata.num_rows() == 0 || !range.contains(&start.unwrap_or(0)) {
            continue;
        }
        let group = file.get_row_group(index)?;
        let rows: Box<dyn Iterator<Item = parquet::errors::Result<Row>>> = match projection.get_fields() {
            [] => Box::new((0..metadata.num_rows()).map(|_| Ok(Row::new(Vec::new())))),
            _ => Box::new(group.get_row_iter(Some(projection.clone()))?),
        };
        for row in rows {
            if consume(Record::Value(&structure(&row?, Some(&projection))?))?.is_break() {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn child(schema: Option<&Type>, index: usize) -> Option<&Type> {
    schema.filter(|schema| schema.is_group())?.get_fields().get(index).map(AsRef::as_ref)
}

fn structure<'a>(row: &'a Row, schema: Option<&Type>) -> Result<Value<'a>> {
    let mut fields = Vec::with_capacity(row.len());
    for (index, (name, field)) in row.get_column_iter().enumerate() {
        fields.push((Cow::from(name), convert(field, child(schema, index))?));
    }
    Ok(Value::Struct(fields.into()))
}

/// Converts a field. `schema` supplies the logical types that [`Field`] does not distinguish.
fn convert<'a>(field: &'a Field, schema: Option<&Type>) -> Result<Value<'a>> {
    let logical = schema.and_then(|schema| schema.get_basic_info().logical_type_ref());
    let time = |time: Option<Timestamp>| time.map(Value::Timestamp).ok_or(ErrorCode::UnsupportedParquetType);
    Ok(match field {
        Field::Null => Value::Null,
        Field::Bool(flag) => Value::Bool(*flag),
        Field::Byte(number) => Value::Int((*number).into()),
        Field::Short(number) => Value::Int((*number).into()),
        Field::Int(number) | Field::TimeMillis(number) => Value::Int((*number).into()),
        Field::Long(ns) if matches!(logical, Some(LogicalType::Timestamp(it)) if it.unit == TimeUnit::NANOS) => {
            time(Timestamp::from_unix_ns((*ns).into()))?
        }
        Field::Long(number) | Field::TimeMicros(number) => Value::Int(*number),
        Field::UByte(number) => Value::Int((*number).into()),
        Field::UShort(number) => Value::Int((*number).into()),
        Field::UInt(number) => Value::Int((*number).into()),
        Field::ULong(number) => i64::try_from(*number).map_or(Value::Decimal((*number).into()), Value::Int),
        Field::Float16(number) => Value::Float(number.to_f64()),
        Field::Float(number) => Value::Float((*number).into()),
        Field::Double(number) => Value::Float(*number),
        Field::Decimal(number) => decimal(number.data(), number.scale())?,
        Field::Str(text) => Value::Text(text.into()),
        Field::Bytes(bytes) => Value::Text(binary(bytes.data(), logical == Some(&LogicalType::Uuid))),
        Field::Date(days) => time(Timestamp::from_unix_days(*days))?,
        Field::TimestampMillis(ms) => time(Timestamp::from_unix_ns(i128::from(*ms) * 1_000_000))?,
        Field::TimestampMicros(us) => time(Timestamp::from_unix_ns(i128::from(*us) * 1_000))?,
        Field::Group(row) => structure(row, schema)?,
        Field::ListInternal(list) => {
            let is_annotated =
                |schema: &&Type| schema.get_basic_info().converted_type() == ConvertedType::LIST;
            let element = child(child(schema.filter(is_annotated), 0), 0);
            let items = list.elements().iter().map(|item| convert(item, element));
            Value::List(items.collect::<Result<Vec<_>>>()?.into())
        }
        Field::MapInternal(map) => {
            let mut fields = Vec::with_capacity(map.len());
            for (key, value) in map.entries() {
                let key = convert(key, child(child(schema, 0), 0))?.to_string();
                fields.push((key.into(), convert(value, child(child(schema, 0), 1))?));
            }
            Value::Struct(fields.into())
        }
    })
}

/// Converts a big-endian two's complement integer with a scale. It becomes a FLOAT if it has too
/// many digits for a DECIMAL.
fn decimal(bytes: &[u8], scale: i32) -> Result<Value<'static>> {
    if bytes.len() > size_of::<i128>() {
        return Err(ErrorCode::UnsupportedParquetType.into());
    }
    let sign = if bytes.first().is_some_and(|first| *first >= 0x80) { -1 } else { 0 };
    let unscaled = bytes.iter().fold(sign, |sum: i128, byte| sum << 8 | i128::from(*byte));
    let exact =
        u32::try_from(scale).ok().and_then(|scale| Decimal::try_from_i128_with_scale(unscaled, scale).ok());
    Ok(exact.map_or_else(|| Value::Float(unscaled as f64 / 10f64.powi(scale)), Value::Decimal))
}

/// Converts bytes to text: unchanged if they are UTF-8, and otherwise as hex digits.
fn binary(bytes: &[u8], is_uuid: bool) -> Cow<'_, str> {
    if let (Ok(text), false) = (std::str::from_utf8(bytes), is_uuid) {
        return text.into();
    }
    let digits = |(at, byte): (usize, &u8)| {
        format!("{}{byte:02x}", if is_uuid && matches!(at, 4 | 6 | 8 | 10) { "-" } else { "" })
    };
    bytes.iter().enumerate().map(digits).collect::<String>().into()
}
