//! Conditions of policies: their operators, and whether a request satisfies them.
//!
//! Invariant: when the request has no value for a condition key, only these conditions hold:
//! `Null`, `…IfExists`, `ForAllValues`, and a negated operator on a single value. Source: IAM user
//! guide, "Condition operators" and "Multivalued context keys".

use std::{borrow::Cow, cmp::Ordering, net::IpAddr};

use ipnet::IpNet;
use stria_base::date::parse_iso;

use crate::{
    Context, Dialect,
    context::look_up,
    document::Json,
    error::PolicyError,
    key::{Key, wanted_text},
    pattern::{Pattern, Syntax},
};

/// One condition of a policy: an operator, a condition key and the wanted values.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Condition {
    key: Key,
    test: Test,
    negated: bool,
    if_exists: bool,
    of: Quantifier,
    dialect: Dialect,
}

/// How many of the request's values for a condition key have to pass the test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Quantifier {
    /// The operator has no prefix, and expects a single value of the request.
    Single,
    /// `ForAllValues:`: every value of the request has to pass.
    All,
    /// `ForAnyValue:`: at least one value of the request has to pass.
    Any,
}

/// The values of a condition. A request value passes if it matches any of them.
#[derive(Clone, Debug, PartialEq)]
enum Test {
    Text(Vec<Pattern>),
    TextInAnyCase(Vec<Pattern>),
    /// Wanted ARNs, cut into parts at colons and compared part by part: a wildcard matches within
    /// one part only.
    Arn(Vec<Vec<Pattern>>),
    Number(Comparison, Vec<f64>),
    /// Wanted dates, in seconds since 1970.
    Date(Comparison, Vec<f64>),
    Bool(Vec<bool>),
    Address(Vec<Network>),
    /// Whether the request must have no value for the condition key.
    Null(bool),
}

/// How an operator of a condition compares values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Text,
    Like,
    TextInAnyCase,
    Arn,
    Number(Comparison),
    Date(Comparison),
    Bool,
    Address,
    Null,
}

/// The orderings of the request's value relative to the wanted one (less, equal, greater) for which
/// an operator passes.
type Comparison = &'static [Ordering];

const EQUAL: Comparison = &[Ordering::Equal];
const LESS: Comparison = &[Ordering::Less];
const LESS_EQUAL: Comparison = &[Ordering::Less, Ordering::Equal];
const GREATER: Comparison = &[Ordering::Greater];
const GREATER_EQUAL: Comparison = &[Ordering::Greater, Ordering::Equal];

/// Every operator: its name, how it compares, and whether it is negated, so that it passes when the
/// comparison does not.
const OPERATORS: [(&str, Kind, bool); 27] = [
    ("StringEquals", Kind::Text, false),
    ("StringNotEquals", Kind::Text, true),
    ("StringEqualsIgnoreCase", Kind::TextInAnyCase, false),
    ("StringNotEqualsIgnoreCase", Kind::TextInAnyCase, true),
    ("StringLike", Kind::Like, false),
    ("StringNotLike", Kind::Like, true),
    ("BinaryEquals", Kind::Text, false),
    ("NumericEquals", Kind::Number(EQUAL), false),
    ("NumericNotEquals", Kind::Number(EQUAL), true),
    ("NumericLessThan", Kind::Number(LESS), false),
    ("NumericLessThanEquals", Kind::Number(LESS_EQUAL), false),
    ("NumericGreaterThan", Kind::Number(GREATER), false),
    ("NumericGreaterThanEquals", Kind::Number(GREATER_EQUAL), false),
    ("DateEquals", Kind::Date(EQUAL), false),
    ("DateNotEquals", Kind::Date(EQUAL), true),
    ("DateLessThan", Kind::Date(LESS), false),
    ("DateLessThanEquals", Kind::Date(LESS_EQUAL), false),
    ("DateGreaterThan", Kind::Date(GREATER), false),
    ("DateGreaterThanEquals", Kind::Date(GREATER_EQUAL), false),
    ("Bool", Kind::Bool, false),
    ("IpAddress", Kind::Address, false),
    ("NotIpAddress", Kind::Address, true),
    ("ArnEquals", Kind::Arn, false),
    ("ArnNotEquals", Kind::Arn, true),
    ("ArnLike", Kind::Arn, false),
    ("ArnNotLike", Kind::Arn, true),
    ("Null", Kind::Null, false),
];

/// The maximum number of IPv4 addresses that a grant may cover before it is considered public: 16
/// networks of size /8, a sixteenth of the Internet. The published ranges of the largest providers
/// stay below this.
const NARROW_ADDRESSES_MAX: u64 = 16 << 24;

/// An IP network: all addresses that share their first bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network(pub IpNet);

impl Condition {
    /// Compiles a condition from an operator, a condition key and the wanted values.
    ///
    /// # Errors
    /// `Operator` or `Value`, depending on the part that is wrong.
    pub(crate) fn parse(
        operator: &str,
        key: Key,
        values: &Json,
        syntax: Syntax,
    ) -> Result<Self, PolicyError> {
        let dialect = syntax.dialect;
        let (of, rest) = match operator.split_once(':') {
            Some(("ForAllValues", rest)) => (Quantifier::All, rest),
            Some(("ForAnyValue", rest)) => (Quantifier::Any, rest),
            Some(_) => return Err(PolicyError::Operator(operator.into())),
            None => (Quantifier::Single, operator),
        };
        let (name, if_exists) = match rest.strip_suffix("IfExists") {
            Some(name) => (name, true),
            None => (rest, false),
        };
        let row = OPERATORS.iter().find(|(known, ..)| *known == name);
        let is_bare = of == Quantifier::Single && !if_exists;
        let row = row.filter(|(_, kind, _)| *kind != Kind::Null || is_bare);
        // MinIO decodes the values of `BinaryEquals`, so the operator would mean something else
        // here.
        let row = row.filter(|_| dialect == Dialect::Aws || name != "BinaryEquals");
        let &(_, kind, negated) = row.ok_or_else(|| PolicyError::Operator(operator.into()))?;
        let mut values: Vec<&str> = values.texts()?.into_iter().map(|text| wanted_text(&key, text)).collect();
        if dialect == Dialect::Minio && key == Key::CopySource {
            // MinIO compares the raw header, which may begin with a slash.
            values.iter_mut().for_each(|text| *text = text.trim_start_matches('/'));
        }
        if values.is_empty() {
            return Err(PolicyError::Value(operator.into()));
        }
        let test = Test::parse(kind, &values, syntax)?;
        Ok(Self { key, test, negated, if_exists, of, dialect })
    }

    /// Returns an upper estimate of the condition's memory, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let patterns = |all: &Vec<Pattern>| 48 + all.iter().map(Pattern::memory_bytes).sum::<usize>();
        let values = match &self.test {
            Test::Text(wanted) | Test::TextInAnyCase(wanted) => patterns(wanted),
            Test::Arn(wanted) => wanted.iter().map(patterns).sum(),
            Test::Number(_, wanted) | Test::Date(_, wanted) => 8 * wanted.len(),
            Test::Bool(wanted) => wanted.len(),
            Test::Address(networks) => 24 * networks.len(),
            Test::Null(_) => 0,
        };
        128 + self.key.text_len() + values
    }

    /// Whether `holds` is true for the condition key that this condition is about, or for that of a
    /// variable in the wanted values.
    pub(crate) fn references_key(&self, holds: fn(&Key) -> bool) -> bool {
        holds(&self.key)
            || match &self.test {
                Test::Text(wanted) | Test::TextInAnyCase(wanted) => {
                    wanted.iter().any(|p| p.references_key(holds))
                }
                Test::Arn(wanted) => wanted.iter().flatten().any(|part| part.references_key(holds)),
                _ => false,
            }
    }

    /// Returns whether a request satisfies the condition. The result is meaningless once the budget
    /// is exhausted.
    pub(crate) fn holds(&self, context: &dyn Context) -> bool {
        let budget = context.budget();
        let is_constant =
            || budget.spend(self.memory_bytes() / 8) && !self.references_key(Key::may_vary_in_batch);
        budget.once(std::ptr::from_ref(self).addr(), is_constant, || {
            look_up(context, &self.key).is_some_and(|values| match self.dialect {
                Dialect::Aws => self.holds_for(&values, context),
                Dialect::Minio => self.holds_on_minio(&values, context),
            })
        })
    }

    /// Returns whether the condition holds for a request that has no value for its key.
    pub(crate) fn holds_without_value(&self) -> bool {
        match (&self.test, self.of) {
            (Test::Null(absent), _) => *absent,
            (_, Quantifier::All) => true,
            (_, Quantifier::Any) => self.if_exists,
            (_, Quantifier::Single) => self.negated || self.if_exists,
        }
    }

    /// Evaluates the condition as MinIO does. There a negated operator negates the result of its
    /// quantifier, and some keys have an empty value instead of none.
    fn holds_on_minio(&self, values: &[Cow<'_, str>], context: &dyn Context) -> bool {
        let passes = |value: &Cow<'_, str>| self.test.passes(value, context);
        let has_empty_default = matches!(self.key, Key::VersionId | Key::Header("referer" | "user-agent"));
        match &self.test {
            Test::Null(_) => self.holds_for(values, context),
            _ if values.is_empty() && self.if_exists => true,
            Test::Number(..) | Test::Date(..) if values.is_empty() => false,
            _ if values.is_empty() && has_empty_default => passes(&Cow::Borrowed("")) != self.negated,
            _ if self.of == Quantifier::All => values.iter().all(passes) != self.negated,
            _ => values.iter().any(passes) != self.negated,
        }
    }

    fn holds_for(&self, values: &[Cow<'_, str>], context: &dyn Context) -> bool {
        if values.is_empty() {
            return self.holds_without_value();
        }
        if let Test::Null(absent) = self.test {
            return !absent;
        }
        let passes = |value: &str| self.test.passes(value, context) != self.negated;
        match self.of {
            Quantifier::All => values.iter().all(|value| passes(value)),
            Quantifier::Any => values.iter().any(|value| passes(value)),
            // The operator expects one value, but the request has several: one match among them is
            // enough.
            Quantifier::Single => values.iter().any(|value| self.test.passes(value, context)) != self.negated,
        }
    }

    /// The networks from which the condition lets callers in; `None` for a condition about anything
    /// else.
    pub(crate) fn networks(&self) -> Option<&[Network]> {
        match &self.test {
            Test::Address(networks) if !self.negated => Some(networks),
            _ => None,
        }
    }

    /// Whether the condition restricts a wildcard grant to specific callers. See
    /// [`Key::limits_callers`].
    pub(crate) fn limits_callers(&self) -> bool {
        if self.negated || self.if_exists || self.of == Quantifier::All {
            return false;
        }
        match &self.test {
            Test::Text(wanted) => self.key.limits_callers() && wanted.iter().all(Pattern::is_fixed),
            Test::Arn(wanted) => self.key.limits_callers() && wanted.iter().flatten().all(Pattern::is_fixed),
            Test::Address(networks) => self.key == Key::SourceIp && networks.iter().all(Network::is_narrow),
            _ => false,
        }
    }
}

impl Test {
    /// Parses the values of a condition.
    fn parse(kind: Kind, values: &[&str], syntax: Syntax) -> Result<Self, PolicyError> {
        let pattern = |wildcards| move |text: &&str| Pattern::parse(text, Syntax { wildcards, ..syntax });
        let patterns = |wildcards| exact(values.iter().map(pattern(wildcards)));
        let arn = |value: &&str| exact(value.splitn(6, ':').map(|part| pattern(true)(&part)));
        Ok(match kind {
            Kind::Text => Self::Text(patterns(false)?),
            Kind::Like => Self::Text(patterns(true)?),
            Kind::TextInAnyCase => Self::TextInAnyCase(patterns(false)?),
            Kind::Arn => Self::Arn(exact(values.iter().map(arn))?),
            Kind::Number(comparison) => Self::Number(comparison, each(values, number)?),
            Kind::Date(comparison) => Self::Date(comparison, each(values, date)?),
            Kind::Bool => Self::Bool(each(values, truth)?),
            Kind::Address => Self::Address(each(values, Network::parse)?),
            Kind::Null => match each(values, truth)?[..] {
                [absent] => Self::Null(absent),
                _ => return Err(PolicyError::Value("Null".into())),
            },
        })
    }

    fn passes(&self, value: &str, context: &dyn Context) -> bool {
        // Patterns charge for themselves. The other tests parse the value once and scan a list.
        let steps = match self {
            Self::Text(_) | Self::TextInAnyCase(_) | Self::Null(_) => 0,
            Self::Arn(wanted) => 60 + value.len() + 2 * wanted.len(),
            Self::Number(_, wanted) | Self::Date(_, wanted) => 60 + 4 * (value.len() + wanted.len()),
            Self::Bool(wanted) => 30 + value.len() + wanted.len(),
            Self::Address(networks) => 60 + value.len() + 3 * networks.len(),
        };
        if !context.budget().spend(steps) {
            return false;
        }
        match self {
            Self::Text(wanted) => wanted.iter().any(|wanted| wanted.matches(value, context)),
            Self::TextInAnyCase(wanted) => {
                wanted.iter().any(|wanted| wanted.equals_in_any_case(value, context))
            }
            Self::Arn(wanted) => {
                let parts: Vec<&str> = value.splitn(6, ':').collect();
                wanted.iter().any(|wanted| {
                    wanted.len() == parts.len()
                        && wanted.iter().zip(&parts).all(|(wanted, part)| wanted.matches(part, context))
                })
            }
            Self::Number(comparison, wanted) => compares(number(value), comparison, wanted),
            Self::Date(comparison, wanted) => compares(date(value), comparison, wanted),
            Self::Bool(wanted) => truth(value).is_some_and(|value| wanted.contains(&value)),
            Self::Address(networks) => value
                .parse()
                .is_ok_and(|address: IpAddr| networks.iter().any(|network| network.contains(address))),
            Self::Null(_) => false,
        }
    }
}

/// Reads every value with `read`; the error names the first value that cannot be read.
fn each<T>(values: &[&str], read: impl Fn(&str) -> Option<T>) -> Result<Vec<T>, PolicyError> {
    exact(values.iter().map(|value| read(value).ok_or_else(|| PolicyError::Value((*value).into()))))
}

/// Collects into a vector without spare capacity, because compiled policies stay in memory.
pub(crate) fn exact<T>(items: impl Iterator<Item = Result<T, PolicyError>>) -> Result<Vec<T>, PolicyError> {
    let mut items = items.collect::<Result<Vec<T>, _>>()?;
    // A new allocation is needed because allocators shrink in place.
    let mut exact = Vec::with_capacity(items.len());
    exact.append(&mut items);
    Ok(exact)
}

fn compares(value: Option<f64>, comparison: Comparison, wanted: &[f64]) -> bool {
    let Some(value) = value else { return false };
    wanted.iter().any(|wanted| value.partial_cmp(wanted).is_some_and(|order| comparison.contains(&order)))
}

fn truth(text: &str) -> Option<bool> {
    text.to_ascii_lowercase().parse().ok()
}

fn number(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}

/// Reads a time, written as a date or as a number of seconds. Returns seconds since 1970.
fn date(text: &str) -> Option<f64> {
    parse_iso(text.as_bytes()).map(|unix_s| unix_s as f64).or_else(|| number(text))
}

impl Network {
    /// Reads a network such as `192.0.2.0/24` or `2001:db8::/32`, or a single address; `None` for
    /// any other text.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (address, bits) = match text.split_once('/') {
            Some((address, bits)) => (address, Some(bits.parse().ok()?)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().ok()?;
        let all_bits = if address.is_ipv4() { 32 } else { 128 };
        IpNet::new(address, bits.unwrap_or(all_bits)).ok().map(Self)
    }

    /// Whether an address is in the network. An IPv4 address must not be given in its IPv6 form
    /// (`::ffff:…`).
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }

    /// Whether IPv4 networks together cover so many addresses that a grant to them is public. Each
    /// may pass [`Network::is_narrow`] while together they cover most of the Internet. IPv6
    /// networks are ignored, because a policy cannot hold enough of them.
    pub(crate) fn cover_all_addresses<'n>(networks: impl Iterator<Item = &'n Self>) -> bool {
        let range = |network: &Self| {
            let IpNet::V4(network) = network.0 else { return None };
            Some((u64::from(network.network().to_bits()), u64::from(network.broadcast().to_bits()) + 1))
        };
        let mut ranges: Vec<(u64, u64)> = networks.filter_map(range).collect();
        ranges.sort_unstable();
        let (mut total, mut covered) = (0, 0);
        for (first, end) in ranges {
            total += end.saturating_sub(first.max(covered));
            covered = end.max(covered);
        }
        total > NARROW_ADDRESSES_MAX
    }

    /// Whether the network is so small that S3 does not count a grant to it as public.
    fn is_narrow(&self) -> bool {
        self.0.prefix_len() >= if self.0.addr().is_ipv4() { 8 } else { 32 }
    }
}
