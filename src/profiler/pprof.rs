//! Encodes a profile in the format of pprof: a gzipped protocol buffer, specified by
//! `proto/profile.proto` in <https://github.com/google/pprof>. The field numbers are from that
//! file.

use std::{collections::BTreeMap, io::Write, time::SystemTime};

use flate2::{Compression, write::GzEncoder};

use crate::Profile;

/// An encoded protocol buffer message.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    fn varint(mut self, mut value: u64) -> Self {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
        self
    }

    fn number(self, field: u64, value: u64) -> Self {
        self.varint(field << 3).varint(value)
    }

    fn bytes(self, field: u64, bytes: &[u8]) -> Self {
        let mut message = self.varint(field << 3 | 2).varint(bytes.len() as u64);
        message.0.extend_from_slice(bytes);
        message
    }

    fn packed(self, field: u64, values: impl IntoIterator<Item = u64>) -> Self {
        self.bytes(field, &values.into_iter().fold(Self::default(), Self::varint).0)
    }

    /// Appends a nested message whose fields are all numbers, given as field number and value.
    fn numbers(self, field: u64, fields: &[(u64, u64)]) -> Self {
        let nested = fields.iter().fold(Self::default(), |it, (field, value)| it.number(*field, *value));
        self.bytes(field, &nested.0)
    }
}

// The fields of the message `Profile`.
const SAMPLE_TYPE: u64 = 1;
const SAMPLE: u64 = 2;
const MAPPING: u64 = 3;
const LOCATION: u64 = 4;
const FUNCTION: u64 = 5;
const STRING_TABLE: u64 = 6;
const TIME_NANOS: u64 = 9;
const DURATION_NANOS: u64 = 10;
const PERIOD_TYPE: u64 = 11;
const PERIOD: u64 = 12;

/// Numbers distinct values from 1, in the order of their first use.
struct Ids<T>(BTreeMap<T, u64>);

impl<T: Ord> Ids<T> {
    fn of(&mut self, value: T) -> u64 {
        let next = self.0.len() as u64 + 1;
        *self.0.entry(value).or_insert(next)
    }

    fn in_order(self) -> impl Iterator<Item = (u64, T)> {
        self.0.into_iter().map(|(value, id)| (id, value)).collect::<BTreeMap<_, _>>().into_iter()
    }
}

impl Profile {
    /// Returns the profile in the format of pprof. Each sample has the label `thread`. The profile
    /// includes addresses and build ids, so pprof can add source lines from the executable.
    #[must_use]
    pub fn pprof(&self) -> Vec<u8> {
        let (mut strings, mut functions, mut locations) =
            (Ids(BTreeMap::new()), Ids(BTreeMap::new()), Ids(BTreeMap::new()));
        let (period_ns, cpu) =
            (self.period.as_nanos() as u64, [(1, strings.of("cpu")), (2, strings.of("nanoseconds"))]);
        let started = self.started.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let mut out = Message::default()
            .numbers(SAMPLE_TYPE, &[(1, strings.of("samples")), (2, strings.of("count"))])
            .numbers(SAMPLE_TYPE, &cpu)
            .numbers(PERIOD_TYPE, &cpu)
            .number(PERIOD, period_ns)
            .number(TIME_NANOS, started.as_nanos() as u64)
            .number(DURATION_NANOS, self.duration.as_nanos() as u64);
        for (stack, periods) in &self.stacks {
            // Location ids, values, and a label with its key and value.
            let sample = Message::default()
                .packed(1, stack.addresses.iter().map(|address| locations.of(*address)))
                .packed(2, [*periods, periods * period_ns])
                .numbers(3, &[(1, strings.of("thread")), (2, strings.of(&stack.thread))]);
            out = out.bytes(SAMPLE, &sample.0);
        }
        for (id, image) in (1..).zip(&self.images) {
            let (start, end, offset) = (image.addresses.start, image.addresses.end, image.file_offset);
            let (path, build_id) = (strings.of(&image.path), strings.of(&image.build_id));
            // Field 7 says that the function names are already resolved.
            let fields = [(1, id), (2, start), (3, end), (4, offset), (5, path), (6, build_id), (7, 1)];
            out = out.numbers(MAPPING, &fields);
        }
        for (id, address) in locations.in_order() {
            let image = self.images.iter().position(|image| image.addresses.contains(&address));
            // Id, mapping id, address, and a line with its function id.
            let location = Message::default()
                .number(1, id)
                .number(2, image.map_or(0, |index| index as u64 + 1))
                .number(3, address)
                .numbers(4, &[(1, functions.of(self.names[&address].as_str()))]);
            out = out.bytes(LOCATION, &location.0);
        }
        for (id, name) in functions.in_order() {
            out = out.numbers(FUNCTION, &[(1, id), (2, strings.of(name))]);
        }
        // The string with index 0 must be empty.
        for text in [""].into_iter().chain(strings.in_order().map(|(_, text)| text)) {
            out = out.bytes(STRING_TABLE, text.as_bytes());
        }
        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        gzip.write_all(&out.0).and_then(|()| gzip.finish()).expect("writing to a vector cannot fail")
    }
}
