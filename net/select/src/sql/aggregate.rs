//! The aggregate functions. They skip absent values, and all but COUNT yield NULL without input.

use std::cmp::Ordering;

use stria_s3::ErrorCode;

use crate::{
    error::{Result, SelectError},
    value::{Arithmetic, DataType, Value},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AggregateKind {
    Average,
    Count,
    Maximum,
    Minimum,
    Sum,
}

impl AggregateKind {
    pub(super) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "AVG" => Self::Average,
            "COUNT" => Self::Count,
            "MAX" => Self::Maximum,
            "MIN" => Self::Minimum,
            "SUM" => Self::Sum,
            _ => return None,
        })
    }
}

/// The running state of one aggregate.
pub(crate) struct Accumulator {
    kind: AggregateKind,
    count: i64,
    /// The sum or the extreme so far.
    value: Value<'static>,
}

impl Accumulator {
    pub(crate) fn new(kind: AggregateKind) -> Self {
        Self { kind, count: 0, value: Value::Null }
    }

    pub(crate) fn add(&mut self, value: Value<'_>) -> Result<()> {
        if value.is_absent() {
            return Ok(());
        }
        match self.kind {
            AggregateKind::Count => self.count += 1,
            AggregateKind::Sum | AggregateKind::Average => self.add_to_sum(value.to_number()?)?,
            AggregateKind::Maximum => self.keep_extreme(value, Ordering::Greater)?,
            AggregateKind::Minimum => self.keep_extreme(value, Ordering::Less)?,
        }
        Ok(())
    }

    fn add_to_sum(&mut self, number: Value<'static>) -> Result<()> {
        let number = match (number, self.kind) {
            (Value::Null, _) => return Ok(()),
            // The average of integers is a DECIMAL, and must not overflow where their sum would.
            (integer @ Value::Int(_), AggregateKind::Average) => integer.cast(DataType::Decimal)?,
            (number, _) => number,
        };
        self.count += 1;
        self.value = match std::mem::replace(&mut self.value, Value::Null) {
            Value::Null => number,
            sum => sum.apply(Arithmetic::Add, number)?,
        };
        Ok(())
    }

    fn keep_extreme(&mut self, value: Value<'_>, wanted: Ordering) -> Result<()> {
        let is_better = match value.compare(&self.value) {
            Some(order) => order == wanted,
            None if matches!(value, Value::Float(number) if number.is_nan()) => false,
            None if self.value.is_absent() => true,
            None => {
                let message = "The values of MIN or MAX have types that cannot be compared.";
                return Err(SelectError::new(ErrorCode::IncorrectSqlFunctionArgumentType, message));
            }
        };
        if is_better {
            self.value = value.into_scalar()?;
        }
        Ok(())
    }

    pub(crate) fn finish(self) -> Result<Value<'static>> {
        match self.kind {
            AggregateKind::Count => Ok(Value::Int(self.count)),
            AggregateKind::Average => self.value.apply(Arithmetic::Divide, Value::Int(self.count)),
            _ => Ok(self.value),
        }
    }
}
