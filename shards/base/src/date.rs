//! Converts between Unix time and the UTC date formats of HTTP (RFC 9110 §5.6.7), SigV4 and S3's
//! XML.
//!
//! A date parses only if every field is in range. Dates before 1970 are clamped to 1970, because
//! nothing that they are compared with is older. This module reads no clock.

use jiff::{
    SignedDuration,
    civil::{DateTime, datetime},
};

const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
const MONTHS: [&[u8; 3]; 12] =
    [b"Jan", b"Feb", b"Mar", b"Apr", b"May", b"Jun", b"Jul", b"Aug", b"Sep", b"Oct", b"Nov", b"Dec"];
const WEEKDAYS: [&[u8; 3]; 7] = [b"Mon", b"Tue", b"Wed", b"Thu", b"Fri", b"Sat", b"Sun"];
/// The last second of the year 9999, in seconds since 1970.
pub const UNIX_S_MAX: u64 = 253_402_300_799;

/// Converts seconds since 1970 to a UTC date, saturating at the end of the year 9999.
///
/// This does not use `jiff::Timestamp`, which cannot represent the last day of that year.
fn from_unix(unix_s: u64) -> DateTime {
    EPOCH.saturating_add(SignedDuration::from_secs(unix_s.min(UNIX_S_MAX) as i64))
}

/// Converts a UTC date to seconds since 1970, or to 0 if it is earlier. Returns `None` if a field
/// is out of range.
fn to_unix(year: i16, month: i8, day: i8, (hour, minute, second): (i8, i8, i8)) -> Option<u64> {
    // A leap second is read as the second before it.
    let second = if second == 60 { 59 } else { second };
    let date = DateTime::new(year, month, day, hour, minute, second, 0).ok().filter(|_| year >= 1)?;
    Some(u64::try_from(date.duration_since(EPOCH).as_secs()).unwrap_or(0))
}

/// Writes `value` as zero-padded decimal digits. Every GET formats a date and a listing formats a
/// thousand, so the formatters fill in fixed templates instead of interpreting a format string.
fn put(out: &mut [u8], value: i16) {
    let mut value = value.cast_unsigned();
    for slot in out.iter_mut().rev() {
        *slot = b'0' + (value % 10) as u8;
        value /= 10;
    }
}

/// Writes a time as `Sun, 06 Nov 1994 08:49:37 GMT`, the only form that an HTTP server may send.
#[must_use]
pub fn format_http(unix_s: u64) -> [u8; 29] {
    let civil = from_unix(unix_s);
    let mut out = *b"Thu, 01 Jan 1970 00:00:00 GMT";
    out[..3].copy_from_slice(WEEKDAYS[civil.weekday().to_monday_zero_offset() as usize]);
    put(&mut out[5..7], civil.day().into());
    out[8..11].copy_from_slice(MONTHS[civil.month() as usize - 1]);
    put(&mut out[12..16], civil.year());
    put(&mut out[17..19], civil.hour().into());
    put(&mut out[20..22], civil.minute().into());
    put(&mut out[23..25], civil.second().into());
    out
}

/// Writes a time as `20130524T000000Z`, the form of SigV4.
#[must_use]
pub fn format_basic(unix_s: u64) -> [u8; 16] {
    let civil = from_unix(unix_s);
    let mut out = *b"19700101T000000Z";
    put(&mut out[..4], civil.year());
    put(&mut out[4..6], civil.month().into());
    put(&mut out[6..8], civil.day().into());
    put(&mut out[9..11], civil.hour().into());
    put(&mut out[11..13], civil.minute().into());
    put(&mut out[13..15], civil.second().into());
    out
}

/// Writes milliseconds since 1970 as `2009-10-12T17:50:30.000Z`, the form of S3's XML.
#[must_use]
pub fn format_iso_ms(unix_ms: u64) -> [u8; 24] {
    let civil = from_unix(unix_ms / 1000);
    let mut out = *b"1970-01-01T00:00:00.000Z";
    put(&mut out[..4], civil.year());
    put(&mut out[5..7], civil.month().into());
    put(&mut out[8..10], civil.day().into());
    put(&mut out[11..13], civil.hour().into());
    put(&mut out[14..16], civil.minute().into());
    put(&mut out[17..19], civil.second().into());
    put(&mut out[20..23], (unix_ms % 1000) as i16);
    out
}

/// Formats times like [`format_iso_ms`], in whole seconds. The calendar is consulted only when the
/// day changes, because neighbouring keys of a listing are often from the same day.
#[derive(Clone, Copy, Debug)]
pub struct IsoDateCache {
    unix_s: u64,
    text: [u8; 24],
}

impl Default for IsoDateCache {
    fn default() -> Self {
        Self { unix_s: 0, text: *b"1970-01-01T00:00:00.000Z" }
    }
}

impl IsoDateCache {
    /// Returns the text of `unix_s` seconds since 1970.
    pub fn at(&mut self, unix_s: u64) -> &[u8; 24] {
        const DAY_S: u64 = 86_400;
        let unix_s = unix_s.min(UNIX_S_MAX);
        if unix_s / DAY_S != self.unix_s / DAY_S {
            self.text = format_iso_ms(unix_s * 1000);
        } else if unix_s != self.unix_s {
            put(&mut self.text[11..13], (unix_s % DAY_S / 3600) as i16);
            put(&mut self.text[14..16], (unix_s % 3600 / 60) as i16);
            put(&mut self.text[17..19], (unix_s % 60) as i16);
        }
        self.unix_s = unix_s;
        &self.text
    }
}

fn number<T: TryFrom<u32>>(digits: &[u8]) -> Option<T> {
    if digits.is_empty() || digits.len() > 4 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let value = digits.iter().fold(0u32, |sum, &digit| sum * 10 + u32::from(digit - b'0'));
    T::try_from(value).ok()
}

fn month(name: &[u8]) -> Option<i8> {
    MONTHS.iter().position(|month| name == *month).map(|index| index as i8 + 1)
}

fn clock(text: &[u8]) -> Option<(i8, i8, i8)> {
    if text.len() != 8 || text[2] != b':' || text[5] != b':' {
        return None;
    }
    Some((number(&text[..2])?, number(&text[3..5])?, number(&text[6..])?))
}

/// Seconds by which a time zone is ahead of GMT: its offset such as `+0200`, or one of the names
/// that dates in mail may have (RFC 5322 §4.3). `None` for other names.
fn zone(name: &[u8]) -> Option<i64> {
    let hours = match name {
        b"GMT" | b"UTC" | b"UT" | b"Z" => 0,
        b"EDT" => -4,
        b"EST" | b"CDT" => -5,
        b"CST" | b"MDT" => -6,
        b"MST" | b"PDT" => -7,
        b"PST" => -8,
        [sign @ (b'+' | b'-'), digits @ ..] if digits.len() == 4 => {
            let (hours, minutes): (i64, i64) =
                (number::<u16>(&digits[..2])?.into(), number::<u16>(&digits[2..])?.into());
            let seconds = hours * 3600 + minutes * 60;
            return (minutes < 60).then_some(if *sign == b'-' { -seconds } else { seconds });
        }
        _ => return None,
    };
    Some(hours * 3600)
}

/// Parses an HTTP date in any of the three formats that a recipient must accept (IMF-fixdate, RFC
/// 850, asctime), and returns seconds since 1970. Two-digit years below 70 are in the 21st century.
/// Some clients send email-style dates, so the weekday is optional and other zones than GMT are
/// accepted. The weekday is not validated.
#[must_use]
pub fn parse_http(text: &[u8]) -> Option<u64> {
    let mut words = [&b""[..]; 6];
    let mut count = 0;
    for word in text.split(|&b| b == b' ').filter(|word| !word.is_empty()) {
        *words.get_mut(count)? = word;
        count += 1;
    }
    let (day, month_name, year, time, zone_name): (&[u8], &[u8], i16, &[u8], &[u8]) = match words[..count] {
        // The form of asctime: Sun Nov  6 08:49:37 1994
        [weekday, month, day, time, year] if weekday.len() == 3 => (day, month, number(year)?, time, b"GMT"),
        // The form IMF-fixdate: Sun, 06 Nov 1994 08:49:37 GMT
        [weekday, day, month, year, time, zone] if weekday.ends_with(b",") => {
            (day, month, number(year)?, time, zone)
        }
        [day, month, year, time, zone] => (day, month, number(year)?, time, zone),
        // The form of RFC 850: Sunday, 06-Nov-94 08:49:37 GMT
        [weekday, date, time, zone] if weekday.ends_with(b",") => {
            let mut parts = date.split(|&b| b == b'-');
            let (day, month, year) = (parts.next()?, parts.next()?, number::<i16>(parts.next()?)?);
            if parts.next().is_some() || year > 99 {
                return None;
            }
            (day, month, if year < 70 { 2000 + year } else { 1900 + year }, time, zone)
        }
        _ => return None,
    };
    let (hour, minute, second) = clock(time)?;
    let local = to_unix(year, month(month_name)?, number(day)?, (hour, minute, second))?;
    Some(local.saturating_add_signed(-zone(zone_name)?))
}

/// Reads a date such as `20130524T000000Z`. Returns seconds since 1970; `None` when the text has
/// another form.
#[must_use]
pub fn parse_basic(text: &[u8]) -> Option<u64> {
    if text.len() != 16 || text[8] != b'T' || text[15] != b'Z' {
        return None;
    }
    let time = (number(&text[9..11])?, number(&text[11..13])?, number(&text[13..15])?);
    to_unix(number(&text[..4])?, number(&text[4..6])?, number(&text[6..8])?, time)
}

/// Reads a date such as `2009-10-12T17:50:30Z` or `2009-10-12T18:50:30.5+01:00`. Returns seconds
/// since 1970.
#[must_use]
pub fn parse_iso(text: &[u8]) -> Option<u64> {
    parse_iso_ms(text).map(|ms| ms / 1000)
}

/// Like [`parse_iso`], but returns milliseconds since 1970, truncating any finer precision.
#[must_use]
pub fn parse_iso_ms(text: &[u8]) -> Option<u64> {
    let (text, east_s) = match text {
        [local @ .., b'Z'] => (local, 0),
        [local @ .., sign, h1, h2, b':', m1, m2] => (local, zone(&[*sign, *h1, *h2, *m1, *m2])?),
        _ => return None,
    };
    let (date, time) = (text.get(..10)?, text.get(11..19)?);
    let fraction_ms = match &text[19..] {
        [] => 0,
        [b'.', digits @ ..] if !digits.is_empty() && digits.iter().all(u8::is_ascii_digit) => {
            let digit = |at| digits.get(at).map_or(0, |digit| u64::from(digit - b'0'));
            digit(0) * 100 + digit(1) * 10 + digit(2)
        }
        _ => return None,
    };
    if date[4] != b'-' || date[7] != b'-' || text[10] != b'T' {
        return None;
    }
    let (hour, minute, second) = clock(time)?;
    let (year, month, day) = (number(&date[..4])?, number(&date[5..7])?, number(&date[8..])?);
    let local_s = to_unix(year, month, day, (hour, minute, second))?;
    Some(local_s.saturating_add_signed(-east_s) * 1000 + fraction_ms)
}

/// Keeps the value of one core's Date header, so that it is formatted once per second only.
#[derive(Clone, Copy, Debug)]
pub struct DateCache {
    unix_s: u64,
    text: [u8; 29],
}

impl Default for DateCache {
    fn default() -> Self {
        Self { unix_s: 0, text: format_http(0) }
    }
}

impl DateCache {
    /// The value of the Date header at `unix_s` seconds since 1970.
    pub fn at(&mut self, unix_s: u64) -> &[u8; 29] {
        if self.unix_s != unix_s {
            *self = Self { unix_s, text: format_http(unix_s) };
        }
        &self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const EXAMPLE: u64 = 784_111_777;

    #[test]
    fn cached_times_equal_formatted_ones() {
        let mut cache = IsoDateCache::default();
        for unix_s in (0..200_000).step_by(97).chain([86_399, 86_399, 5, UNIX_S_MAX - 1, UNIX_S_MAX + 9]) {
            assert_eq!(*cache.at(unix_s), format_iso_ms(unix_s * 1000), "{unix_s}");
        }
    }

    #[test]
    fn the_three_forms_of_rfc_9110() {
        for text in
            ["Sun, 06 Nov 1994 08:49:37 GMT", "Sunday, 06-Nov-94 08:49:37 GMT", "Sun Nov  6 08:49:37 1994"]
        {
            assert_eq!(parse_http(text.as_bytes()), Some(EXAMPLE), "{text}");
        }
        assert_eq!(&format_http(EXAMPLE), b"Sun, 06 Nov 1994 08:49:37 GMT");
    }

    #[test]
    fn dates_in_the_form_of_mail() {
        for text in [
            "06 Nov 1994 08:49:37 GMT",
            "6 Nov 1994 08:49:37 UT",
            "Sun, 06 Nov 1994 10:49:37 +0200",
            "Sun, 06 Nov 1994 03:19:37 -0530",
            "Sun, 06 Nov 1994 03:49:37 EST",
            "Sunday, 06-Nov-94 00:49:37 PST",
        ] {
            assert_eq!(parse_http(text.as_bytes()), Some(EXAMPLE), "{text}");
        }
    }

    #[test]
    fn dates_before_1970_are_clamped() {
        assert_eq!(parse_http(b"Sun, 06 Nov 1960 08:49:37 GMT"), Some(0));
        assert_eq!(parse_http(b"Thu, 01 Jan 1970 00:00:00 +0100"), Some(0));
        assert_eq!(parse_iso(b"1066-10-14T09:00:00Z"), Some(0));
    }

    #[test]
    fn nonsense_does_not_parse() {
        for text in [
            "",
            "Sun",
            "Sun, 31 Feb 2024 00:00:00 GMT",
            "Sun, 06 Nov 1994 24:49:37 GMT",
            "Sun, 06 Nov 1994 08:49:37 CET",
            "Sun, 06 Nov 1994 08:49:37",
            "Sun, 06 Nov +994 08:49:37 GMT",
            "Sun, 06 Nov 0000 08:49:37 GMT",
            "Sun, 06 Nov 1994 08:49:37 +0260",
            "Sun, 06 Nov 1994 08:49:37 +200",
            "Sunday, 06-Nov-1994 08:49:37 GMT",
            "Sun, 06 Nov 1994 08:49:37 GMT GMT",
        ] {
            assert_eq!(parse_http(text.as_bytes()), None, "{text}");
        }
        assert_eq!(parse_basic(b"20130524T000060"), None);
        assert_eq!(parse_basic(b"20130229T000000Z"), None);
        for text in ["2009-10-12T17:50:30.Z", "2009-10-12T17:50:30", "2009-10-12T17:50:30+0100", "+01:00"] {
            assert_eq!(parse_iso(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn known_points() {
        assert_eq!(parse_basic(b"20130524T000000Z"), Some(1_369_353_600));
        assert_eq!(&format_basic(1_369_353_600), b"20130524T000000Z");
        assert_eq!(&format_iso_ms(1_255_369_830_007), b"2009-10-12T17:50:30.007Z");
        assert_eq!(parse_iso(b"2009-10-12T17:50:30.000Z"), Some(1_255_369_830));
        assert_eq!(parse_iso_ms(b"2009-10-12T19:20:30.0456+01:30"), Some(1_255_369_830_045));
        assert_eq!(&format_http(UNIX_S_MAX), b"Fri, 31 Dec 9999 23:59:59 GMT");
        assert_eq!(&format_http(0), b"Thu, 01 Jan 1970 00:00:00 GMT");
    }

    proptest! {
        #[test]
        fn round_trip(unix_s in 0..=UNIX_S_MAX) {
            prop_assert_eq!(parse_http(&format_http(unix_s)), Some(unix_s));
            prop_assert_eq!(parse_basic(&format_basic(unix_s)), Some(unix_s));
            prop_assert_eq!(parse_iso(&format_iso_ms(unix_s * 1000)), Some(unix_s));
        }

        #[test]
        fn any_bytes_are_survived(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let _ = (parse_http(&bytes), parse_basic(&bytes), parse_iso(&bytes));
        }
    }
}
