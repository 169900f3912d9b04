//! The settings that determine which requests an S3 benchmark sends.

use std::{fmt, str::FromStr};

use stria_base::{
    counted,
    limits::{LIST_KEYS_MAX, PART_BYTES_MIN, PART_COUNT_MAX, PUT_BYTES_MAX},
    units::print_size,
};

use super::Target;
use crate::{Workload, http::Payload, report::format};

const CONNECTIONS_MAX: usize = 50_000;
const OBJECTS_MAX: u64 = 10_000_000_000;
const RATES: std::ops::RangeInclusive<f64> = 0.01..=1e8;

/// The relative frequencies of GET, HEAD, PUT and DELETE in a mixed workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mix(pub(super) [u16; 4]);

impl Mix {
    const NAMES: [&str; 4] = ["get", "head", "put", "delete"];
}

impl FromStr for Mix {
    type Err = &'static str;

    /// Parses weights such as `get=9,put=1`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const SYNTAX: &str = "use weights for get, head, put and delete, such as get=9,put=1";
        let mut weights = [0; 4];
        for pair in text.split(',') {
            let (name, weight) = pair.split_once('=').ok_or(SYNTAX)?;
            let index = Self::NAMES.iter().position(|known| *known == name).ok_or(SYNTAX)?;
            weights[index] = weight.parse().map_err(|_| SYNTAX)?;
        }
        match weights {
            [0, 0, 0, 0] => Err("at least one weight must be above zero"),
            [.., put, delete] if delete > put => Err("delete cannot outweigh put, which writes its objects"),
            _ => Ok(Self(weights)),
        }
    }
}

impl fmt::Display for Mix {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let used = Self::NAMES.iter().zip(self.0).filter(|(_, weight)| *weight > 0);
        out.write_str(&used.map(|(name, weight)| format!("{name}={weight}")).collect::<Vec<_>>().join(","))
    }
}

/// The kind of an S3 benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Writes new objects, or overwrites random ones if [`S3Workload::objects`] is set.
    Put,
    /// Reads random objects.
    Get,
    /// Reads a range at a random offset of a random object.
    GetRange {
        /// The length of the range. Its offset is a multiple of it.
        range_bytes: u64,
    },
    /// Reads random keys that lie between the objects and do not exist.
    GetMissing,
    /// Reads the metadata of random objects.
    Head,
    /// Deletes each object once, and ends when none is left.
    Delete,
    /// Lists a page that starts at a random key.
    List {
        /// The number of keys in a page.
        page_keys: u64,
    },
    /// Reads the prepared objects, writes new ones, and deletes those that it wrote.
    Mixed(Mix),
    /// Uploads objects in parts. Each connection sends its parts one after another.
    Multipart {
        /// The size of every part but the last.
        part_bytes: u64,
    },
}

impl Operation {
    /// Whether the objects must be written before the measurement.
    #[must_use]
    pub fn needs_objects(self) -> bool {
        !matches!(self, Self::Put | Self::Multipart { .. })
    }
}

/// An S3 workload.
#[derive(Clone, Debug)]
pub struct S3Workload {
    /// The kind of benchmark.
    pub operation: Operation,
    /// The size of every object.
    pub object_bytes: u64,
    /// The number of objects. Writes use a new key each if it is `None`; other operations need it.
    pub objects: Option<u64>,
    /// The number of connections, each with at most one request in flight.
    pub connections: usize,
    /// The number of threads that share the connections.
    pub threads: usize,
    /// Operations per second of an open loop; `None` for a closed loop.
    pub rate: Option<f64>,
    /// Whether signatures cover bodies.
    pub payload: Payload,
    /// Whether the objects exist already. They are then neither prepared nor deleted.
    pub reuses_objects: bool,
    /// Whether the objects stay after the run.
    pub keeps_objects: bool,
    /// Whether GETs and PUTs visit each object once, in order. The run ends after the last one.
    pub is_single_pass: bool,
    /// Whether such a pass may end with the run's duration. Otherwise the rest count as errors.
    pub may_end_pass_early: bool,
}

impl S3Workload {
    /// Returns a closed loop on one thread that writes its own objects and deletes them afterwards.
    #[must_use]
    pub fn new(operation: Operation, object_bytes: u64, objects: Option<u64>, connections: usize) -> Self {
        Self {
            operation,
            object_bytes,
            objects,
            connections,
            threads: 1,
            rate: None,
            payload: Payload::Unsigned,
            reuses_objects: false,
            keeps_objects: false,
            is_single_pass: false,
            may_end_pass_early: false,
        }
    }

    /// Describes the workload for reports and comparisons.
    #[must_use]
    pub fn describe(&self) -> Workload {
        let size = print_size(self.object_bytes);
        let (name, subject, parameter) = match self.operation {
            Operation::Put => ("put", format!("PUT {size}"), None),
            Operation::Get => ("get", format!("GET {size}"), None),
            Operation::GetRange { range_bytes } => {
                let subject = format!("GET {} of {size}", print_size(range_bytes));
                ("get", subject, Some(("range", range_bytes.to_string())))
            }
            Operation::GetMissing => {
                ("get", "GET of a missing key".to_owned(), Some(("missing", true.to_string())))
            }
            Operation::Head => ("head", format!("HEAD {size}"), None),
            Operation::Delete => ("delete", format!("DELETE {size}"), None),
            Operation::List { page_keys } => (
                "list",
                format!("LIST {} keys", format::count(page_keys)),
                Some(("page-size", page_keys.to_string())),
            ),
            Operation::Mixed(mix) => ("mixed", format!("Mixed {size}"), Some(("mix", mix.to_string()))),
            Operation::Multipart { part_bytes } => {
                let subject = format!("Multipart {size} in parts of {}", print_size(part_bytes));
                ("multipart", subject, Some(("part-size", part_bytes.to_string())))
            }
        };
        let mut title = format!(
            "{subject}, {}",
            counted(format::count(self.connections as u64), "connection", "connections")
        );
        title.extend(self.rate.map(|rate| format!(", {} op/s", format::number(rate))));
        title.extend((self.payload == Payload::Signed).then_some(", signed payload"));
        let optional = [
            ("objects", self.objects.map(|it| it.to_string())),
            ("once", self.is_single_pass.then(|| true.to_string())),
            ("rate", self.rate.map(|it| it.to_string())),
        ];
        let present = optional.into_iter().filter_map(|(name, value)| Some((name, value?))).chain(parameter);
        present
            .fold(Workload::new(name, title), |workload, (name, value)| workload.with(name, value))
            .with("size", self.object_bytes)
            .with("connections", self.connections)
            .with("payload", if self.payload == Payload::Signed { "signed" } else { "unsigned" })
    }

    /// Checks the settings. The error is a message for the user.
    pub(super) fn validate(&self, target: &Target) -> Result<(), String> {
        let require = |holds: bool, message: &str| if holds { Ok(()) } else { Err(message.to_owned()) };
        // These characters need no escapes in a path or in XML.
        let is_plain =
            |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte));
        require(
            !target.bucket.is_empty() && is_plain(&target.bucket) && !target.bucket.contains('/'),
            "invalid --bucket\nhint: use a bucket name such as stria-bench",
        )?;
        require(
            is_plain(&target.prefix),
            "invalid --prefix\nhint: use letters, digits and the characters -_./",
        )?;
        require(
            (1..=CONNECTIONS_MAX).contains(&self.connections),
            &format!("invalid --connections\nhint: use 1 to {CONNECTIONS_MAX}"),
        )?;
        require(
            (1..=self.connections).contains(&target.endpoints.len()),
            "every endpoint needs a connection\nhint: raise --connections",
        )?;
        require(
            (1..=self.connections).contains(&self.threads),
            "invalid --threads\nhint: use at least one, and no more than --connections",
        )?;
        require(
            self.rate.is_none_or(|rate| RATES.contains(&rate)),
            &format!("invalid --rate\nhint: use {} to {} operations per second", RATES.start(), RATES.end()),
        )?;
        require(
            self.objects
                .map_or(!self.operation.needs_objects(), |objects| (1..=OBJECTS_MAX).contains(&objects)),
            &format!("invalid --objects\nhint: use 1 to {OBJECTS_MAX}"),
        )?;
        match self.operation {
            Operation::Multipart { part_bytes } => require(
                (PART_BYTES_MIN..=PUT_BYTES_MAX).contains(&part_bytes)
                    && (1..=PART_COUNT_MAX.into()).contains(&self.object_bytes.div_ceil(part_bytes)),
                "S3 allows 1 to 10,000 parts of 5 MiB to 5 GiB\nhint: change --size or --part-size",
            ),
            _ if self.object_bytes > PUT_BYTES_MAX => {
                Err("S3 allows at most 5 GiB in one PUT\nhint: lower --size, or use `stria bench multipart`"
                    .to_owned())
            }
            Operation::GetRange { range_bytes } => require(
                (1..=self.object_bytes).contains(&range_bytes),
                "invalid --range\nhint: use at least one byte, and no more than --size",
            ),
            Operation::List { page_keys } => require(
                (1..=LIST_KEYS_MAX as u64).contains(&page_keys) && Some(page_keys) <= self.objects,
                "invalid --page-size\nhint: use 1 to 1000 keys, and no more than --objects",
            ),
            _ => Ok(()),
        }
    }
}
