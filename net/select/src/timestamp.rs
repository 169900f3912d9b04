//! Timestamps: their text form, calendar arithmetic and the patterns of `TO_STRING`.
//!
//! As in Amazon Ion, a timestamp has a fixed UTC offset and remembers its precision, so that
//! `2010T` prints as it was written. Years range from 1 to 9999.

use std::fmt::{self, Write};

use jiff::{SignedDuration, Span, civil::DateTime};
use stria_s3::ErrorCode;

use crate::error::{Result, SelectError};

const UNIX_EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
const NS_PER_SECOND: i128 = 1_000_000_000;
const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];

/// A calendar field, from the coarsest to the finest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DatePart {
    Year,
    Month,
    Day,
    Hour,
    Minute,
    Second,
    TimezoneHour,
    TimezoneMinute,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Timestamp {
    local: DateTime,
    offset_minutes: i16,
    /// The finest field that is printed.
    precision: DatePart,
    fraction_digits: u8,
}

/// Removes `count` digits from the start of `text`, and returns their value.
fn take_digits(text: &mut &str, count: usize) -> Option<i32> {
    let (digits, rest) = text.split_at_checked(count)?;
    *text = rest;
    digits.bytes().all(|byte| byte.is_ascii_digit()).then(|| digits.parse().ok())?
}

fn take_any(text: &mut &str, options: &[char]) -> bool {
    text.strip_prefix(options).map(|rest| *text = rest).is_some()
}

/// Parses `Z` or `+hh:mm` as minutes. No offset means UTC.
fn parse_offset(mut text: &str) -> Option<i16> {
    if matches!(text, "" | "Z" | "z") {
        return Some(0);
    }
    let sign = if text.starts_with('-') { -1 } else { 1 };
    take_any(&mut text, &['+', '-']).then_some(())?;
    let hours = take_digits(&mut text, 2)?;
    let has_minutes = take_any(&mut text, &[':']) || !text.is_empty();
    let minutes = if has_minutes { take_digits(&mut text, 2)? } else { 0 };
    (text.is_empty() && hours < 24 && minutes < 60).then_some((sign * (hours * 60 + minutes)) as i16)
}

impl Timestamp {
    /// Parses the forms from `2007T` to `2007-04-05T12:30:15.123+02:00`.
    pub(crate) fn parse(mut text: &str) -> Option<Self> {
        const FIELDS: [(&[char], DatePart); 5] = [
            (&['-'], DatePart::Month),
            (&['-'], DatePart::Day),
            (&['T', ' '], DatePart::Hour),
            (&[':'], DatePart::Minute),
            (&[':'], DatePart::Second),
        ];
        let year = take_digits(&mut text, 4).filter(|year| *year > 0)? as i16;
        let (mut values, mut precision) = ([1, 1, 0, 0, 0], DatePart::Year);
        for (value, (separators, part)) in values.iter_mut().zip(FIELDS) {
            if text == "T" || !take_any(&mut text, separators) {
                break;
            }
            (*value, precision) = (take_digits(&mut text, 2)? as i8, part);
        }
        let (mut nanoseconds, mut fraction_digits) = (0, 0);
        if precision == DatePart::Second && take_any(&mut text, &['.']) {
            fraction_digits = text.bytes().take_while(u8::is_ascii_digit).count().min(9);
            nanoseconds = take_digits(&mut text, fraction_digits)? * 10i32.pow(9 - fraction_digits as u32);
            text = text.trim_start_matches(|c: char| c.is_ascii_digit());
        }
        let offset_minutes = match (precision, text) {
            (DatePart::Year | DatePart::Month | DatePart::Day, "T") | (DatePart::Day, "") => 0,
            (DatePart::Minute | DatePart::Second, offset) => parse_offset(offset)?,
            _ => return None,
        };
        let [month, day, hour, minute, second] = values;
        let local = DateTime::new(year, month, day, hour, minute, second, nanoseconds).ok()?;
        Some(Self { local, offset_minutes, precision, fraction_digits: fraction_digits as u8 })
    }

    /// Returns the time in UTC, with as many groups of three fractional digits as it needs.
    pub(crate) fn from_unix_ns(ns: i128) -> Option<Self> {
        let seconds = i64::try_from(ns.div_euclid(NS_PER_SECOND)).ok()?;
        let fraction = ns.rem_euclid(NS_PER_SECOND) as i32;
        let local = UNIX_EPOCH.checked_add(SignedDuration::new(seconds, fraction)).ok()?;
        let is_exact = |digits: &u8| fraction % 10i32.pow(9 - u32::from(*digits)) == 0;
        let fraction_digits = [0, 3, 6].into_iter().find(is_exact).unwrap_or(9);
        (local.year() > 0).then_some(Self {
            local,
            offset_minutes: 0,
            precision: DatePart::Second,
            fraction_digits,
        })
    }

    pub(crate) fn from_unix_days(days: i32) -> Option<Self> {
        let midnight = Self::from_unix_ns(i128::from(days) * 86_400 * NS_PER_SECOND)?;
        Some(Self { precision: DatePart::Day, ..midnight })
    }

    pub(crate) fn unix_ns(self) -> i128 {
        self.local.duration_since(UNIX_EPOCH).as_nanos()
            - i128::from(self.offset_minutes) * 60 * NS_PER_SECOND
    }

    pub(crate) fn extract(self, part: DatePart) -> i64 {
        match part {
            DatePart::Year => self.local.year().into(),
            DatePart::Month => self.local.month().into(),
            DatePart::Day => self.local.day().into(),
            DatePart::Hour => self.local.hour().into(),
            DatePart::Minute => self.local.minute().into(),
            DatePart::Second => self.local.second().into(),
            DatePart::TimezoneHour => (self.offset_minutes / 60).into(),
            DatePart::TimezoneMinute => (self.offset_minutes % 60).into(),
        }
    }

    /// Adds `quantity` units. A day that the new month lacks becomes its last day. Returns `None`
    /// if the result is out of range.
    pub(crate) fn add(self, part: DatePart, quantity: i64) -> Option<Self> {
        let span = match part {
            DatePart::Year => Span::new().try_years(quantity),
            DatePart::Month => Span::new().try_months(quantity),
            _ => Span::new().try_seconds(quantity.checked_mul(seconds_in(part))?),
        };
        let local = self.local.checked_add(span.ok()?).ok().filter(|local| local.year() > 0)?;
        Some(Self { local, precision: self.precision.max(part), ..self })
    }

    /// Returns the number of complete units from `self` to `later`, which is negative if `later` is
    /// earlier.
    pub(crate) fn until(self, later: Self, part: DatePart) -> Option<i64> {
        let ns = later.unix_ns() - self.unix_ns();
        if part > DatePart::Month {
            return Some((ns / (i128::from(seconds_in(part)) * NS_PER_SECOND)) as i64);
        }
        let shift = SignedDuration::from_mins((self.offset_minutes - later.offset_minutes).into());
        let (from, to) = (self.local, later.local.checked_add(shift).ok()?);
        let months = i64::from(to.year() - from.year()) * 12 + i64::from(to.month() - from.month());
        let remainder = (to.day(), to.time()).cmp(&(from.day(), from.time())) as i64;
        let months = if remainder == -months.signum() { months + remainder } else { months };
        Some(if part == DatePart::Year { months / 12 } else { months })
    }

    /// Formats the timestamp with a pattern of `TO_STRING`.
    pub(crate) fn format(self, pattern: &str) -> Result<String> {
        let (mut out, mut characters) = (String::new(), pattern.chars().peekable());
        let mut is_quoted = false;
        while let Some(symbol) = characters.next() {
            if symbol == '\'' && characters.next_if_eq(&'\'').is_none() {
                is_quoted = !is_quoted;
            } else if is_quoted || !symbol.is_ascii_alphabetic() {
                out.push(symbol);
            } else {
                let width = 1 + std::iter::from_fn(|| characters.next_if_eq(&symbol)).count();
                out += &self.format_field(symbol, width)?;
            }
        }
        if is_quoted {
            return Err(ErrorCode::EvaluatorUnterminatedTimestampFormatPatternToken.into());
        }
        Ok(out)
    }

    fn format_field(self, symbol: char, width: usize) -> Result<String> {
        let time = self.local;
        let month = MONTHS[time.month() as usize - 1];
        Ok(match (symbol, width) {
            ('y', 2) => format!("{:02}", time.year() % 100),
            ('y', 1..=9) => format!("{:0width$}", time.year()),
            ('M', 1..=2) => format!("{:0width$}", time.month()),
            ('M', 3) => month[..3].to_owned(),
            ('M', 4) => month.to_owned(),
            ('M', 5) => month[..1].to_owned(),
            ('d', 1..=2) => format!("{:0width$}", time.day()),
            ('a', 1) => if time.hour() < 12 { "AM" } else { "PM" }.to_owned(),
            ('h', 1..=2) => format!("{:0width$}", (time.hour() + 11) % 12 + 1),
            ('H', 1..=2) => format!("{:0width$}", time.hour()),
            ('m', 1..=2) => format!("{:0width$}", time.minute()),
            ('s', 1..=2) => format!("{:0width$}", time.second()),
            ('S', 1..=9) => format!("{:09}", time.subsec_nanosecond())[..width].to_owned(),
            ('n', 1) => time.subsec_nanosecond().to_string(),
            ('X', 1..=5) if self.offset_minutes == 0 => "Z".to_owned(),
            ('X' | 'x', 1..=5) => {
                let sign = if self.offset_minutes < 0 { '-' } else { '+' };
                let (hours, minutes) = (self.offset_minutes.abs() / 60, self.offset_minutes.abs() % 60);
                match width {
                    1 if minutes == 0 => format!("{sign}{hours:02}"),
                    3 | 5 => format!("{sign}{hours:02}:{minutes:02}"),
                    _ => format!("{sign}{hours:02}{minutes:02}"),
                }
            }
            _ => return Err(SelectError::from(ErrorCode::EvaluatorInvalidTimestampFormatPatternSymbol)),
        })
    }
}

/// The length of a unit from days to seconds.
fn seconds_in(part: DatePart) -> i64 {
    match part {
        DatePart::Day => 86_400,
        DatePart::Hour => 3_600,
        DatePart::Minute => 60,
        _ => 1,
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = self.local;
        write!(out, "{:04}", time.year())?;
        match self.precision {
            DatePart::Year => return out.write_char('T'),
            DatePart::Month => return write!(out, "-{:02}T", time.month()),
            DatePart::Day => return write!(out, "-{:02}-{:02}", time.month(), time.day()),
            _ => {
                write!(out, "-{:02}-{:02}T{:02}:{:02}", time.month(), time.day(), time.hour(), time.minute())?
            }
        }
        if self.precision == DatePart::Second {
            write!(out, ":{:02}", time.second())?;
        }
        if self.fraction_digits > 0 {
            let digits = usize::from(self.fraction_digits);
            write!(out, ".{:0digits$}", time.subsec_nanosecond() / 10i32.pow(9 - digits as u32))?;
        }
        out.write_str(&self.format_field('X', 3).map_err(|_| fmt::Error)?)
    }
}
