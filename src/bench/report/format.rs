//! Formats the numbers of reports, with about three significant digits.

use stria_base::{date::format_iso_ms, units::MIB};

/// Formats an integer with thousands separators: `52,488`.
#[must_use]
pub fn count(value: u64) -> String {
    match value {
        ..1000 => value.to_string(),
        _ => format!("{},{:03}", count(value / 1000), value % 1000),
    }
}

/// Formats a quantity that is not negative: `0.25`, `19.3`, `52,488`.
#[must_use]
pub fn number(value: f64) -> String {
    match value {
        0.0 => "0".to_owned(),
        ..9.995 => format!("{value:.2}"),
        ..99.95 => format!("{value:.1}"),
        _ => count(value.round() as u64),
    }
}

/// Formats bytes as a number of MiB, without the unit.
#[must_use]
pub fn mebibytes(bytes: f64) -> String {
    number(bytes / MIB as f64)
}

/// Formats a ratio as a whole percentage: `150%`.
pub(super) fn percent(ratio: f64) -> String {
    format!("{:.0}%", 100.0 * ratio)
}

/// Formats a time given in microseconds: `19.3 µs`, `1.25 ms`, `2.00 s`.
#[must_use]
pub fn time(microseconds: f64) -> String {
    match microseconds {
        ..999.5 => format!("{} µs", number(microseconds)),
        ..999_500.0 => format!("{} ms", number(microseconds / 1e3)),
        _ => format!("{} s", number(microseconds / 1e6)),
    }
}

/// Formats a timestamp as `2026-01-31 12:00 UTC`.
pub(super) fn timestamp(unix_ms: u64) -> String {
    format!("{} UTC", String::from_utf8_lossy(&format_iso_ms(unix_ms)[..16]).replace('T', " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_carries_into_the_next_unit() {
        assert_eq!(
            [0.0, 0.256, 9.999, 99.99, 1_002_003.4].map(number),
            ["0", "0.26", "10.0", "100", "1,002,003"]
        );
        assert_eq!([19.34, 999.7, 999_999.0].map(time), ["19.3 µs", "1.00 ms", "1.00 s"]);
    }
}
