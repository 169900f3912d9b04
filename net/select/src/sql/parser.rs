//! Parses a SELECT statement, and resolves its paths against the table alias.

use stria_s3::ErrorCode;

use super::{
    AggregateKind, Expr, Name, Query, Step,
    lexer::{Token, error_at, tokenize},
};
use crate::{
    error::{Result, SelectError},
    value::Value,
};

/// Keywords that cannot be the unquoted name of a column or an alias.
const RESERVED: [&str; 31] = [
    "AND", "AS", "BETWEEN", "BY", "CASE", "CAST", "DISTINCT", "ELSE", "END", "ESCAPE", "FALSE", "FOR",
    "FROM", "GROUP", "HAVING", "IN", "IS", "JOIN", "LIKE", "LIMIT", "MISSING", "NOT", "NULL", "OR", "ORDER",
    "SELECT", "THEN", "TRUE", "UNION", "WHEN", "WHERE",
];

/// Keywords of clauses that S3 Select lacks.
const UNSUPPORTED: [&str; 6] = ["DISTINCT", "GROUP", "HAVING", "JOIN", "ORDER", "UNION"];

/// Maximum number of steps in the path of the FROM clause.
const FROM_STEPS_MAX: usize = 64;

pub(super) struct Parser<'s> {
    sql: &'s str,
    tokens: Vec<(Token, usize)>,
    at: usize,
    pub(super) depth: usize,
    pub(super) columns: Vec<Vec<Step>>,
    pub(super) aggregates: Vec<(AggregateKind, Expr)>,
    pub(super) allows_aggregate: bool,
    /// Number of the columns so far that are arguments of aggregates.
    pub(super) aggregated_columns: usize,
}

/// Parses `sql`. If `is_json`, the FROM clause may have a path, and an alias on its own means the
/// whole record.
pub(crate) fn parse(sql: &str, is_json: bool) -> Result<Query> {
    let mut parser = Parser {
        sql,
        tokens: tokenize(sql)?,
        at: 0,
        depth: 0,
        columns: Vec::new(),
        aggregates: Vec::new(),
        allows_aggregate: true,
        aggregated_columns: 0,
    };
    parser.expect_keyword("SELECT")?;
    let star_alias = parser.star()?;
    let projection = if star_alias.is_some() { None } else { Some(parser.projection()?) };
    if !parser.take_keyword("FROM") {
        return Err(parser.error(ErrorCode::ParseSelectMissingFrom, "Expected FROM"));
    }
    let (from, aliases) = parser.table(is_json)?;
    parser.allows_aggregate = false;
    let filter = if parser.take_keyword("WHERE") { Some(parser.expression()?) } else { None };
    let limit = if parser.take_keyword("LIMIT") { parser.limit()? } else { u64::MAX };
    parser.take_symbol(";");
    if *parser.peek(0) != Token::End {
        return Err(parser.error(ErrorCode::ParseUnexpectedToken, "Expected the end of the statement"));
    }
    let is_alias = |name: &Name| aliases.iter().any(|alias| name.matches(alias));
    if star_alias.flatten().is_some_and(|name| !is_alias(&name)) {
        return Err(ErrorCode::InvalidTableAlias.into());
    }
    let Parser { mut columns, aggregates, .. } = parser;
    for path in &mut columns {
        if matches!(&path[0], Step::Field(name) if is_alias(name)) && (is_json || path.len() > 1) {
            path.remove(0);
        }
    }
    Ok(Query { projection, from, filter, limit, columns, aggregates })
}

impl Parser<'_> {
    pub(super) fn peek(&self, ahead: usize) -> &Token {
        self.tokens.get(self.at + ahead).map_or(&Token::End, |(token, _)| token)
    }

    /// Skips a token, which must not be [`Token::End`].
    pub(super) fn advance(&mut self) {
        self.at += 1;
    }

    /// Makes an error about the next token.
    pub(super) fn error(&self, code: ErrorCode, problem: &str) -> SelectError {
        let offset = self.tokens[self.at].1;
        match UNSUPPORTED.into_iter().find(|word| self.is_keyword(0, word)) {
            Some(word) => {
                error_at(self.sql, offset, ErrorCode::ParseUnsupportedSyntax, &format!("Unsupported {word}"))
            }
            None => error_at(self.sql, offset, code, problem),
        }
    }

    pub(super) fn is_keyword(&self, ahead: usize, word: &str) -> bool {
        matches!(self.peek(ahead), Token::Name(name) if !name.is_quoted && name.matches(word))
    }

    pub(super) fn is_symbol(&self, ahead: usize, symbol: &'static str) -> bool {
        *self.peek(ahead) == Token::Symbol(symbol)
    }

    pub(super) fn take_keyword(&mut self, word: &str) -> bool {
        let is_next = self.is_keyword(0, word);
        self.at += usize::from(is_next);
        is_next
    }

    pub(super) fn take_symbol(&mut self, symbol: &'static str) -> bool {
        let is_next = self.is_symbol(0, symbol);
        self.at += usize::from(is_next);
        is_next
    }

    /// Takes one of the keywords in `options`, and returns its meaning.
    pub(super) fn take_one_of<T: Copy>(&mut self, options: &[(&str, T)]) -> Option<T> {
        options.iter().find(|(word, _)| self.take_keyword(word)).map(|(_, meaning)| *meaning)
    }

    pub(super) fn expect_keyword(&mut self, word: &str) -> Result<()> {
        match self.take_keyword(word) {
            true => Ok(()),
            false => Err(self.error(ErrorCode::ParseExpectedKeyword, &format!("Expected {word}"))),
        }
    }

    pub(super) fn expect_symbol(&mut self, symbol: &'static str) -> Result<()> {
        match self.take_symbol(symbol) {
            true => Ok(()),
            false => Err(self.error(ErrorCode::ParseExpectedTokenType, &format!("Expected '{symbol}'"))),
        }
    }

    /// Takes an identifier that is not a reserved word.
    pub(super) fn take_identifier(&mut self) -> Option<Name> {
        let Token::Name(name) = self.peek(0) else { return None };
        let is_free = name.is_quoted || !RESERVED.iter().any(|word| name.matches(word));
        let name = is_free.then(|| name.clone())?;
        self.advance();
        Some(name)
    }

    /// Parses the steps that follow the first name of a path.
    pub(super) fn steps(&mut self) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        loop {
            let is_bracket = self.take_symbol("[");
            if !is_bracket && !self.take_symbol(".") {
                return Ok(steps);
            }
            steps.push(match (is_bracket, self.peek(0)) {
                (true, Token::Symbol("*")) => Step::AllItems,
                (true, Token::Literal(Value::Int(index))) => Step::Index(index.unsigned_abs()),
                (true, Token::Literal(Value::Text(key))) => {
                    Step::Field(Name { text: key.to_string(), is_quoted: true })
                }
                (false, Token::Symbol("*")) => Step::AllFields,
                (false, Token::Name(name)) => Step::Field(name.clone()),
                _ => return Err(self.error(ErrorCode::ParseInvalidPathComponent, "Invalid path component")),
            });
            self.advance();
            if is_bracket {
                self.expect_symbol("]")?;
            }
        }
    }

    /// Parses `*` or `alias.*`. The inner option is the alias.
    fn star(&mut self) -> Result<Option<Option<Name>>> {
        let alias = match self.peek(0) {
            Token::Symbol("*") => None,
            Token::Name(name) if self.is_symbol(1, ".") && self.is_symbol(2, "*") => Some(name.clone()),
            _ => return Ok(None),
        };
        self.at += if alias.is_some() { 3 } else { 1 };
        if self.is_symbol(0, ",") {
            return Err(ErrorCode::ParseAsteriskIsNotAloneInSelectList.into());
        }
        Ok(Some(alias))
    }

    fn projection(&mut self) -> Result<Vec<(String, Expr)>> {
        let mut fields = Vec::new();
        while fields.is_empty() || self.take_symbol(",") {
            if self.is_symbol(0, "*") {
                return Err(ErrorCode::ParseAsteriskIsNotAloneInSelectList.into());
            }
            let expr = self.expression()?;
            let last_step =
                if let Expr::Column(column) = expr { self.columns[column].last().cloned() } else { None };
            let name = match (self.alias()?, last_step) {
                (Some(name), _) | (None, Some(Step::Field(name))) => name.text,
                _ => format!("_{}", fields.len() + 1),
            };
            fields.push((name, expr));
        }
        if !self.aggregates.is_empty() && self.aggregated_columns < self.columns.len() {
            let message = "A query with aggregates cannot select a column outside them.";
            return Err(SelectError::new(ErrorCode::UnsupportedSqlStructure, message));
        }
        Ok(fields)
    }

    fn alias(&mut self) -> Result<Option<Name>> {
        let is_required = self.take_keyword("AS");
        match self.take_identifier() {
            None if is_required => {
                Err(self.error(ErrorCode::ParseExpectedIdentForAlias, "Expected an alias"))
            }
            alias => Ok(alias),
        }
    }

    /// Parses the FROM clause. Returns its path, and the names that refer to a record.
    fn table(&mut self, is_json: bool) -> Result<(Vec<Step>, Vec<String>)> {
        if !self.take_keyword("S3Object") {
            return Err(self.error(ErrorCode::InvalidDataSource, "Expected S3Object"));
        }
        let mut path = self.steps()?;
        // The object is an array of its top-level values, so the first wildcard changes nothing.
        if path.first() == Some(&Step::AllItems) {
            path.remove(0);
        }
        if !is_json && !path.is_empty() || path.len() > FROM_STEPS_MAX {
            let message = "A path in the FROM clause needs JSON input, and has at most 64 steps.";
            return Err(SelectError::new(ErrorCode::UnsupportedSqlStructure, message));
        }
        let aliases = match (self.alias()?, path.last()) {
            (Some(alias), _) => vec![alias.text],
            (None, Some(Step::Field(name))) => vec![name.text.clone()],
            (None, _) if is_json => vec!["S3Object".to_owned(), "_1".to_owned()],
            (None, _) => vec!["S3Object".to_owned()],
        };
        if self.is_symbol(0, ",") {
            return Err(self.error(ErrorCode::ParseUnsupportedSyntax, "Unsupported join"));
        }
        Ok((path, aliases))
    }

    fn limit(&mut self) -> Result<u64> {
        match *self.peek(0) {
            Token::Literal(Value::Int(limit)) => {
                self.advance();
                Ok(limit.unsigned_abs())
            }
            Token::Symbol("-") => Err(ErrorCode::EvaluatorNegativeLimit.into()),
            _ => Err(self.error(ErrorCode::ParseExpectedNumber, "Expected an integer")),
        }
    }
}
