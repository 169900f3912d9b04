//! Evaluates expressions on one record, with SQL's three-valued logic.

use std::cmp::Ordering;

use stria_s3::ErrorCode;

use super::{Comparison, Expr, Step};
use crate::{
    error::{Result, SelectError},
    input::csv::CsvRecord,
    timestamp::Timestamp,
    value::Value,
};

/// One record of the input.
#[derive(Clone, Copy)]
pub(crate) enum Record<'a> {
    Csv(&'a CsvRecord<'a>),
    /// A JSON value or a Parquet row.
    Value(&'a Value<'a>),
}

/// Everything that an expression can refer to.
pub(crate) struct Scope<'a> {
    pub(crate) record: Record<'a>,
    pub(crate) columns: &'a [Vec<Step>],
    /// The results of the aggregates; empty until the input has ended.
    pub(crate) aggregates: &'a [Value<'a>],
    /// The value of UTCNOW(), which is the same for all records.
    pub(crate) now: Timestamp,
}

fn from_truth<'a>(truth: Option<bool>) -> Value<'a> {
    truth.map_or(Value::Null, Value::Bool)
}

/// Evaluates OR if `decisive` is true, and AND if it is false. Stops at the first decisive term.
fn connect(terms: impl Iterator<Item = Result<Option<bool>>>, decisive: bool) -> Result<Option<bool>> {
    let mut result = Some(!decisive);
    for term in terms {
        match term? {
            Some(truth) if truth == decisive => return Ok(Some(decisive)),
            Some(_) => {}
            None => result = None,
        }
    }
    Ok(result)
}

impl Comparison {
    fn test(self, left: &Value<'_>, right: &Value<'_>) -> Option<bool> {
        match self {
            Self::Equal => left.equals(right),
            Self::NotEqual => left.equals(right).map(|is_equal| !is_equal),
            Self::Less => left.compare(right).map(Ordering::is_lt),
            Self::LessOrEqual => left.compare(right).map(Ordering::is_le),
            Self::Greater => left.compare(right).map(Ordering::is_gt),
            Self::GreaterOrEqual => left.compare(right).map(Ordering::is_ge),
        }
    }
}

impl<'a> Scope<'a> {
    pub(crate) fn truth(&self, expr: &'a Expr) -> Result<Option<bool>> {
        self.eval(expr)?.to_truth()
    }

    pub(crate) fn eval(&self, expr: &'a Expr) -> Result<Value<'a>> {
        Ok(match expr {
            Expr::Literal(value) => value.borrowed(),
            Expr::Column(column) => match self.record {
                Record::Csv(record) => record.column(*column),
                Record::Value(value) => follow(value, &self.columns[*column])?,
            },
            Expr::Aggregate(index) => self.aggregates[*index].borrowed(),
            Expr::List(items) => {
                Value::List(items.iter().map(|item| self.eval(item)).collect::<Result<Vec<_>>>()?.into())
            }
            Expr::Not(inner) => from_truth(self.truth(inner)?.map(|truth| !truth)),
            Expr::And(terms) => from_truth(connect(terms.iter().map(|term| self.truth(term)), false)?),
            Expr::Or(terms) => from_truth(connect(terms.iter().map(|term| self.truth(term)), true)?),
            Expr::Arithmetic(first, rest) => {
                rest.iter().try_fold(self.eval(first)?, |left, (operator, right)| {
                    left.apply(*operator, self.eval(right)?)
                })?
            }
            Expr::Compare(comparison, operands) => {
                from_truth(comparison.test(&self.eval(&operands[0])?, &self.eval(&operands[1])?))
            }
            Expr::Between(operands) => {
                let value = self.eval(&operands[0])?;
                let bounds =
                    [(Comparison::GreaterOrEqual, &operands[1]), (Comparison::LessOrEqual, &operands[2])];
                let tests = bounds
                    .into_iter()
                    .map(|(comparison, bound)| Ok(comparison.test(&value, &self.eval(bound)?)));
                from_truth(connect(tests, false)?)
            }
            Expr::In(operands) => from_truth(contains(&self.eval(&operands[1])?, &self.eval(&operands[0])?)?),
            Expr::Like(value, pattern) => {
                from_truth(self.eval(value)?.into_text()?.map(|text| pattern.matches(&text)))
            }
            Expr::IsNull(inner) => Value::Bool(self.eval(inner)?.is_absent()),
            Expr::IsMissing(inner) => Value::Bool(matches!(self.eval(inner)?, Value::Missing)),
            Expr::Cast(inner, target) => self.eval(inner)?.cast(*target)?,
            Expr::Case { operand, branches, otherwise } => {
                let operand = operand.as_ref().map(|operand| self.eval(operand)).transpose()?;
                for (condition, result) in branches {
                    let applies = match &operand {
                        Some(operand) => operand.equals(&self.eval(condition)?),
                        None => self.truth(condition)?,
                    };
                    if applies == Some(true) {
                        return self.eval(result);
                    }
                }
                self.eval(otherwise)?
            }
            Expr::Call(function, arguments) => function.call(arguments, self)?,
        })
    }
}

fn contains(list: &Value<'_>, value: &Value<'_>) -> Result<Option<bool>> {
    match list {
        Value::List(items) => connect(items.iter().map(|item| Ok(value.equals(item))), true),
        Value::Missing | Value::Null => Ok(None),
        _ => Err(SelectError::new(ErrorCode::IncorrectSqlFunctionArgumentType, "IN needs a list.")),
    }
}

/// Returns the value at `path`, or MISSING.
fn follow<'a>(mut value: &'a Value<'a>, path: &[Step]) -> Result<Value<'a>> {
    for step in path {
        let next = match (step, value) {
            (Step::Field(name), Value::Struct(fields)) => {
                let mut matching = fields.iter().filter(|(key, _)| name.matches(key));
                let first = matching.next();
                if !name.is_quoted && matching.next().is_some() {
                    return Err(ErrorCode::AmbiguousFieldName.into());
                }
                first.map(|(_, value)| value)
            }
            (Step::Index(index), Value::List(items)) => {
                usize::try_from(*index).ok().and_then(|at| items.get(at))
            }
            _ => None,
        };
        let Some(next) = next else { return Ok(Value::Missing) };
        value = next;
    }
    Ok(value.borrowed())
}
