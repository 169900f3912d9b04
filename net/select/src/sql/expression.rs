//! Parses expressions by operator precedence (Pratt, "Top down operator precedence", 1973).

use stria_s3::ErrorCode;

use super::{
    AggregateKind, Comparison, Expr, Function, LikePattern, Name, Step, functions::TrimSide, lexer::Token,
    parser::Parser,
};
use crate::{
    error::Result,
    timestamp::DatePart,
    value::{Arithmetic, DataType, Value},
};

/// Maximum nesting of an expression.
const DEPTH_MAX: usize = 64;

/// How tightly an operator binds, from the loosest to the tightest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    Lowest,
    Or,
    And,
    Not,
    Equality,
    Ordering,
    Predicate,
    Concatenation,
    Sum,
    Product,
    Sign,
}

#[derive(Clone, Copy)]
enum Infix {
    Or,
    And,
    Compare(Comparison),
    Arithmetic(Arithmetic),
    Is,
    /// BETWEEN, IN or LIKE, perhaps after NOT.
    Predicate,
}

const TYPES: [(&str, DataType); 15] = [
    ("BOOL", DataType::Bool),
    ("BOOLEAN", DataType::Bool),
    ("INT", DataType::Int),
    ("INTEGER", DataType::Int),
    ("BIGINT", DataType::Int),
    ("SMALLINT", DataType::Int),
    ("FLOAT", DataType::Float),
    ("REAL", DataType::Float),
    ("DOUBLE", DataType::Float),
    ("DECIMAL", DataType::Decimal),
    ("NUMERIC", DataType::Decimal),
    ("STRING", DataType::Text),
    ("VARCHAR", DataType::Text),
    ("CHAR", DataType::Text),
    ("TIMESTAMP", DataType::Timestamp),
];

/// The first six are units of time.
const DATE_PARTS: [(&str, DatePart); 8] = [
    ("YEAR", DatePart::Year),
    ("MONTH", DatePart::Month),
    ("DAY", DatePart::Day),
    ("HOUR", DatePart::Hour),
    ("MINUTE", DatePart::Minute),
    ("SECOND", DatePart::Second),
    ("TIMEZONE_HOUR", DatePart::TimezoneHour),
    ("TIMEZONE_MINUTE", DatePart::TimezoneMinute),
];

fn negated_if(is_negated: bool, expr: Expr) -> Expr {
    if is_negated { Expr::Not(Box::new(expr)) } else { expr }
}

impl Parser<'_> {
    pub(super) fn expression(&mut self) -> Result<Expr> {
        self.operand(Precedence::Lowest)
    }

    /// Parses an expression whose operators bind more tightly than `outer`.
    fn operand(&mut self, outer: Precedence) -> Result<Expr> {
        let depth = self.depth;
        self.descend()?;
        let mut left = self.prefix()?;
        while let Some((infix, precedence)) = self.peek_infix().filter(|(_, precedence)| *precedence > outer)
        {
            left = self.infix(left, infix, precedence)?;
        }
        self.depth = depth;
        Ok(left)
    }

    fn descend(&mut self) -> Result<()> {
        self.depth += 1;
        match self.depth > DEPTH_MAX {
            true => Err(self.error(ErrorCode::UnsupportedSqlStructure, "More than 64 levels of nesting")),
            false => Ok(()),
        }
    }

    fn peek_infix(&self) -> Option<(Infix, Precedence)> {
        let is_predicate = |ahead| ["BETWEEN", "IN", "LIKE"].iter().any(|word| self.is_keyword(ahead, word));
        Some(match self.peek(0) {
            Token::Symbol("=") => (Infix::Compare(Comparison::Equal), Precedence::Equality),
            Token::Symbol("<>" | "!=") => (Infix::Compare(Comparison::NotEqual), Precedence::Equality),
            Token::Symbol("<") => (Infix::Compare(Comparison::Less), Precedence::Ordering),
            Token::Symbol("<=") => (Infix::Compare(Comparison::LessOrEqual), Precedence::Ordering),
            Token::Symbol(">") => (Infix::Compare(Comparison::Greater), Precedence::Ordering),
            Token::Symbol(">=") => (Infix::Compare(Comparison::GreaterOrEqual), Precedence::Ordering),
            Token::Symbol("||") => (Infix::Arithmetic(Arithmetic::Concatenate), Precedence::Concatenation),
            Token::Symbol("+") => (Infix::Arithmetic(Arithmetic::Add), Precedence::Sum),
            Token::Symbol("-") => (Infix::Arithmetic(Arithmetic::Subtract), Precedence::Sum),
            Token::Symbol("*") => (Infix::Arithmetic(Arithmetic::Multiply), Precedence::Product),
            Token::Symbol("/") => (Infix::Arithmetic(Arithmetic::Divide), Precedence::Product),
            Token::Symbol("%") => (Infix::Arithmetic(Arithmetic::Remainder), Precedence::Product),
            _ if self.is_keyword(0, "OR") => (Infix::Or, Precedence::Or),
            _ if self.is_keyword(0, "AND") => (Infix::And, Precedence::And),
            _ if self.is_keyword(0, "IS") => (Infix::Is, Precedence::Equality),
            _ if is_predicate(usize::from(self.is_keyword(0, "NOT"))) => {
                (Infix::Predicate, Precedence::Predicate)
            }
            _ => return None,
        })
    }

    fn infix(&mut self, mut left: Expr, infix: Infix, precedence: Precedence) -> Result<Expr> {
        if !matches!(infix, Infix::Predicate) {
            self.advance();
        }
        match (infix, &mut left) {
            (Infix::Or, Expr::Or(terms)) | (Infix::And, Expr::And(terms)) => {
                terms.push(self.operand(precedence)?)
            }
            (Infix::Arithmetic(operator), Expr::Arithmetic(_, rest)) => {
                rest.push((operator, self.operand(precedence)?));
            }
            _ => return self.nest(left, infix, precedence),
        }
        Ok(left)
    }

    /// Makes `left` the first operand of a new node.
    fn nest(&mut self, left: Expr, infix: Infix, precedence: Precedence) -> Result<Expr> {
        let expr = match infix {
            Infix::Or => Expr::Or(vec![left, self.operand(precedence)?]),
            Infix::And => Expr::And(vec![left, self.operand(precedence)?]),
            Infix::Compare(comparison) => {
                Expr::Compare(comparison, Box::new([left, self.operand(precedence)?]))
            }
            Infix::Arithmetic(operator) => {
                Expr::Arithmetic(Box::new(left), vec![(operator, self.operand(precedence)?)])
            }
            Infix::Is => {
                let is_negated = self.take_keyword("NOT");
                negated_if(is_negated, self.is_test(left)?)
            }
            Infix::Predicate => {
                let is_negated = self.take_keyword("NOT");
                negated_if(is_negated, self.predicate(left)?)
            }
        };
        self.descend()?;
        Ok(expr)
    }

    fn is_test(&mut self, left: Expr) -> Result<Expr> {
        if self.take_keyword("MISSING") {
            return Ok(Expr::IsMissing(Box::new(left)));
        }
        if let Some(flag) = self.take_one_of(&[("TRUE", true), ("FALSE", false)]) {
            let equal = Expr::Compare(Comparison::Equal, Box::new([left, Expr::Literal(Value::Bool(flag))]));
            return Ok(Expr::Call(Function::Coalesce, vec![equal, Expr::Literal(Value::Bool(false))]));
        }
        self.expect_keyword("NULL")?;
        Ok(Expr::IsNull(Box::new(left)))
    }

    fn predicate(&mut self, left: Expr) -> Result<Expr> {
        if self.take_keyword("BETWEEN") {
            let low = self.operand(Precedence::Predicate)?;
            self.expect_keyword("AND")?;
            return Ok(Expr::Between(Box::new([left, low, self.operand(Precedence::Predicate)?])));
        }
        if self.take_keyword("IN") {
            let list =
                if self.take_symbol("(") { self.list(")")? } else { self.operand(Precedence::Predicate)? };
            return Ok(Expr::In(Box::new([left, list])));
        }
        self.expect_keyword("LIKE")?;
        let mut arguments = vec![self.operand(Precedence::Predicate)?];
        if self.take_keyword("ESCAPE") {
            arguments.push(self.operand(Precedence::Predicate)?);
        }
        let pattern = match &arguments[..] {
            [Expr::Literal(Value::Text(pattern))] => LikePattern::new(pattern, None)?,
            [Expr::Literal(Value::Text(pattern)), Expr::Literal(Value::Text(escape))] => {
                LikePattern::new(pattern, Some(escape))?
            }
            _ => {
                arguments.insert(0, left);
                return Ok(Expr::Call(Function::Like, arguments));
            }
        };
        Ok(Expr::Like(Box::new(left), pattern))
    }

    /// Parses expressions that are separated by commas, and the symbol `close`.
    fn arguments(&mut self, close: &'static str) -> Result<Vec<Expr>> {
        let mut items = Vec::new();
        while !self.take_symbol(close) {
            if !items.is_empty() && !self.take_symbol(",") {
                return Err(
                    self.error(ErrorCode::ParseExpectedTokenType, &format!("Expected ',' or '{close}'"))
                );
            }
            items.push(self.expression()?);
        }
        Ok(items)
    }

    /// Parses the items of a list. A list of constants is built once, not for each record.
    fn list(&mut self, close: &'static str) -> Result<Expr> {
        let items = self.arguments(close)?;
        let constant = |item: &Expr| if let Expr::Literal(value) = item { Some(value.clone()) } else { None };
        let constants: Option<Vec<_>> = items.iter().map(constant).collect();
        Ok(constants.map_or(Expr::List(items), |values| Expr::Literal(Value::List(values.into()))))
    }

    fn prefix(&mut self) -> Result<Expr> {
        if let Token::Literal(value) = self.peek(0).clone() {
            self.advance();
            return Ok(Expr::Literal(value));
        }
        if let Some(flag) = self.take_one_of(&[("TRUE", true), ("FALSE", false)]) {
            return Ok(Expr::Literal(Value::Bool(flag)));
        }
        if let Some(is_null) = self.take_one_of(&[("NULL", true), ("MISSING", false)]) {
            return Ok(Expr::Literal(if is_null { Value::Null } else { Value::Missing }));
        }
        for (symbol, operator) in [("-", Arithmetic::Subtract), ("+", Arithmetic::Add)] {
            if self.take_symbol(symbol) {
                let zero = Box::new(Expr::Literal(Value::Int(0)));
                return Ok(Expr::Arithmetic(zero, vec![(operator, self.operand(Precedence::Sign)?)]));
            }
        }
        if self.take_symbol("(") {
            let inner = self.expression()?;
            return self.expect_symbol(")").map(|()| inner);
        }
        if self.take_symbol("[") {
            return self.list("]");
        }
        if self.take_keyword("NOT") {
            return Ok(Expr::Not(Box::new(self.operand(Precedence::Not)?)));
        }
        if self.take_keyword("CASE") {
            return self.case();
        }
        if self.take_keyword("CAST") {
            return self.cast();
        }
        match self.take_identifier() {
            Some(name) if !name.is_quoted && self.take_symbol("(") => {
                self.call(&name.text.to_ascii_uppercase())
            }
            Some(name) => self.column(name),
            None => Err(self.error(ErrorCode::ParseExpectedExpression, "Expected an expression")),
        }
    }

    fn column(&mut self, first: Name) -> Result<Expr> {
        let mut path = self.steps()?;
        if path.iter().any(|step| matches!(step, Step::AllFields | Step::AllItems)) {
            return Err(ErrorCode::ParseInvalidContextForWildcardInSelectList.into());
        }
        path.insert(0, Step::Field(first));
        self.columns.push(path);
        Ok(Expr::Column(self.columns.len() - 1))
    }

    fn case(&mut self) -> Result<Expr> {
        let operand = if self.is_keyword(0, "WHEN") { None } else { Some(Box::new(self.expression()?)) };
        self.expect_keyword("WHEN")?;
        let mut branches = Vec::new();
        while branches.is_empty() || self.take_keyword("WHEN") {
            let condition = self.expression()?;
            self.expect_keyword("THEN")?;
            branches.push((condition, self.expression()?));
        }
        let otherwise =
            if self.take_keyword("ELSE") { self.expression()? } else { Expr::Literal(Value::Null) };
        self.expect_keyword("END")?;
        Ok(Expr::Case { operand, branches, otherwise: Box::new(otherwise) })
    }

    fn cast(&mut self) -> Result<Expr> {
        self.expect_symbol("(")?;
        let value = self.expression()?;
        self.expect_keyword("AS")?;
        let target = self.take_one_of(&TYPES);
        let target = target.ok_or_else(|| self.error(ErrorCode::ParseExpectedTypeName, "Expected a type"))?;
        self.expect_symbol(")")?;
        Ok(Expr::Cast(Box::new(value), target))
    }

    fn date_part(&mut self, parts: &[(&str, DatePart)]) -> Result<DatePart> {
        self.take_one_of(parts)
            .ok_or_else(|| self.error(ErrorCode::ParseExpectedDatePart, "Expected a date part"))
    }

    /// Parses a call after its opening parenthesis. `name` is in upper case.
    fn call(&mut self, name: &str) -> Result<Expr> {
        if let Some(kind) = AggregateKind::named(name) {
            return self.aggregate(kind);
        }
        let (function, arity) = match name {
            "CHAR_LENGTH" | "CHARACTER_LENGTH" => (Function::CharLength, 1..=1),
            "COALESCE" => (Function::Coalesce, 1..=usize::MAX),
            "LOWER" => (Function::Lower, 1..=1),
            "NULLIF" => (Function::NullIf, 2..=2),
            "TO_STRING" => (Function::ToString, 2..=2),
            "TO_TIMESTAMP" => (Function::ToTimestamp, 1..=1),
            "UPPER" => (Function::Upper, 1..=1),
            "UTCNOW" => (Function::UtcNow, 0..=0),
            "DATE_ADD" | "DATE_DIFF" => {
                let unit = self.date_part(&DATE_PARTS[..6])?;
                self.expect_symbol(",")?;
                (if name == "DATE_ADD" { Function::DateAdd(unit) } else { Function::DateDiff(unit) }, 2..=2)
            }
            "EXTRACT" => {
                let part = self.date_part(&DATE_PARTS)?;
                self.expect_keyword("FROM")?;
                (Function::Extract(part), 1..=1)
            }
            "SUBSTRING" => return self.substring(),
            "TRIM" => return self.trim(),
            _ => return Err(self.error(ErrorCode::UnsupportedFunction, "Arguments of an unknown function")),
        };
        let arguments = self.arguments(")")?;
        if !arity.contains(&arguments.len()) {
            let problem = format!("Wrong number of arguments for {name}");
            return Err(self.error(ErrorCode::EvaluatorInvalidArguments, &problem));
        }
        Ok(Expr::Call(function, arguments))
    }

    fn substring(&mut self) -> Result<Expr> {
        let mut arguments = vec![self.expression()?];
        if !self.take_symbol(",") {
            self.expect_keyword("FROM")?;
        }
        arguments.push(self.expression()?);
        if self.take_symbol(",") || self.take_keyword("FOR") {
            arguments.push(self.expression()?);
        }
        self.expect_symbol(")")?;
        Ok(Expr::Call(Function::Substring, arguments))
    }

    /// Parses `[[LEADING | TRAILING | BOTH] [characters] FROM] string)`.
    fn trim(&mut self) -> Result<Expr> {
        let sides =
            [("LEADING", TrimSide::Leading), ("TRAILING", TrimSide::Trailing), ("BOTH", TrimSide::Both)];
        let side = self.take_one_of(&sides).unwrap_or(TrimSide::Both);
        self.take_keyword("FROM");
        let first = self.expression()?;
        let arguments = match self.take_keyword("FROM") {
            true => vec![self.expression()?, first],
            false => vec![first, Expr::Literal(Value::Text(" ".into()))],
        };
        self.expect_symbol(")")?;
        Ok(Expr::Call(Function::Trim(side), arguments))
    }

    fn aggregate(&mut self, kind: AggregateKind) -> Result<Expr> {
        if !self.allows_aggregate {
            let problem = "Aggregate in the WHERE clause or in another aggregate";
            return Err(self.error(ErrorCode::UnsupportedSqlStructure, problem));
        }
        let columns_before = self.columns.len();
        self.allows_aggregate = false;
        let argument = match (self.take_symbol("*"), kind) {
            (true, AggregateKind::Count) => Expr::Literal(Value::Bool(true)),
            (true, _) => return Err(ErrorCode::ParseUnsupportedCallWithStar.into()),
            (false, _) => self.expression()?,
        };
        self.allows_aggregate = true;
        self.expect_symbol(")")?;
        self.aggregated_columns += self.columns.len() - columns_before;
        self.aggregates.push((kind, argument));
        Ok(Expr::Aggregate(self.aggregates.len() - 1))
    }
}
