//! The request context: the values of condition keys, and the request's evaluation budget.

use std::{borrow::Cow, collections::BTreeMap};

use crate::{Action, Budget, Key};

/// Steps charged for looking up one condition key, and for each value that it has.
const LOOKUP_STEPS: usize = 250;
const VALUE_STEPS: usize = 40;

/// The properties of a request other than its caller, action and resource.
pub trait Context {
    /// Returns the request's values for a condition key; empty if it has none. An implementation
    /// that parses part of the request to find them charges that work to [`Self::budget`].
    fn values(&self, key: &Key) -> Vec<Cow<'_, str>>;

    /// Returns the budget that all decisions of the request share.
    fn budget(&self) -> &Budget;

    /// Returns whether the values that come with the request body, such as tags, are known. Until
    /// they are, conditions on them count in favour of the request, and the caller must authorize
    /// it again later.
    fn has_body_values(&self) -> bool {
        true
    }

    /// Returns whether the headers that describe an object, such as its encryption, are known. If
    /// not, they are treated like the values of the body, which must then be unknown too.
    fn has_object_headers(&self) -> bool {
        true
    }

    /// Returns the action of the enclosing operation if `action` is checked only as a part of it,
    /// as `PutObjectTagging` is for a PUT with tags. MinIO policies know only the enclosing action.
    fn enclosing_action(&self, _action: Action) -> Option<Action> {
        None
    }
}

/// Looks up a condition key and charges for it. Returns `None` if the budget is exhausted.
pub(crate) fn look_up<'c>(context: &'c dyn Context, key: &Key) -> Option<Vec<Cow<'c, str>>> {
    let budget = context.budget();
    let values = budget.spend(LOOKUP_STEPS).then(|| context.values(key))?;
    budget.spend(values.iter().map(|value| VALUE_STEPS + 2 * value.len()).sum()).then_some(values)
}

/// A request context extended with the condition keys of an IAM, STS or admin operation.
pub struct ServiceContext<'a> {
    /// The context that every request has.
    pub base: &'a dyn Context,
    /// The operation's own condition keys, by their names in lower case.
    pub values: BTreeMap<String, Vec<String>>,
}

impl Context for ServiceContext<'_> {
    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        let own = match key {
            Key::Other(name) => self.values.get(&**name),
            Key::ResourceAccount => self.values.get("aws:resourceaccount"),
            _ => None,
        };
        own.map_or_else(|| self.base.values(key), |values| values.iter().map(Cow::from).collect())
    }

    fn budget(&self) -> &Budget {
        self.base.budget()
    }
}
