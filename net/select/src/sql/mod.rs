//! The SQL subset of S3 Select: its syntax tree, parser and evaluator.
//!
//! Source: the AWS S3 user guide, "SQL reference for Amazon S3 Select".

mod aggregate;
mod eval;
mod expression;
mod functions;
mod lexer;
mod like;
mod parser;

pub(crate) use aggregate::Accumulator;
pub(crate) use eval::{Record, Scope};
pub(crate) use parser::parse;

use self::{aggregate::AggregateKind, functions::Function, like::LikePattern};
use crate::value::{Arithmetic, DataType, Value};

/// A parsed SELECT statement.
#[derive(Debug)]
pub(crate) struct Query {
    /// The output fields with their names; `None` for `SELECT *`.
    pub(crate) projection: Option<Vec<(String, Expr)>>,
    /// The path from each top-level value of the object to the records.
    pub(crate) from: Vec<Step>,
    pub(crate) filter: Option<Expr>,
    pub(crate) limit: u64,
    /// The paths that [`Expr::Column`] refers to, relative to the record.
    pub(crate) columns: Vec<Vec<Step>>,
    /// The calls that [`Expr::Aggregate`] refers to.
    pub(crate) aggregates: Vec<(AggregateKind, Expr)>,
}

/// An identifier. It is case-sensitive only if it is quoted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Name {
    pub(crate) text: String,
    pub(crate) is_quoted: bool,
}

impl Name {
    pub(crate) fn matches(&self, key: &str) -> bool {
        if self.is_quoted { self.text == key } else { self.text.eq_ignore_ascii_case(key) }
    }
}

/// One step of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Field(Name),
    Index(u64),
    /// `.*`
    AllFields,
    /// `[*]`
    AllItems,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// An expression. Chains of operators are flat, so that their length does not count as depth.
#[derive(Debug)]
pub(crate) enum Expr {
    Literal(Value<'static>),
    Column(usize),
    Aggregate(usize),
    List(Vec<Expr>),
    Not(Box<Expr>),
    And(Vec<Expr>),
    Or(Vec<Expr>),
    /// Operators that are applied from left to right.
    Arithmetic(Box<Expr>, Vec<(Arithmetic, Expr)>),
    Compare(Comparison, Box<[Expr; 2]>),
    /// The value, and the lower and upper bounds.
    Between(Box<[Expr; 3]>),
    /// The value, and an expression that yields a list.
    In(Box<[Expr; 2]>),
    /// LIKE with a constant pattern.
    Like(Box<Expr>, LikePattern),
    IsNull(Box<Expr>),
    IsMissing(Box<Expr>),
    Cast(Box<Expr>, DataType),
    Case {
        operand: Option<Box<Expr>>,
        branches: Vec<(Expr, Expr)>,
        otherwise: Box<Expr>,
    },
    Call(Function, Vec<Expr>),
}
