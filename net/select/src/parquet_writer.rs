//! Writes a flat table as a Parquet file in memory, compressed with Snappy.
//!
//! Encoding takes CPU time in proportion to the table, so [`ParquetWriter::finish`] should not run
//! on a data core.

use std::sync::Arc;

use parquet::{
    basic::{Compression, LogicalType, Repetition, TimeUnit, Type as PhysicalType},
    data_type::{BoolType, ByteArray, ByteArrayType, Int64Type},
    errors::ParquetError,
    file::{
        properties::WriterProperties,
        writer::{SerializedColumnWriter, SerializedFileWriter},
    },
    schema::types::{Type, TypePtr},
};

/// The type of a column. Every column is optional.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnType {
    /// UTF-8 text, from [`Cell::Text`].
    Text,
    /// A signed 64-bit integer, from [`Cell::Integer`].
    Integer,
    /// A boolean, from [`Cell::Boolean`].
    Boolean,
    /// Milliseconds since 1970 in UTC, from [`Cell::Integer`].
    TimestampMillis,
}

/// One value of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cell {
    /// No value, in a column of any type.
    Null,
    /// A text.
    Text(String),
    /// An integer or a timestamp.
    Integer(i64),
    /// A boolean.
    Boolean(bool),
}

/// The Parquet library could not encode the schema or the table.
#[derive(Debug, thiserror::Error)]
#[error("cannot write a Parquet file: {0}")]
pub struct ParquetWriteError(#[from] ParquetError);

/// Collects rows, and encodes them as one row group.
pub struct ParquetWriter {
    schema: TypePtr,
    columns: Vec<Column>,
}

struct Column {
    /// The definition level of each row: 0 for null, and 1 for a row with an item in `values`.
    levels: Vec<i16>,
    values: ColumnValues,
}

enum ColumnValues {
    Text(Vec<ByteArray>),
    Integer(Vec<i64>),
    Boolean(Vec<bool>),
}

impl ParquetWriter {
    /// Begins a table whose columns have these names and types.
    ///
    /// # Errors
    /// If the columns are not a valid schema.
    pub fn new(columns: &[(&str, ColumnType)]) -> Result<Self, ParquetWriteError> {
        let (mut fields, mut buffers) = (Vec::new(), Vec::new());
        for (name, column_type) in columns {
            let (physical, logical, values) = match column_type {
                ColumnType::Text => {
                    (PhysicalType::BYTE_ARRAY, Some(LogicalType::String), ColumnValues::Text(Vec::new()))
                }
                ColumnType::Integer => (PhysicalType::INT64, None, ColumnValues::Integer(Vec::new())),
                ColumnType::Boolean => (PhysicalType::BOOLEAN, None, ColumnValues::Boolean(Vec::new())),
                ColumnType::TimestampMillis => {
                    let logical = LogicalType::timestamp(true, TimeUnit::MILLIS);
                    (PhysicalType::INT64, Some(logical), ColumnValues::Integer(Vec::new()))
                }
            };
            let field = Type::primitive_type_builder(name, physical).with_repetition(Repetition::OPTIONAL);
            fields.push(Arc::new(field.with_logical_type(logical).build()?));
            buffers.push(Column { levels: Vec::new(), values });
        }
        let schema = Type::group_type_builder("schema").with_fields(fields).build()?;
        Ok(Self { schema: Arc::new(schema), columns: buffers })
    }

    /// Appends a row.
    ///
    /// # Panics
    /// If the number or the types of the cells do not match the columns.
    pub fn push(&mut self, row: Vec<Cell>) {
        assert_eq!(row.len(), self.columns.len(), "a row has one cell for each column");
        for (column, cell) in self.columns.iter_mut().zip(row) {
            column.levels.push(i16::from(cell != Cell::Null));
            match (&mut column.values, cell) {
                (_, Cell::Null) => {}
                (ColumnValues::Text(values), Cell::Text(text)) => values.push(text.into_bytes().into()),
                (ColumnValues::Integer(values), Cell::Integer(number)) => values.push(number),
                (ColumnValues::Boolean(values), Cell::Boolean(flag)) => values.push(flag),
                (_, cell) => panic!("{cell:?} does not have the type of its column"),
            }
        }
    }

    /// Returns the bytes of the file.
    ///
    /// # Errors
    /// If encoding fails.
    pub fn finish(self) -> Result<Vec<u8>, ParquetWriteError> {
        let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
        let mut file = SerializedFileWriter::new(Vec::new(), self.schema, Arc::new(properties))?;
        if self.columns.first().is_some_and(|column| !column.levels.is_empty()) {
            let mut group = file.next_row_group()?;
            for column in self.columns {
                column.write(group.next_column()?.expect("the schema has a field for each column"))?;
            }
            group.close()?;
        }
        Ok(file.into_inner()?)
    }
}

impl Column {
    fn write(self, mut out: SerializedColumnWriter<'_>) -> Result<(), ParquetError> {
        let levels = Some(&self.levels[..]);
        match &self.values {
            ColumnValues::Text(values) => out.typed::<ByteArrayType>().write_batch(values, levels, None),
            ColumnValues::Integer(values) => out.typed::<Int64Type>().write_batch(values, levels, None),
            ColumnValues::Boolean(values) => out.typed::<BoolType>().write_batch(values, levels, None),
        }?;
        out.close()
    }
}
