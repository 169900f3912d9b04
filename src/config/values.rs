//! Parses and formats booleans, sizes and durations.

/// Parses a boolean, ignoring case. The words include those of MinIO's `ParseBool`.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "on" | "enabled" | "1" => Some(true),
        "false" | "f" | "no" | "off" | "disabled" | "0" => Some(false),
        _ => None,
    }
}

/// Returns whether `text` is one of `words`, ignoring case and the spelling of a boolean.
pub(super) fn is_one_of(text: &str, words: &[&str]) -> bool {
    let boolean = parse_bool(text);
    words
        .iter()
        .any(|word| text.eq_ignore_ascii_case(word) || (boolean.is_some() && boolean == parse_bool(word)))
}

/// Parses a size such as `64M`, `1GiB` or `4096` into bytes. All units are binary, so `64M` and
/// `64MB` mean 64 MiB.
#[must_use]
pub fn parse_size(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let number: u64 = number.parse().ok()?;
    let shift = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        "t" | "tb" | "tib" => 40,
        _ => return None,
    };
    number.checked_mul(1 << shift)
}

/// Parses a duration such as `90s`, `15m`, `1h30m` or `14d` into whole seconds. A bare number means
/// seconds.
#[must_use]
pub fn parse_duration(text: &str) -> Option<u64> {
    let text = text.trim();
    // `humantime` reads `M` as months, which is too easily confused with `m`.
    if text.contains(['M', '+']) {
        return None;
    }
    let with_unit = || humantime::parse_duration(text).ok().filter(|time| time.subsec_nanos() == 0);
    text.parse().ok().or_else(|| with_unit().map(|time| time.as_secs()))
}

/// The values that [`parse_window`] accepts, for an error message.
pub const WINDOW_RULE: &str = "use a time with its unit, such as 24h or 7d, or off";

/// Parses the length of an undelete window into seconds. `off` yields 0. A bare number is refused,
/// because someone who means hours or days would lose history.
#[must_use]
pub fn parse_window(text: &str) -> Option<u64> {
    if text == "off" {
        return Some(0);
    }
    parse_duration(text).filter(|seconds| *seconds > 0 && text.contains(char::is_alphabetic))
}

/// Formats seconds in the largest unit that divides them exactly.
#[must_use]
pub fn print_duration(seconds: u64) -> String {
    let units = [("d", 86_400), ("h", 3_600), ("m", 60)];
    let exact = units.into_iter().find(|(_, unit_s)| seconds >= *unit_s && seconds.is_multiple_of(*unit_s));
    exact.map_or_else(|| format!("{seconds}s"), |(name, unit_s)| format!("{}{name}", seconds / unit_s))
}
