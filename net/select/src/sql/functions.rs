//! The scalar functions. Except for COALESCE and NULLIF, an absent argument makes the result NULL.

use std::borrow::Cow;

use stria_s3::ErrorCode;

use super::{Expr, LikePattern, Scope};
use crate::{
    error::{Result, SelectError},
    timestamp::DatePart,
    value::Value,
};

#[derive(Clone, Copy, Debug)]
pub(crate) enum Function {
    CharLength,
    Coalesce,
    DateAdd(DatePart),
    DateDiff(DatePart),
    Extract(DatePart),
    /// LIKE with a pattern that is computed for each record.
    Like,
    Lower,
    NullIf,
    Substring,
    ToString,
    ToTimestamp,
    Trim(TrimSide),
    Upper,
    UtcNow,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum TrimSide {
    Leading,
    Trailing,
    Both,
}

/// Unwraps a converted argument, or returns NULL from the calling function if it is absent.
macro_rules! present {
    ($argument:expr) => {
        match $argument? {
            Some(value) => value,
            None => return Ok(Value::Null),
        }
    };
}

impl Function {
    /// Evaluates a call. The parser has checked the number of arguments.
    pub(super) fn call<'a>(self, arguments: &'a [Expr], scope: &Scope<'a>) -> Result<Value<'a>> {
        let value = |index: usize| scope.eval(&arguments[index]);
        let text = |index| value(index)?.into_text();
        let time = |index| value(index)?.to_timestamp();
        let integer = |index| value(index)?.to_integer();
        let out_of_range =
            || SelectError::new(ErrorCode::EvaluatorInvalidArguments, "A timestamp is out of range.");
        Ok(match self {
            Self::CharLength => Value::Int(present!(text(0)).chars().count() as i64),
            Self::Coalesce => {
                let is_final = |result: &Result<Value<'_>>| !result.as_ref().is_ok_and(Value::is_absent);
                (0..arguments.len()).map(value).find(is_final).unwrap_or(Ok(Value::Null))?
            }
            Self::DateAdd(unit) => {
                Value::Timestamp(present!(time(1)).add(unit, present!(integer(0))).ok_or_else(out_of_range)?)
            }
            Self::DateDiff(unit) => {
                Value::Int(present!(time(0)).until(present!(time(1)), unit).ok_or_else(out_of_range)?)
            }
            Self::Extract(part) => Value::Int(present!(time(0)).extract(part)),
            Self::Like => {
                let escape = if arguments.len() > 2 { Some(present!(text(2))) } else { None };
                let pattern = LikePattern::new(&present!(text(1)), escape.as_deref())?;
                Value::Bool(pattern.matches(&present!(text(0))))
            }
            Self::Lower => Value::Text(present!(text(0)).to_lowercase().into()),
            Self::NullIf => match value(0)? {
                first if first.is_absent() || first.equals(&value(1)?) == Some(true) => Value::Null,
                first => first,
            },
            Self::Substring => {
                let length = if arguments.len() > 2 { Some(present!(integer(2))) } else { None };
                Value::Text(substring(present!(text(0)), present!(integer(1)), length)?)
            }
            Self::ToString => Value::Text(present!(time(0)).format(&present!(text(1)))?.into()),
            Self::ToTimestamp => Value::Timestamp(present!(time(0))),
            Self::Trim(side) => Value::Text(trim(present!(text(0)), &present!(text(1)), side)),
            Self::Upper => Value::Text(present!(text(0)).to_uppercase().into()),
            Self::UtcNow => Value::Timestamp(scope.now),
        })
    }
}

fn slice<'a>(text: Cow<'a, str>, part: impl Fn(&str) -> &str) -> Cow<'a, str> {
    match text {
        Cow::Borrowed(text) => part(text).into(),
        Cow::Owned(text) => part(&text).to_owned().into(),
    }
}

/// Returns the characters at positions `start..start + length`. The first position is 1.
fn substring(text: Cow<'_, str>, start: i64, length: Option<i64>) -> Result<Cow<'_, str>> {
    if length.is_some_and(|length| length < 0) {
        return Err(SelectError::new(
            ErrorCode::EvaluatorInvalidArguments,
            "The length of a SUBSTRING is negative.",
        ));
    }
    let end = length.map_or(i64::MAX, |length| start.saturating_add(length));
    Ok(slice(text, |text| {
        let offset = |position: i64| {
            let index = usize::try_from(position.max(1) - 1).unwrap_or(usize::MAX);
            text.char_indices().nth(index).map_or(text.len(), |(offset, _)| offset)
        };
        &text[offset(start)..offset(end)]
    }))
}

fn trim<'a>(text: Cow<'a, str>, characters: &str, side: TrimSide) -> Cow<'a, str> {
    let is_removed = |character| characters.contains::<char>(character);
    slice(text, |text| match side {
        TrimSide::Leading => text.trim_start_matches(is_removed),
        TrimSide::Trailing => text.trim_end_matches(is_removed),
        TrimSide::Both => text.trim_matches(is_removed),
    })
}
