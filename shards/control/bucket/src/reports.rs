//! The settings of server access logs and inventory reports, which are written into a bucket.

use crate::settings::DefaultEncryption;

/// The destination of a bucket's access logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessLogging {
    /// The bucket that receives the log objects.
    pub bucket: String,
    /// The start of their keys.
    pub prefix: String,
    /// Whether keys contain the account, region, source bucket and date as folders.
    pub is_partitioned: bool,
    /// Whether a partitioned key has the day of its requests instead of the time of delivery.
    pub is_by_event_time: bool,
}

/// An inventory configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inventory {
    /// Whether reports are written on schedule.
    pub is_enabled: bool,
    /// The number of days between two reports.
    pub period_days: u64,
    /// Whether all versions are listed instead of the current ones.
    pub has_all_versions: bool,
    /// Only keys with this start are listed.
    pub filter_prefix: String,
    /// The optional fields, by their names in the configuration.
    pub fields: Vec<String>,
    /// Whether the files are Parquet instead of gzip-compressed CSV.
    pub is_parquet: bool,
    /// The bucket that receives the reports.
    pub bucket: String,
    /// The id of the account that must own that bucket; `None` if any account may.
    pub account: Option<String>,
    /// The first folder of the reports; may be empty.
    pub prefix: String,
    /// The encryption of the files; `None` leaves it to the destination bucket.
    pub encryption: Option<DefaultEncryption>,
}
