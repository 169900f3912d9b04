//! Matches statements against operations outside S3.
//!
//! An operation on accounts has two names: its IAM action and MinIO's admin action. A denial of
//! either name denies it in both APIs. A permission counts under its IAM name in both APIs, and
//! under its admin name in MinIO's API only.
//!
//! Invariant: a statement about S3 resources never allows such an operation through a wildcard or
//! `NotAction`; it must name the service.

use crate::{
    Call, Context, Dialect, Key,
    context::look_up,
    minio::{admin_counterpart, second_admin_action},
    pattern::Pattern,
    statement::{Except, Statement},
};

/// The action that allows adding a version with an id and a date of the caller's choice.
/// A statement with `NotAction` never allows it.
pub const IMPORT_OBJECT: &str = "stria:ImportObject";
/// The action that allows changing a bucket's undelete window and schedule, deleting its snapshots,
/// and purging its history. A statement with `NotAction` never allows it.
pub const MANAGE_HISTORY: &str = "stria:ManageHistory";
/// The resource that MinIO's own policies give in statements about admin actions.
const ADMIN_RESOURCE: &str = "arn:aws:s3:::*";
const S3_ARN: &str = "arn:aws:s3:";
const IAM_ARN: &[u8] = b"arn:aws:iam::";
/// Steps charged for preparing the names of an operation.
const NAMING_STEPS: usize = 120;

/// The actions and resources of a statement that belong to other services than S3, such as
/// `iam:CreateUser`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct OtherServices {
    /// Names of actions in lower case, with their services.
    pub(crate) actions: Except<Vec<Pattern>>,
    /// Whole ARNs.
    pub(crate) resources: Except<Vec<Pattern>>,
}

impl OtherServices {
    /// All actions on all resources.
    pub(crate) fn everything() -> Self {
        let all = Except { of: Vec::new(), inverted: true };
        Self { actions: all.clone(), resources: all }
    }
}

/// The names of an operation, in lower case.
pub(crate) struct CallAction {
    name: String,
    /// MinIO's admin action; `None` for an operation outside IAM.
    admin_name: Option<String>,
    /// A further admin action whose denial applies to a call of the IAM API.
    second_admin_name: Option<&'static str>,
    /// Whether the request came through MinIO's admin API.
    is_admin_call: bool,
}

impl CallAction {
    pub(crate) fn new(call: &Call<'_>, admin_action: Option<&str>) -> Self {
        let is_paid = call.context.budget().spend(NAMING_STEPS + 4 * call.action.len());
        let name = if is_paid { call.action.to_ascii_lowercase() } else { String::new() };
        let counterpart = || name.strip_prefix("iam:").map(|it| ["admin:", admin_counterpart(it)].concat());
        let admin_name = admin_action.map(str::to_ascii_lowercase).or_else(counterpart);
        let is_on_caller =
            || look_up(call.context, &Key::PrincipalArn).is_some_and(|arn| arn == [call.resource]);
        let operation = name.strip_prefix("iam:").filter(|_| admin_action.is_none());
        let second_admin_name = operation.and_then(|operation| second_admin_action(operation, is_on_caller));
        Self { name, admin_name, second_admin_name, is_admin_call: admin_action.is_some() }
    }
}

impl Except<Vec<Pattern>> {
    fn covers(&self, text: &str, context: &dyn Context) -> bool {
        self.of.iter().any(|pattern| pattern.matches(text, context)) != self.inverted
    }

    /// Returns whether an `Action` element covers `action` with a pattern that spells out its
    /// service.
    fn names_service_of(&self, action: &str, context: &dyn Context) -> bool {
        let names_it =
            |pattern: &Pattern| pattern.matches(action, context) && pattern.prefix().contains(&b':');
        !self.inverted && self.of.iter().any(names_it)
    }
}

impl Statement {
    /// Returns whether the statement applies to a call of another service than S3.
    pub(crate) fn applies_to_call(&self, call: &Call<'_>, action: &CallAction) -> bool {
        let mut admin_names = action.admin_name.as_deref().into_iter().chain(action.second_admin_name);
        (self.covers_call(call, &action.name)
            || admin_names.any(|name| self.covers_admin_action(call, name, action.is_admin_call)))
            && self.conditions.iter().all(|condition| condition.holds(call.context))
    }

    /// Returns whether a permission may apply to some target, or a denial applies to all of them.
    /// `call.resource` is a wildcard ARN for the possible targets.
    pub(crate) fn is_about_unknown_target(&self, call: &Call<'_>, action: &CallAction) -> bool {
        let OtherServices { actions, resources } = &self.other_services;
        let context = call.context;
        context.budget().spend(self.memory_bytes() / 8);
        if !self.allows {
            // A pattern that matches the literal `*` of the ARN through `?` does not cover all
            // targets.
            let longer = Call { resource: &format!("{}*", call.resource), ..*call };
            return (!resources.inverted || resources.of.is_empty())
                && !self.references_key(Key::is_of_service)
                && self.applies_to_call(call, action)
                && self.applies_to_call(&longer, action);
        }
        let may_be_iam = |it: &Pattern| it.prefix().starts_with(IAM_ARN) || IAM_ARN.starts_with(it.prefix());
        let may_cover_target = resources.inverted || resources.of.iter().any(may_be_iam);
        let is_named = |name: &String| actions.names_service_of(name, context);
        (action.admin_name.iter().chain([&action.name]).any(is_named)
            || (may_cover_target && actions.covers(&action.name, context)))
            && self.conditions.iter().all(|it| it.references_key(Key::is_of_service) || it.holds(context))
    }

    fn covers_call(&self, call: &Call<'_>, action: &str) -> bool {
        let OtherServices { actions, resources } = &self.other_services;
        let context = call.context;
        let must_be_named =
            || [IMPORT_OBJECT, MANAGE_HISTORY].iter().any(|it| action.eq_ignore_ascii_case(it));
        let is_unintended = self.allows && actions.inverted && must_be_named();
        if is_unintended || !actions.covers(action, context) {
            return false;
        }
        if self.dialect == Dialect::Minio && action.starts_with("sts:") && !self.allows {
            // MinIO ignores the resources of statements about STS.
            return actions.names_service_of(action, context) || resources.covers(call.resource, context);
        }
        // The quota of a bucket is an IAM operation on an S3 ARN.
        let is_by_accident = || {
            call.resource.starts_with(S3_ARN)
                && !actions.names_service_of(action, context)
                && !resources.covers("*", context)
        };
        resources.covers(call.resource, context) && !(self.allows && is_by_accident())
    }

    fn covers_admin_action(&self, call: &Call<'_>, name: &str, is_admin_call: bool) -> bool {
        let OtherServices { actions, resources } = &self.other_services;
        let context = call.context;
        if self.allows && !is_admin_call {
            return false;
        }
        let covers_resource = || {
            let is_listed = |text| resources.of.iter().any(|pattern| pattern.matches(text, context));
            (is_listed(call.resource) || is_listed(ADMIN_RESOURCE)) != resources.inverted
        };
        if actions.names_service_of(name, context) {
            // MinIO ignores the resources of statements about admin actions.
            return self.dialect == Dialect::Minio || covers_resource();
        }
        // On MinIO a wildcard denial covers admin actions, and no other API leads around it.
        let applies = is_admin_call || self.dialect == Dialect::Minio;
        !self.allows && applies && actions.covers(name, context) && covers_resource()
    }
}
