//! S3 Select: the SQL subset, its input and output formats, and the worker protocol.
//!
//! A data core only validates the request ([`SelectRequest`]) and frames the response
//! ([`event_stream`]). The SQL and the object are parsed in a [`worker`] process, because hostile
//! input can exhaust memory or make the Parquet library panic.

mod error;
pub mod event_stream;
mod execute;
mod input;
mod output;
mod parquet_writer;
mod request;
mod sql;
mod timestamp;
mod value;
pub mod worker;

pub use error::SelectError;
pub use execute::execute;
pub use input::ObjectSource;
pub use output::RecordSink;
pub use parquet_writer::{Cell, ColumnType, ParquetWriteError, ParquetWriter};
pub use request::{REQUEST_BYTES_MAX, SelectRequest};
