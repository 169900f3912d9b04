//! Values, and the conversions, comparisons and arithmetic between them.
//!
//! Every CSV field is a string. Where an operator needs a number, a boolean or a timestamp, a
//! string is converted implicitly, and the empty string counts as NULL.

use std::{borrow::Cow, cmp::Ordering, fmt, rc::Rc};

use rust_decimal::{Decimal, prelude::ToPrimitive};
use stria_s3::ErrorCode;

use crate::{
    error::{Result, SelectError},
    timestamp::Timestamp,
};

/// A value that may borrow its strings from the current record or from the query.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value<'a> {
    /// The result of a path that matches nothing. JSON output omits it.
    Missing,
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    Decimal(Decimal),
    Text(Cow<'a, str>),
    Timestamp(Timestamp),
    List(Rc<Vec<Value<'a>>>),
    Struct(Rc<Vec<(Cow<'a, str>, Value<'a>)>>),
}

/// The target of a CAST.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataType {
    Bool,
    Int,
    Float,
    Decimal,
    Text,
    Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arithmetic {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
    Concatenate,
}

fn wrong_type(expected: &str) -> SelectError {
    SelectError::new(ErrorCode::IncorrectSqlFunctionArgumentType, format!("An operand is not {expected}."))
}

impl<'a> Value<'a> {
    /// Parses a number: an INT if it fits, a FLOAT if it has an exponent or too many digits, and
    /// otherwise a DECIMAL.
    pub(crate) fn parse_number(text: &str) -> Option<Value<'static>> {
        if let Ok(number) = text.parse() {
            return Some(Value::Int(number));
        }
        let is_numeric = |byte| matches!(byte, b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E');
        if !text.bytes().all(is_numeric) {
            return None;
        }
        let exact = (!text.contains(['e', 'E'])).then(|| Decimal::from_str_exact(text).ok()).flatten();
        exact.map(Value::Decimal).or_else(|| text.parse().ok().map(Value::Float))
    }

    pub(crate) fn is_absent(&self) -> bool {
        matches!(self, Self::Missing | Self::Null)
    }

    /// Copies the value without copying any string.
    pub(crate) fn borrowed(&self) -> Value<'_> {
        match self {
            Self::Text(text) => Value::Text(Cow::Borrowed(text)),
            other => other.clone(),
        }
    }

    /// Detaches a scalar from the record. Lists and structures are an error.
    pub(crate) fn into_scalar(self) -> Result<Value<'static>> {
        Ok(match self {
            Self::Missing | Self::Null => Value::Null,
            Self::Bool(flag) => Value::Bool(flag),
            Self::Int(number) => Value::Int(number),
            Self::Float(number) => Value::Float(number),
            Self::Decimal(number) => Value::Decimal(number),
            Self::Text(text) => Value::Text(Cow::Owned(text.into_owned())),
            Self::Timestamp(time) => Value::Timestamp(time),
            Self::List(_) | Self::Struct(_) => return Err(wrong_type("a scalar")),
        })
    }

    /// Converts an operand to a number, or to NULL.
    pub(crate) fn to_number(&self) -> Result<Value<'static>> {
        match self {
            Self::Missing | Self::Null => Ok(Value::Null),
            Self::Int(number) => Ok(Value::Int(*number)),
            Self::Float(number) => Ok(Value::Float(*number)),
            Self::Decimal(number) => Ok(Value::Decimal(*number)),
            Self::Text(text) if text.is_empty() => Ok(Value::Null),
            Self::Text(text) => Self::parse_number(text.trim()).ok_or_else(|| ErrorCode::CastFailed.into()),
            _ => Err(wrong_type("a number")),
        }
    }

    pub(crate) fn to_integer(&self) -> Result<Option<i64>> {
        match self.to_number()? {
            Value::Null => Ok(None),
            Value::Int(number) => Ok(Some(number)),
            _ => Err(wrong_type("an integer")),
        }
    }

    /// Converts an operand to a truth value; `None` is unknown.
    pub(crate) fn to_truth(&self) -> Result<Option<bool>> {
        match self {
            Self::Missing | Self::Null => Ok(None),
            Self::Bool(flag) => Ok(Some(*flag)),
            Self::Text(text) if text.is_empty() => Ok(None),
            Self::Text(text) => parse_bool(text).map(Some).ok_or_else(|| ErrorCode::CastFailed.into()),
            _ => Err(wrong_type("a boolean")),
        }
    }

    pub(crate) fn to_timestamp(&self) -> Result<Option<Timestamp>> {
        match self {
            Self::Missing | Self::Null => Ok(None),
            Self::Timestamp(time) => Ok(Some(*time)),
            Self::Text(text) if text.is_empty() => Ok(None),
            Self::Text(text) => {
                Timestamp::parse(text.trim()).map(Some).ok_or_else(|| ErrorCode::CastFailed.into())
            }
            _ => Err(wrong_type("a timestamp")),
        }
    }

    pub(crate) fn into_text(self) -> Result<Option<Cow<'a, str>>> {
        match self {
            Self::Missing | Self::Null => Ok(None),
            Self::Text(text) => Ok(Some(text)),
            _ => Err(wrong_type("a string")),
        }
    }

    fn as_float(&self) -> Option<f64> {
        match self {
            Self::Int(number) => Some(*number as f64),
            Self::Float(number) => Some(*number),
            // Parsing rounds correctly, so that the literal 0.1 equals the FLOAT 0.1.
            Self::Decimal(number) => number.to_string().parse().ok(),
            _ => None,
        }
    }

    fn as_decimal(&self) -> Option<Decimal> {
        match self {
            Self::Int(number) => Some((*number).into()),
            Self::Decimal(number) => Some(*number),
            _ => None,
        }
    }

    pub(crate) fn cast(self, target: DataType) -> Result<Self> {
        let cast = match (target, self) {
            (_, absent @ (Self::Missing | Self::Null)) => Some(absent),
            (DataType::Text, text @ Self::Text(_)) => Some(text),
            (DataType::Text, other) => Some(Self::Text(other.to_string().into())),
            (DataType::Bool, Self::Text(text)) => parse_bool(&text).map(Self::Bool),
            (DataType::Timestamp, Self::Text(text)) => Timestamp::parse(text.trim()).map(Self::Timestamp),
            (DataType::Float, Self::Text(text)) => text.trim().parse().ok().map(Self::Float),
            (_, Self::Text(text)) => match Self::parse_number(text.trim()) {
                Some(number) => return number.cast(target),
                None => None,
            },
            (DataType::Bool, flag @ Self::Bool(_)) => Some(flag),
            (DataType::Timestamp, time @ Self::Timestamp(_)) => Some(time),
            (DataType::Timestamp, _) | (_, Self::Timestamp(_) | Self::List(_) | Self::Struct(_)) => {
                return Err(ErrorCode::InvalidCast.into());
            }
            (_, Self::Bool(flag)) => return Self::Int(flag.into()).cast(target),
            (DataType::Bool, number) => number.as_float().map(|number| Self::Bool(number != 0.0)),
            (DataType::Float, number) => number.as_float().map(Self::Float),
            (DataType::Int, number @ Self::Int(_)) => Some(number),
            (DataType::Int, Self::Float(number)) => number.to_i64().map(Self::Int),
            (DataType::Int, Self::Decimal(number)) => number.trunc().to_i64().map(Self::Int),
            (DataType::Decimal, Self::Float(number)) => number.to_string().parse().ok().map(Self::Decimal),
            (DataType::Decimal, number) => number.as_decimal().map(Self::Decimal),
        };
        cast.ok_or_else(|| ErrorCode::CastFailed.into())
    }

    /// Orders two values. Returns `None` if one is absent, or if they have no common type.
    pub(crate) fn compare(&self, other: &Value<'_>) -> Option<Ordering> {
        match (self, other) {
            (Self::Int(left), Value::Int(right)) => Some(left.cmp(right)),
            (Self::Text(left), Value::Text(right)) => Some(left.as_ref().cmp(right.as_ref())),
            (Self::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
            (Self::Timestamp(left), Value::Timestamp(right)) => Some(left.unix_ns().cmp(&right.unix_ns())),
            (Self::Text(text), Value::Bool(right)) => Some(parse_bool(text)?.cmp(right)),
            (Self::Text(text), Value::Timestamp(_)) => {
                Self::Timestamp(Timestamp::parse(text.trim())?).compare(other)
            }
            (Self::Text(text), _) => Self::parse_number(text.trim())?.compare(other),
            (_, Value::Text(_)) => other.compare(self).map(Ordering::reverse),
            (Self::Float(_), _) | (_, Value::Float(_)) => self.as_float()?.partial_cmp(&other.as_float()?),
            _ => Some(self.as_decimal()?.cmp(&other.as_decimal()?)),
        }
    }

    /// Tests equality; `None` is unknown. Values without a common type are different.
    pub(crate) fn equals(&self, other: &Value<'_>) -> Option<bool> {
        let same = |a: &Value<'_>, b: &Value<'_>| a.equals(b).unwrap_or(a.is_absent() && b.is_absent());
        match (self, other) {
            (Self::Missing | Self::Null, _) | (_, Value::Missing | Value::Null) => None,
            (Self::Text(left), Value::Text(right)) => Some(left == right),
            (Self::Text(text), _) if text.is_empty() => None,
            (_, Value::Text(text)) if text.is_empty() => None,
            (Self::List(left), Value::List(right)) => {
                Some(left.len() == right.len() && left.iter().zip(right.iter()).all(|(a, b)| same(a, b)))
            }
            (Self::Struct(left), Value::Struct(right)) => {
                let is_in_right = |name: &str, a| right.iter().any(|(key, b)| key == name && same(a, b));
                Some(left.len() == right.len() && left.iter().all(|(name, a)| is_in_right(name, a)))
            }
            _ => Some(self.compare(other) == Some(Ordering::Equal)),
        }
    }

    /// Applies a binary operator. The result has the wider type, in the order INT, DECIMAL, FLOAT.
    pub(crate) fn apply(self, operator: Arithmetic, other: Self) -> Result<Self> {
        if operator == Arithmetic::Concatenate {
            let text = |value: Self| value.cast(DataType::Text)?.into_text();
            let joined = text(self)?.zip(text(other)?).map(|(left, right)| left.into_owned() + &right);
            return Ok(joined.map_or(Self::Null, |joined| Self::Text(joined.into())));
        }
        let (left, right) = (self.to_number()?, other.to_number()?);
        if left.is_absent() || right.is_absent() {
            return Ok(Self::Null);
        }
        let divides = matches!(operator, Arithmetic::Divide | Arithmetic::Remainder);
        if divides && right.equals(&Value::Int(0)) == Some(true) {
            return Err(SelectError::new(ErrorCode::EvaluatorInvalidArguments, "Division by zero."));
        }
        let result = match (&left, &right) {
            (Value::Int(left), Value::Int(right)) => operator.of_integers(*left, *right).map(Self::Int),
            (Value::Float(_), _) | (_, Value::Float(_)) => {
                left.as_float().zip(right.as_float()).map(|(a, b)| Self::Float(operator.of_floats(a, b)))
            }
            _ => {
                let operands = left.as_decimal().zip(right.as_decimal());
                operands.and_then(|(a, b)| operator.of_decimals(a, b)).map(Self::Decimal)
            }
        };
        result.ok_or_else(|| ErrorCode::IntegerOverflow.into())
    }

    /// Writes the value as JSON. NaN and the infinities, which JSON lacks, become `null`.
    pub(crate) fn write_json(&self, out: &mut impl fmt::Write) -> fmt::Result {
        match self {
            Self::Missing | Self::Null => out.write_str("null"),
            Self::Float(number) if !number.is_finite() => out.write_str("null"),
            Self::Text(text) => write_json_string(text, out),
            Self::Timestamp(time) => write!(out, "\"{time}\""),
            other => write!(out, "{other}"),
        }
    }
}

impl Arithmetic {
    fn of_integers(self, left: i64, right: i64) -> Option<i64> {
        match self {
            Self::Add => left.checked_add(right),
            Self::Subtract => left.checked_sub(right),
            Self::Multiply => left.checked_mul(right),
            Self::Divide => left.checked_div(right),
            _ => left.checked_rem(right),
        }
    }

    fn of_decimals(self, left: Decimal, right: Decimal) -> Option<Decimal> {
        match self {
            Self::Add => left.checked_add(right),
            Self::Subtract => left.checked_sub(right),
            Self::Multiply => left.checked_mul(right),
            Self::Divide => left.checked_div(right).map(|quotient| quotient.normalize()),
            _ => left.checked_rem(right),
        }
    }

    fn of_floats(self, left: f64, right: f64) -> f64 {
        match self {
            Self::Add => left + right,
            Self::Subtract => left - right,
            Self::Multiply => left * right,
            Self::Divide => left / right,
            _ => left % right,
        }
    }
}

fn parse_bool(text: &str) -> Option<bool> {
    [("true", true), ("false", false), ("1", true), ("0", false)]
        .into_iter()
        .find_map(|(word, flag)| word.eq_ignore_ascii_case(text.trim()).then_some(flag))
}

pub(crate) fn write_json_string(mut text: &str, out: &mut impl fmt::Write) -> fmt::Result {
    out.write_char('"')?;
    while let Some(at) = text.bytes().position(|byte| matches!(byte, ..b' ' | b'"' | b'\\')) {
        out.write_str(&text[..at])?;
        match text.as_bytes()[at] {
            b'\n' => out.write_str("\\n"),
            b'\r' => out.write_str("\\r"),
            b'\t' => out.write_str("\\t"),
            byte @ (b'"' | b'\\') => write!(out, "\\{}", char::from(byte)),
            byte => write!(out, "\\u{byte:04x}"),
        }?;
        text = &text[at + 1..];
    }
    out.write_str(text)?;
    out.write_char('"')
}

/// The form of a value in CSV output and in a CAST to STRING. Lists and structures are JSON.
impl fmt::Display for Value<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing | Self::Null => Ok(()),
            Self::Bool(flag) => flag.fmt(out),
            Self::Int(number) => number.fmt(out),
            Self::Float(number) => write!(out, "{number:?}"),
            Self::Decimal(number) => number.fmt(out),
            Self::Text(text) => out.write_str(text),
            Self::Timestamp(time) => time.fmt(out),
            Self::List(items) => {
                out.write_str("[")?;
                for (index, item) in items.iter().enumerate() {
                    out.write_str(if index > 0 { "," } else { "" })?;
                    item.write_json(out)?;
                }
                out.write_str("]")
            }
            Self::Struct(fields) => {
                out.write_str("{")?;
                for (index, (name, value)) in fields.iter().enumerate() {
                    out.write_str(if index > 0 { "," } else { "" })?;
                    write_json_string(name, out)?;
                    out.write_str(":")?;
                    value.write_json(out)?;
                }
                out.write_str("}")
            }
        }
    }
}
