//! Encodes a snapshot of metrics in the Prometheus text format, with `prometheus-client`.
//!
//! The library's own counters are shared atomics, which the data cores must not contend on. The
//! control thread therefore fills an [`Exposition`] from the cores' reports for each scrape, and
//! registers it as a collector.

use std::fmt;

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, NoLabelSet, prometheus_text},
    registry::Registry,
};
pub use prometheus_client::{encoding::prometheus_text::CONTENT_TYPE, metrics::MetricType};

use super::Histogram;
use crate::telemetry::LocalDriveName;

/// The metric families of one scrape.
#[derive(Debug, Default)]
pub struct Exposition(Vec<Family>);

/// A metric with all its series.
#[derive(Debug)]
pub struct Family {
    name: String,
    help: &'static str,
    kind: MetricType,
    series: Vec<(Vec<(&'static str, String)>, Value)>,
}

/// The value of one series.
#[derive(Clone, Debug)]
pub enum Value {
    /// An integer counter or gauge.
    Integer(u64),
    /// A fractional counter or gauge.
    Float(f64),
    /// A latency histogram.
    Histogram(Box<Histogram>),
}

impl From<u64> for Value {
    fn from(value: u64) -> Self {
        Self::Integer(value)
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Integer(value.into())
    }
}

impl From<f64> for Value {
    /// Prints integral values without a decimal point.
    fn from(value: f64) -> Self {
        if value as u64 as f64 == value { Self::Integer(value as u64) } else { Self::Float(value) }
    }
}

impl From<&Histogram> for Value {
    fn from(histogram: &Histogram) -> Self {
        Self::Histogram(Box::new(*histogram))
    }
}

impl Family {
    /// Adds the series with these labels.
    pub fn add(&mut self, labels: &[(&'static str, &dyn fmt::Display)], value: impl Into<Value>) {
        let labels = labels.iter().map(|(name, value)| (*name, value.to_string())).collect();
        self.series.push((labels, value.into()));
    }

    /// Adds a series of a drive, which is labelled with its path.
    pub fn add_for_drive(
        &mut self,
        drive: &LocalDriveName,
        labels: &[(&'static str, &dyn fmt::Display)],
        value: impl Into<Value>,
    ) {
        let drive = [("drive", drive as &dyn fmt::Display)];
        self.add(&drive.into_iter().chain(labels.iter().copied()).collect::<Vec<_>>(), value);
    }
}

impl Exposition {
    /// Starts a metric.
    ///
    /// # Panics
    /// Unless `name` ends in `_total` exactly if the metric is a counter.
    pub fn family(&mut self, name: &str, help: &'static str, kind: MetricType) -> &mut Family {
        assert_eq!(name.ends_with("_total"), matches!(kind, MetricType::Counter), "{name}");
        // The encoder appends the suffix itself.
        let name = name.trim_end_matches("_total").to_owned();
        self.0.push(Family { name, help, kind, series: Vec::new() });
        self.0.last_mut().expect("just added")
    }

    /// Starts a gauge.
    pub fn gauge(&mut self, name: &str, help: &'static str) -> &mut Family {
        self.family(name, help, MetricType::Gauge)
    }

    /// Starts a counter, whose name must end in `_total`.
    pub fn counter(&mut self, name: &str, help: &'static str) -> &mut Family {
        self.family(name, help, MetricType::Counter)
    }

    /// Returns the body of `/metrics`, of type [`CONTENT_TYPE`].
    #[must_use]
    pub fn into_text(self) -> String {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("all values can be encoded");
        text
    }
}

impl Collector for Exposition {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for Family { name, help, kind, series } in &self.0 {
            let mut family = encoder.encode_descriptor(name, help, None, *kind)?;
            for (labels, value) in series {
                let mut one = family.encode_family(labels)?;
                match (kind, value) {
                    (MetricType::Counter, Value::Integer(value)) => {
                        one.encode_counter::<NoLabelSet, _, u64>(value, None)
                    }
                    (MetricType::Counter, Value::Float(value)) => {
                        one.encode_counter::<NoLabelSet, _, u64>(value, None)
                    }
                    (_, Value::Integer(value)) => one.encode_gauge(value),
                    (_, Value::Float(value)) => one.encode_gauge(value),
                    (_, Value::Histogram(times)) => one.encode_histogram::<NoLabelSet>(
                        times.sum_seconds(),
                        times.count(),
                        &times.buckets(),
                        None,
                    ),
                }?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_labels_and_values_are_encoded() {
        let mut out = Exposition::default();
        out.counter("a_total", "A.").add(&[("path", &"/a \"b\"\\\nc")], 2.0);
        out.gauge("b", "B.").add(&[], -0.5);
        assert_eq!(
            out.into_text(),
            "# HELP a_total A.\n# TYPE a_total counter\na_total{path=\"/a \\\"b\\\"\\\\\\nc\"} 2\n# HELP b B.\n# TYPE b gauge\nb -0.5\n"
        );
    }
}
