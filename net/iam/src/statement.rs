//! The statements of a policy: parsed from the document, and compared with requests.
//!
//! Invariant: every element of a statement is in the compiled form, or the document is refused.

use std::collections::BTreeSet;

use crate::{
    Budget, Dialect,
    action::{self, ActionSet},
    call::OtherServices,
    condition::{Condition, Network, exact},
    document::{Json, shape},
    error::PolicyError,
    key::Key,
    minio,
    pattern::{Pattern, Syntax},
    policy::AccessRequest,
    principal::{Principal, PrincipalPattern, Trustee},
};

/// Steps charged for comparing the caller with one principal of a statement.
const PRINCIPAL_STEPS: usize = 12;

/// The kind of policy, which determines the elements that its statements must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind<'a> {
    /// The bucket with this name: statements name principals, and resources in this bucket only.
    Bucket(&'a str),
    /// A bucket of MinIO, after [`minio::anonymous_statements`]. It is parsed like an identity.
    MinioBucket,
    /// A user, group or role: statements name no principals, and resources of any service.
    Identity,
    /// A role's trust policy. Its statements have principals and no resources.
    Trust,
}

/// One statement of a policy.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Statement {
    pub(crate) allows: bool,
    /// Whether the statement allows `s3:ReplicateObject` by that name, without a wildcard.
    pub(crate) admits_replicas: bool,
    pub(crate) dialect: Dialect,
    pub(crate) principals: Except<Vec<PrincipalPattern>>,
    pub(crate) conditions: Vec<Condition>,
    pub(crate) actions: ActionSet,
    /// Resources of S3, as `bucket` or `bucket/key`.
    pub(crate) resources: Except<Vec<Pattern>>,
    pub(crate) other_services: OtherServices,
}

/// The choices that a statement lists, or, when inverted, everything but them (`NotPrincipal`,
/// `NotAction`, `NotResource`).
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Except<T> {
    pub(crate) of: T,
    pub(crate) inverted: bool,
}

/// The elements of a statement as written, before they are compiled.
struct Elements<'j> {
    allows: Option<bool>,
    principals: Option<Except<Vec<PrincipalPattern>>>,
    actions: Option<Except<Vec<&'j str>>>,
    resources: Option<Except<Vec<&'j str>>>,
    conditions: Option<&'j Json>,
}

impl<'j> Elements<'j> {
    fn parse(statement: &'j Json, kind: Kind<'_>, sids: &mut BTreeSet<&'j str>) -> Result<Self, PolicyError> {
        let (mut allows, mut conditions) = (None, None);
        let (mut principals, mut actions, mut resources) = (None, None, None);
        for (name, value) in statement.fields()? {
            let inverted = name.starts_with("Not");
            match &**name {
                "Sid" => {
                    let sid = value.text()?;
                    // Some clients send an empty statement id instead of none. Only IAM wants ids
                    // to be unique; S3 does not check that.
                    if !sid.is_empty() && !matches!(kind, Kind::Bucket(_)) && !sids.insert(sid) {
                        return Err(PolicyError::SameSid(sid.into()));
                    }
                }
                "Effect" => match value.text()? {
                    "Allow" => allows = Some(true),
                    "Deny" => allows = Some(false),
                    _ => return Err(PolicyError::Effect),
                },
                "Principal" | "NotPrincipal" if kind != Kind::Identity => {
                    set("Principal", &mut principals, inverted, parse_principals(value)?)?;
                }
                "Action" | "NotAction" => set("Action", &mut actions, inverted, value.texts()?)?,
                "Resource" | "NotResource" if kind != Kind::Trust => {
                    set("Resource", &mut resources, inverted, value.texts()?)?
                }
                "Condition" => conditions = Some(value),
                other => return Err(unknown(other)),
            }
        }
        Ok(Self { allows, principals, actions, resources, conditions })
    }
}

impl Statement {
    pub(crate) fn parse<'j>(
        statement: &'j Json,
        kind: Kind<'_>,
        syntax: Syntax,
        sids: &mut BTreeSet<&'j str>,
    ) -> Result<Self, PolicyError> {
        let Elements { allows, principals, actions, resources, conditions } =
            Elements::parse(statement, kind, sids)?;
        let allows = allows.ok_or(PolicyError::Missing("Effect"))?;
        let conditions = conditions.map(|value| parse_conditions(value, syntax, kind, allows)).transpose()?;
        let (conditions, dialect) = (conditions.unwrap_or_default(), syntax.dialect);
        let actions = needed("Action", actions)?;
        let is_replication = |name: &&str| name.eq_ignore_ascii_case("s3:ReplicateObject");
        let admits_replicas = allows && !actions.inverted && actions.of.iter().any(is_replication);
        let compiled = |actions, principals, resources, other_services| Self {
            allows,
            admits_replicas,
            dialect,
            actions,
            principals,
            resources,
            conditions,
            other_services,
        };
        match kind {
            Kind::Bucket(bucket) => {
                let principals = needed("Principal", principals)?;
                let resources = needed("Resource", resources)?;
                let (resources, possible) = parse_resources(resources, bucket, syntax)?;
                let (actions, other_services) =
                    (parse_actions(&actions, possible)?, OtherServices::default());
                Ok(compiled(actions, principals, resources, other_services))
            }
            Kind::Identity | Kind::MinioBucket => {
                let principals = Except { of: vec![PrincipalPattern::Wildcard], inverted: false };
                let resources =
                    needed("Resource", resources.or_else(|| implied_resource(&actions, dialect)))?;
                let (actions, actions_elsewhere) = parse_any_actions(&actions, kind, dialect, allows)?;
                let (resources, resources_elsewhere) = parse_any_resources(&resources, syntax)?;
                let other_services =
                    OtherServices { actions: actions_elsewhere, resources: resources_elsewhere };
                Ok(compiled(actions, principals, resources, other_services))
            }
            Kind::Trust => {
                let principals = needed("Principal", principals)?;
                if let Some(other) = actions.of.iter().find(|name| !is_of_sts(name)) {
                    return Err(PolicyError::Action((*other).into()));
                }
                let other_services = OtherServices {
                    actions: parse_any_actions(&actions, kind, dialect, allows)?.1,
                    ..OtherServices::everything()
                };
                let (actions, resources) = (ActionSet::default(), Except::default());
                Ok(compiled(actions, principals, resources, other_services))
            }
        }
    }

    /// Returns an upper estimate of the statement's memory, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let OtherServices { actions, resources } = &self.other_services;
        let patterns = [&self.resources, actions, resources].into_iter().flat_map(|list| &list.of);
        let principal = |it: &PrincipalPattern| match it {
            PrincipalPattern::Wildcard => 96,
            named => 224 + named.to_string().len(),
        };
        320 + patterns.map(Pattern::memory_bytes).sum::<usize>()
            + self.conditions.iter().map(Condition::memory_bytes).sum::<usize>()
            + self.principals.of.iter().map(principal).sum::<usize>()
    }

    /// Whether the statement applies to a request of S3. `resources` are those of its resources
    /// that may match.
    pub(crate) fn applies_to(&self, access_request: &AccessRequest<'_>, resources: &[Pattern]) -> bool {
        let AccessRequest { action, resource, principal, context } = *access_request;
        let is_minio = self.dialect == Dialect::Minio;
        let action = is_minio.then(|| context.enclosing_action(action)).flatten().unwrap_or(action);
        let matches = |pattern: &Pattern| match is_minio {
            true => pattern.matches_path(resource, context),
            false => pattern.matches(resource, context),
        };
        // A condition that cannot be decided yet counts in favour of the request, which is
        // authorized again once its body is read.
        let is_open = |condition: &Condition| {
            !context.has_body_values()
                && context.budget().spend(condition.memory_bytes() / 8)
                && (condition.references_key(Key::is_of_body)
                    || !context.has_object_headers() && condition.references_key(Key::is_object_header))
        };
        self.actions.contains(action)
            && self.names(principal, context.budget())
            && resources.iter().any(matches) != self.resources.inverted
            && self.conditions.iter().all(|it| if is_open(it) { self.allows } else { it.holds(context) })
    }

    /// Returns whether being listed as a principal takes permissions away.
    fn is_restriction(&self) -> bool {
        self.allows == self.principals.inverted
    }

    /// Whether the statement's principals include a caller that wants to assume a role.
    pub(crate) fn trusts(&self, trustee: Trustee<'_>, budget: &Budget) -> bool {
        let arn = match trustee {
            Trustee::Principal(principal) => return self.names(Some(principal), budget),
            Trustee::Provider(arn) => arn,
        };
        // Only its ARN admits a provider, but `*` and its bare name are enough to exclude it.
        let name = arn.split_once(":oidc-provider/").map_or(arn, |(_, name)| name).trim_end_matches('/');
        let is_listed = |pattern: &PrincipalPattern| match pattern {
            PrincipalPattern::Wildcard => self.is_restriction(),
            PrincipalPattern::Provider(listed) => {
                let listed_name = listed.trim_start_matches("https://").trim_end_matches('/');
                **listed == *arn || (self.is_restriction() && listed_name == name)
            }
            _ => false,
        };
        self.principals.of.iter().any(is_listed) != self.principals.inverted
    }

    /// Whether the statement's principals include `principal`.
    ///
    /// To exempt a user, a denial with `NotPrincipal` must list both the user and its account. That
    /// exempts only the user and the root user. Listing a role and one of its sessions exempts that
    /// session. Source: IAM user guide, "AWS JSON policy elements: NotPrincipal".
    pub(crate) fn names(&self, principal: Option<&Principal>, budget: &Budget) -> bool {
        let Except { of, inverted } = &self.principals;
        let scan = || budget.spend(PRINCIPAL_STEPS * of.len());
        let is_root = principal.is_some_and(|principal| principal.is_root);
        let is_narrowed =
            |pattern: &PrincipalPattern| scan() && of.iter().any(|other| other.is_part_of(pattern));
        let is_plain = self.allows || !inverted || is_root;
        let is_listed = |pattern: &PrincipalPattern| {
            pattern.covers(principal, self.is_restriction()) && (is_plain || !is_narrowed(pattern))
        };
        scan() && of.iter().any(is_listed) != *inverted
    }

    /// Returns whether the statement lists the ARN of the caller's role session.
    pub(crate) fn names_session(&self, principal: Option<&Principal>) -> bool {
        let is_session = |pattern: &PrincipalPattern| {
            matches!(pattern, PrincipalPattern::Role { session: Some(_), .. })
                && pattern.covers(principal, false)
        };
        !self.principals.inverted && self.principals.of.iter().any(is_session)
    }

    /// Whether the statement names only the account of `principal`, which then decides by its own
    /// policies whom it lets in.
    pub(crate) fn names_account_only(&self, principal: Option<&Principal>) -> bool {
        let is_person = |pattern: &PrincipalPattern| match pattern {
            PrincipalPattern::Account(_) => false,
            // A canonical id stands for an account.
            PrincipalPattern::Id(id) => principal.is_some_and(|principal| **id == *principal.id),
            _ => true,
        };
        self.principals.inverted
            || !self
                .principals
                .of
                .iter()
                .any(|pattern| is_person(pattern) && pattern.covers(principal, false))
    }

    pub(crate) fn is_public(&self) -> bool {
        self.has_wildcard_principal() && !self.conditions.iter().any(Condition::limits_callers)
    }

    fn has_wildcard_principal(&self) -> bool {
        self.allows && (self.principals.inverted || self.principals.of.contains(&PrincipalPattern::Wildcard))
    }

    /// The networks to which a statement grants unrestricted access. Empty if other conditions also
    /// restrict the callers. Only the first network condition is used, because it already excludes
    /// all other callers.
    pub(crate) fn networks(&self) -> &[Network] {
        let limits = self.conditions.iter().filter(|condition| condition.limits_callers());
        let networks: Option<Vec<&[Network]>> = limits.map(Condition::networks).collect();
        networks
            .and_then(|all| all.first().copied())
            .filter(|_| self.has_wildcard_principal())
            .unwrap_or_default()
    }

    /// Whether a condition or a variable of the statement refers to a condition key for which
    /// `holds` is true.
    pub(crate) fn references_key(&self, holds: fn(&Key) -> bool) -> bool {
        self.conditions.iter().any(|condition| condition.references_key(holds))
            || self
                .resources
                .of
                .iter()
                .chain(&self.other_services.resources.of)
                .any(|pattern| pattern.references_key(holds))
    }
}

pub(crate) fn unknown(name: &str) -> PolicyError {
    shape(&format!("unknown element `{name}`"))
}

/// Stores an element that a statement may have in one of two forms, such as `Action` and
/// `NotAction`; an error for the second one.
fn set<T>(
    name: &'static str,
    to: &mut Option<Except<Vec<T>>>,
    inverted: bool,
    of: Vec<T>,
) -> Result<(), PolicyError> {
    match to.replace(Except { of, inverted }) {
        None => Ok(()),
        Some(_) => Err(PolicyError::Both(name)),
    }
}

fn needed<T>(name: &'static str, element: Option<Except<Vec<T>>>) -> Result<Except<Vec<T>>, PolicyError> {
    element.filter(|element| !element.of.is_empty()).ok_or(PolicyError::Missing(name))
}

/// Reads the principals of a statement: `"*"`, or an object with a list for each kind of principal.
fn parse_principals(value: &Json) -> Result<Vec<PrincipalPattern>, PolicyError> {
    let kinds = match value {
        Json::Text(text) if text == "*" => return Ok(vec![PrincipalPattern::Wildcard]),
        Json::Text(text) => return Err(PolicyError::Principal((&**text).into())),
        kinds => kinds.fields()?,
    };
    let mut principals = Vec::new();
    for (kind, values) in kinds {
        for value in values.texts()? {
            let principal = PrincipalPattern::parse(kind, value);
            principals.push(principal.ok_or_else(|| PolicyError::Principal(value.into()))?);
        }
    }
    // Repeated ones would cost time with each request.
    principals.sort_unstable();
    principals.dedup();
    exact(principals.into_iter().map(Ok))
}

/// Compiles the resources of a statement, `bucket` or `bucket/key`, which have to be in this
/// bucket. Also returns the actions that are possible on them.
fn parse_resources(
    resources: Except<Vec<&str>>,
    bucket: &str,
    syntax: Syntax,
) -> Result<(Except<Vec<Pattern>>, ActionSet), PolicyError> {
    let mut patterns = Vec::with_capacity(resources.of.len());
    let mut actions = ActionSet::default();
    for resource in resources.of {
        let bad = || PolicyError::Resource(resource.into());
        let path = resource.strip_prefix("arn:").and_then(|rest| rest.split_once(":s3:::"));
        let is_partition = |name: &str| name.starts_with("aws") && !name.contains(':');
        let (_, path) = path.filter(|(partition, _)| is_partition(partition)).ok_or_else(bad)?;
        let name = path.split_once('/').map_or(path, |(name, _)| name);
        if !Pattern::parse(name, syntax)?.is_match(bucket) {
            return Err(bad());
        }
        let pattern = Pattern::parse(path, syntax)?;
        if pattern.is_match(bucket) {
            actions = actions.union(ActionSet::ON_BUCKETS);
        }
        if path.contains(['/', '*']) {
            actions = actions.union(ActionSet::ON_OBJECTS);
        }
        patterns.push(pattern);
    }
    if resources.inverted {
        actions = ActionSet::ON_BUCKETS.union(ActionSet::ON_OBJECTS);
    }
    Ok((Except { of: patterns, inverted: resources.inverted }, actions))
}

/// The actions that a statement names. Except in `NotAction`, each name has to stand for at least
/// one of the actions in `possible`.
fn parse_actions(names: &Except<Vec<&str>>, possible: ActionSet) -> Result<ActionSet, PolicyError> {
    let mut actions = ActionSet::default();
    for name in &names.of {
        let named = ActionSet::named(name);
        if named.is_empty() {
            return Err(PolicyError::Action((*name).into()));
        }
        if !names.inverted && !named.intersects(possible) {
            return Err(PolicyError::Inapplicable((*name).into()));
        }
        actions = actions.union(named);
    }
    Ok(if names.inverted { actions.complement() } else { actions })
}

/// Whether an action belongs to STS: trust policies have no other.
fn is_of_sts(name: &str) -> bool {
    name.split_once(':').is_some_and(|(service, _)| service.eq_ignore_ascii_case("sts"))
}

/// The actions that a statement of an identity's policy names: those of S3, and the names of all
/// others. Services that this server does not know may have any action.
fn parse_any_actions(
    names: &Except<Vec<&str>>,
    kind: Kind<'_>,
    dialect: Dialect,
    allows: bool,
) -> Result<(ActionSet, Except<Vec<Pattern>>), PolicyError> {
    let (mut actions, mut other_services) = (ActionSet::default(), Vec::new());
    for name in names.of.iter().collect::<BTreeSet<_>>() {
        if *name != "*"
            && !name.split_once(':').is_some_and(|(service, rest)| !service.is_empty() && !rest.is_empty())
        {
            return Err(PolicyError::Action((*name).into()));
        }
        // Naming an action takes it away here, so a misspelled one would silently stay allowed.
        if allows == names.inverted && action::is_misspelled(name) {
            return Err(PolicyError::Action((*name).into()));
        }
        actions = actions.union(ActionSet::named(name));
        let name = name.to_ascii_lowercase();
        other_services.extend((!name.starts_with("s3:")).then(|| Pattern::wildcards(&name)));
    }
    let (inverted, other_services) = (names.inverted, exact(other_services.into_iter().map(Ok))?);
    if dialect == Dialect::Minio {
        // MinIO looks for denials of the actions on versions only in the policies of identities.
        actions = minio::covered_actions(actions, &names.of, allows == inverted && kind == Kind::Identity);
    }
    let actions = if inverted { actions.complement() } else { actions };
    Ok((actions, Except { of: other_services, inverted }))
}

/// Returns the resource that a statement may leave out. On MinIO, statements about the server's own
/// services need none.
fn implied_resource(actions: &Except<Vec<&str>>, dialect: Dialect) -> Option<Except<Vec<&'static str>>> {
    let is_of_server = |name: &&str| ["admin:", "kms:", "sts:"].iter().any(|it| name.starts_with(it));
    let is_implied = dialect == Dialect::Minio && !actions.inverted && actions.of.iter().all(is_of_server);
    is_implied.then(|| Except { of: vec!["*"], inverted: false })
}

/// The resources that a statement of an identity's policy names: those of S3, as `bucket` or
/// `bucket/key`, and the ARNs of all services.
fn parse_any_resources(
    names: &Except<Vec<&str>>,
    syntax: Syntax,
) -> Result<(Except<Vec<Pattern>>, Except<Vec<Pattern>>), PolicyError> {
    let (mut of_s3, mut arns) = (Vec::new(), Vec::with_capacity(names.of.len()));
    for name in &names.of {
        let parts: Vec<&str> = name.splitn(6, ':').collect();
        match parts[..] {
            ["*"] => of_s3.push(Pattern::parse("*", syntax)?),
            ["arn", _, service, _, _, path] if !path.is_empty() => {
                if Pattern::wildcards(service).is_match("s3") {
                    of_s3.push(Pattern::parse(path, syntax)?);
                }
            }
            _ => return Err(PolicyError::Resource((*name).into())),
        }
        arns.push(Pattern::parse(name, syntax)?);
    }
    let (inverted, of_s3) = (names.inverted, exact(of_s3.into_iter().map(Ok))?);
    Ok((Except { of: of_s3, inverted }, Except { of: arns, inverted }))
}

/// Compiles the conditions of a statement: the document has operators, the condition keys of each,
/// and the values of each key.
///
/// IAM stores identity policies with unknown keys, and so does this function, unless the missing
/// value would widen a permission or disable a denial.
fn parse_conditions(
    value: &Json,
    syntax: Syntax,
    kind: Kind<'_>,
    allows: bool,
) -> Result<Vec<Condition>, PolicyError> {
    let is_of_iam = !matches!(kind, Kind::Bucket(_));
    let mut conditions = Vec::new();
    for (operator, keys) in value.fields()? {
        for (name, values) in keys.fields()? {
            let key = Key::parse_in(name, syntax.dialect)
                .or_else(|| Key::of_other_service(name).filter(|_| is_of_iam));
            let is_known = key.is_some();
            let key = key.unwrap_or_else(|| Key::Other(name.to_ascii_lowercase().into()));
            let condition = Condition::parse(operator, key, values, syntax)?;
            let fails_closed = is_of_iam && name.contains(':') && condition.holds_without_value() != allows;
            if !is_known && !fails_closed {
                return Err(PolicyError::Key(name.as_str().into()));
            }
            conditions.push(condition);
        }
    }
    exact(conditions.into_iter().map(Ok))
}
