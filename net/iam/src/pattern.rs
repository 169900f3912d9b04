//! Policy strings with wildcards and variables, and how they match the strings of a request.
//!
//! Invariant: only the document's own `*` and `?` are wildcards; the value of a variable is
//! compared literally. A compiled pattern is about as large as its text. Matching charges its work
//! to the request's budget and allocates no more than the pattern and the matched string take.

use std::borrow::Cow;

use crate::{BucketRange, Budget, Context, Dialect, context::look_up, error::PolicyError, key::Key};

// These bytes never occur in UTF-8, so neither a literal nor a substituted value contains them.
/// Stands for any number of characters (`*`).
const ANY: u8 = 0xFF;
/// Stands for one character (`?`).
const ONE: u8 = 0xFE;
/// Stands for the next variable.
const VARIABLE: u8 = 0xFD;

/// Steps charged for starting a comparison.
const MATCH_STEPS: usize = 20;
/// Steps charged for each move of the wildcard matcher.
const MOVE_STEPS: usize = 3;
/// Steps charged for each byte that is converted to lower case.
const FOLD_STEPS: usize = 16;

/// The special characters that a policy string may contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Syntax {
    /// Whether `*` and `?` are wildcards.
    pub(crate) wildcards: bool,
    /// Whether `${…}` are variables, as in documents of version 2012-10-17.
    pub(crate) variables: bool,
    pub(crate) dialect: Dialect,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Variable {
    key: Key,
    default: Option<Box<str>>,
    /// Whether a key with several values yields its first one, as in MinIO.
    takes_first: bool,
}

/// A policy string with which values of a request are compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pattern {
    /// UTF-8 text in which [`ANY`], [`ONE`] and [`VARIABLE`] mark the special places.
    bytes: Box<[u8]>,
    variables: Box<[Variable]>,
    /// Length of the literal text before the first special place.
    prefix_len: usize,
}

impl Pattern {
    /// Compiles a string of a policy document.
    ///
    /// # Errors
    /// [`PolicyError::Key`] if a variable is not closed or not known.
    pub(crate) fn parse(text: &str, syntax: Syntax) -> Result<Self, PolicyError> {
        let (mut bytes, mut variables) = (Vec::with_capacity(text.len()), Vec::new());
        let mut rest = text;
        loop {
            let (plain, open) = match rest.split_once("${").filter(|_| syntax.variables) {
                Some((plain, open)) => (plain, Some(open)),
                None => (rest, None),
            };
            bytes.extend(plain.bytes().map(|byte| match byte {
                b'*' if syntax.wildcards => ANY,
                b'?' if syntax.wildcards => ONE,
                byte => byte,
            }));
            let Some(open) = open else { break };
            let unclosed = || PolicyError::Key(rest[plain.len()..].into());
            let (inside, after) = open.split_once('}').ok_or_else(unclosed)?;
            if matches!(inside, "*" | "?" | "$") {
                bytes.extend(inside.bytes());
            } else {
                bytes.push(VARIABLE);
                variables.push(variable(inside, syntax.dialect)?);
            }
            rest = after;
        }
        bytes.dedup_by(|next, previous| *next == ANY && *previous == ANY);
        let prefix_len = bytes.iter().take_while(|byte| **byte < VARIABLE).count();
        Ok(Self { bytes: bytes.as_slice().into(), variables: variables.as_slice().into(), prefix_len })
    }

    /// Compiles a string in which `*` and `?` are wildcards and which has no variables.
    pub(crate) fn wildcards(text: &str) -> Self {
        let syntax = Syntax { wildcards: true, variables: false, dialect: Dialect::Aws };
        Self::parse(text, syntax).expect("only variables can be wrong")
    }

    /// Returns the literal text with which every matching string begins.
    pub(crate) fn prefix(&self) -> &[u8] {
        &self.bytes[..self.prefix_len]
    }

    /// Returns whether the pattern has neither wildcards nor variables.
    pub(crate) fn is_fixed(&self) -> bool {
        self.prefix_len == self.bytes.len()
    }

    /// Returns an upper estimate of the pattern's memory, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let variable = |it: &Variable| 80 + it.key.text_len() + it.default.as_deref().map_or(0, str::len);
        64 + self.bytes.len() + self.variables.iter().map(variable).sum::<usize>()
    }

    /// Whether the pattern has a variable for whose condition key `holds` is true.
    pub(crate) fn references_key(&self, holds: impl Fn(&Key) -> bool) -> bool {
        self.variables.iter().any(|variable| holds(&variable.key))
    }

    /// Matches a short string outside any request. Variables match anything.
    pub(crate) fn is_match(&self, text: &str) -> bool {
        glob(&self.bytes, text.as_bytes(), &Budget::default())
    }

    /// Matches a string of a request. A variable without a value matches nothing. The result is
    /// meaningless once the budget is exhausted.
    pub(crate) fn matches(&self, text: &str, context: &dyn Context) -> bool {
        let budget = context.budget();
        if !budget.spend(MATCH_STEPS + self.prefix_len / 16) {
            return false;
        }
        let Some(rest) = text.as_bytes().strip_prefix(self.prefix()) else { return false };
        let pattern = self.substitute(text.len(), context);
        pattern.is_some_and(|pattern| glob(&pattern[self.prefix_len..], rest, budget))
    }

    /// Matches a resource as MinIO does: a pattern without wildcards also matches if `text` has
    /// trailing slashes.
    pub(crate) fn matches_path(&self, text: &str, context: &dyn Context) -> bool {
        let is_literal = || {
            let special = &self.bytes[self.prefix_len..];
            context.budget().spend(special.len()) && special.iter().all(|byte| *byte <= VARIABLE)
        };
        self.matches(text, context)
            || (text.ends_with('/') && is_literal() && self.matches(text.trim_end_matches('/'), context))
    }

    /// Returns a range with every bucket whose name matches, with or without a trailing slash.
    pub(crate) fn bucket_range(&self, context: &dyn Context) -> Option<BucketRange> {
        /// No bucket has a name as long as this.
        const NAME_BYTES_MAX: usize = 256;
        let pattern = self.substitute(NAME_BYTES_MAX, context)?;
        let is_literal = |byte: &&u8| **byte < VARIABLE && **byte != b'/';
        let length = pattern.iter().take(NAME_BYTES_MAX).take_while(is_literal).count();
        let is_exact = pattern.get(length).is_none_or(|next| *next == b'/');
        Some(BucketRange { prefix: String::from_utf8_lossy(&pattern[..length]).into_owned(), is_exact })
    }

    /// Compares a pattern without wildcards with a string, ignoring case.
    pub(crate) fn equals_in_any_case(&self, text: &str, context: &dyn Context) -> bool {
        // A character and its lower-case form differ in length by a factor of three at most.
        let Some(wanted) = self.substitute(3 * text.len(), context) else { return false };
        if !context.budget().spend(MATCH_STEPS + wanted.len()) {
            return false;
        }
        let wanted = String::from_utf8_lossy(&wanted);
        let lower = |letter: char| {
            context.budget().spend(FOLD_STEPS);
            letter.to_lowercase()
        };
        wanted.chars().flat_map(lower).eq(text.chars().flat_map(lower))
    }

    /// Replaces the variables by their values. Returns `None` if one has no value, or if the values
    /// together are longer than `bytes_max`, so that the result could not match.
    fn substitute(&self, bytes_max: usize, context: &dyn Context) -> Option<Cow<'_, [u8]>> {
        if self.variables.is_empty() {
            return Some(Cow::Borrowed(&self.bytes));
        }
        context.budget().spend(2 * self.bytes.len()).then_some(())?;
        let (mut out, mut room) = (Vec::with_capacity(self.bytes.len()), bytes_max);
        let mut parts = self.bytes.split(|byte| *byte == VARIABLE);
        for variable in &self.variables {
            let values = look_up(context, &variable.key)?;
            let value = match &values[..] {
                [value] => value,
                [first, ..] if variable.takes_first => first,
                _ => variable.default.as_deref()?,
            };
            room = room.checked_sub(value.len())?;
            context.budget().spend(value.len() / 16);
            out.extend_from_slice(parts.next()?);
            out.extend_from_slice(value.as_bytes());
        }
        out.extend_from_slice(parts.next()?);
        Some(Cow::Owned(out))
    }
}

/// Parses the text between `${` and `}`.
fn variable(inside: &str, dialect: Dialect) -> Result<Variable, PolicyError> {
    let (name, default) = match inside.split_once(',') {
        Some((name, default)) => {
            let quoted = default.trim().strip_prefix('\'').and_then(|text| text.strip_suffix('\''));
            (name, Some(quoted.ok_or_else(|| PolicyError::Key(inside.into()))?.into()))
        }
        None => (inside, None),
    };
    let name = name.trim();
    let key = Key::parse_in(name, dialect).or_else(|| Key::of_other_service(name));
    let key = key.ok_or_else(|| PolicyError::Key(name.into()))?;
    Ok(Variable { key, default, takes_first: dialect == Dialect::Minio })
}

/// Matches `text` against wildcards. After a mismatch only the latest `*` takes more text, because
/// the leftmost match of everything before it is as good as any other.
fn glob(pattern: &[u8], text: &[u8], budget: &Budget) -> bool {
    // Comparing the literal end first spares a pattern such as `*.csv` the search through the text.
    let suffix_len = pattern.iter().rev().take_while(|byte| **byte < VARIABLE).count();
    let (pattern, suffix) = pattern.split_at(pattern.len() - suffix_len);
    budget.spend(suffix_len);
    let Some(text) = text.strip_suffix(suffix) else { return false };
    let moves_max = budget.remaining() / MOVE_STEPS;
    let (mut in_pattern, mut in_text, mut moves) = (0, 0, 0);
    let mut retry = None;
    let is_match = loop {
        moves += 1;
        if moves > moves_max {
            break false;
        }
        match (pattern.get(in_pattern), text.get(in_text)) {
            (None, None) => break true,
            (Some(&(ANY | VARIABLE)), _) if in_pattern + 1 == pattern.len() => break true,
            (Some(&(ANY | VARIABLE)), _) => {
                in_pattern += 1;
                retry = Some((in_pattern, in_text));
            }
            (Some(&ONE), Some(_)) => {
                let continuation =
                    text[in_text + 1..].iter().take_while(|byte| **byte & 0xC0 == 0x80).count();
                (in_pattern, in_text) = (in_pattern + 1, in_text + 1 + continuation);
                moves += continuation;
            }
            (Some(wanted), Some(byte)) if wanted == byte => {
                (in_pattern, in_text) = (in_pattern + 1, in_text + 1)
            }
            (Some(_), None) => break false,
            (_, Some(_)) => {
                let Some((after_any, taken_to)) = retry else { break false };
                (in_pattern, in_text) = (after_any, taken_to + 1);
                retry = Some((in_pattern, in_text));
            }
        }
    };
    budget.spend(moves * MOVE_STEPS) && is_match
}
