//! SimulatePrincipalPolicy and SimulateCustomPolicy, which evaluate policies for a hypothetical
//! request.
//!
//! Invariant: the decision comes from `stria_bucket::decide` and `stria_iam`, as for real requests.
//! This module only adds the matching statements. ACLs are not evaluated. Unlike AWS,
//! SimulatePrincipalPolicy includes the bucket's stored policy without the caller sending it.
//! Source: IAM API reference, "SimulatePrincipalPolicy" and "EvaluationResult".

use std::{
    borrow::Cow,
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    slice,
    sync::Arc,
};

use stria_accounts::{AccessKey, Entity, Grant, Kind, builtin_arn};
use stria_bucket::{
    AuthzRequest, BucketView, Decision, Needs, RequiredAccess, Settings,
    authorize::{decide, may},
};
use stria_iam::{
    AccessRequest, Action, Budget, Call, Context, ImplicitGrant, Key, Permissions, Policy, Principal,
    STEPS_MAX, Session, Verdict, statement_ranges,
};

use crate::{
    ApiCall, Plan,
    error::{ApiError, Code},
    response::{Node, Response},
};

/// The maximum number of action and resource pairs per response. Each costs as much as authorizing
/// a request.
const RESULTS_MAX: usize = 100;
/// A page ends once its results have taken this many steps, or this many bytes. Each result has a
/// whole budget, so that it gets the decision that a real request would get.
const PAGE_STEPS_MAX: usize = STEPS_MAX / 3;
const PAGE_BYTES_MAX: usize = 128 << 10;
/// Most matched statements that one result lists, and the size after which it lists no more.
const STATEMENTS_MAX: usize = 32;
const STATEMENT_BYTES_MAX: usize = 32 << 10;
/// Steps charged for each byte of a document that is scanned for its statements, or compiled.
const SCAN_STEPS: usize = 10;
const COMPILE_STEPS: usize = 50;
/// Most context entries of a request.
const ENTRIES_MAX: usize = 100;

/// A bucket of this store, as simulations need it.
pub struct KnownBucket<'a> {
    /// The settings that determine access to the bucket.
    pub view: BucketView<'a>,
    /// The document of the bucket's policy; empty when it has none.
    pub policy: &'a str,
}

/// The buckets of a store.
pub trait Buckets {
    /// The bucket with this name; `None` when there is none.
    fn find(&self, name: &str) -> Option<KnownBucket<'_>>;
}

/// A policy in a simulation, with the name by which responses identify it.
struct Source {
    id: String,
    /// The kind of policy, as AWS names it: `user`, `group`, `aws-managed`, `user-managed`,
    /// `resource`, `none`.
    kind: &'static str,
    name: String,
    /// Kind and name of the holder: a `user`, `group`, `role`, `bucket` or access `key`, the
    /// account whose `root` user has it, the user or role whose `boundary` it is, or the user whose
    /// `login` brings it. `None` for a policy that the request brings along.
    holder: Option<(&'static str, String)>,
    text: Arc<str>,
    policy: Arc<Policy>,
}

/// The policies of identities that take part in a simulation.
struct Policies {
    granted: Vec<Source>,
    boundary: Option<Source>,
    /// The policy of the access key that the request names; `None` when it names none, or one
    /// without a policy.
    of_key: Option<Source>,
}

/// The policies of a simulation and its caller.
struct SimulationInput {
    principal: Principal,
    policies: Policies,
    /// The policy document from the request, which is applied to every bucket.
    resource_policy: Option<String>,
    /// Canonical id of the account to which resources belong that are not in this store.
    owner: String,
    /// Whether the policies of this store's buckets take part.
    uses_buckets: bool,
}

/// The context of the simulated request: values from the form, and values derived from the caller
/// and the time.
struct SimulationContext<'a> {
    entries: &'a [(Key, Vec<String>)],
    budget: Budget,
    principal: &'a Principal,
    /// The context of the real request that started the simulation.
    call_state: &'a dyn Context,
    /// The condition keys that a policy referenced but the request did not supply.
    missing: RefCell<BTreeSet<String>>,
}

impl Context for SimulationContext<'_> {
    fn budget(&self) -> &Budget {
        &self.budget
    }

    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        self.budget.spend(200 + 4 * self.entries.len());
        if let Some((_, values)) = self.entries.iter().find(|(known, _)| known == key) {
            return values.iter().map(|value| Cow::Borrowed(value.as_str())).collect();
        }
        let principal = self.principal;
        if let (Key::Other(name), Some(identity)) = (key, principal.web_identity()) {
            let claim = identity.values(name);
            if !claim.is_empty() {
                self.budget.spend(SCAN_STEPS * claim.len());
                return claim.iter().map(|value| Cow::Borrowed(value.as_str())).collect();
            }
        }
        let value: Cow<'_, str> = match key {
            Key::CurrentTime | Key::EpochTime | Key::RequestedRegion | Key::ViaService => {
                return self.call_state.values(key);
            }
            Key::PrincipalArn => principal.arn().into(),
            Key::PrincipalAccount => principal.arn_account().into(),
            Key::PrincipalType if principal.is_root => "Account".into(),
            Key::PrincipalType if principal.role_session().is_some() => "AssumedRole".into(),
            Key::PrincipalType => "User".into(),
            Key::UserName if is_user(principal) => (&*principal.name).into(),
            Key::Groups if is_user(principal) => {
                let groups = principal.permissions.iter().flat_map(|permissions| &permissions.groups);
                return groups.map(|name| Cow::Borrowed(&**name)).collect();
            }
            Key::PrincipalTag(wanted) if !principal.name.is_empty() => {
                let tags = principal.tags.iter().filter(|(tag, _)| tag == wanted);
                return tags.map(|(_, value)| Cow::Borrowed(&**value)).collect();
            }
            _ => {
                self.missing.borrow_mut().insert(key.name());
                return Vec::new();
            }
        };
        vec![value]
    }
}

/// Whether the caller of a simulation is a user, not a group, a role or a root user.
fn is_user(principal: &Principal) -> bool {
    !principal.name.is_empty() && !principal.is_root && principal.role_session().is_none()
}

/// Converts an entity to the simulated caller. A group gets no name, because a group cannot sign
/// requests.
fn caller(kind: Kind, entity: &Entity) -> Principal {
    let session = || Session {
        issued_ms: 0,
        parent: "".into(),
        role_session: Some("simulation".into()),
        web_identity: None,
        external_user: None,
        tags: Vec::new(),
    };
    if kind == Kind::Group {
        return Principal::default();
    }
    Principal {
        name: (*entity.name).into(),
        path: (*entity.path).into(),
        id: (*entity.id).into(),
        session: (kind == Kind::Role).then(|| Box::new(session())),
        tags: entity.tags.iter().map(|(tag, value)| (tag.to_lowercase().into(), (**value).into())).collect(),
        ..Principal::default()
    }
}

fn invalid(text: String) -> ApiError {
    ApiError::new(Code::InvalidInput, text)
}

impl Source {
    fn of(grant: &Grant<'_>) -> Self {
        let (holder, name, of) = (grant.holder.name.clone(), grant.name.to_owned(), grant.kind.name());
        let (id, kind) = match grant.arn {
            None => (format!("{of}_{holder}_{name}"), of),
            Some(arn) if arn.starts_with("arn:aws:iam::aws:") => (name.clone(), "aws-managed"),
            Some(_) => (name.clone(), "user-managed"),
        };
        let (text, policy) = (grant.document.shared_text(), grant.document.policy().clone());
        let holder_kind = if grant.is_from_login { "login" } else { of };
        Self { id, kind, name, holder: Some((holder_kind, holder)), text, policy }
    }

    /// The policy of an access key; `None` when the key may do everything that its user may.
    fn of_key(key: &AccessKey) -> Option<Self> {
        let document = key.policy.as_ref()?;
        let (text, policy) = (document.shared_text(), document.policy().clone());
        let (id, name) = (format!("key_{}", key.id), String::new());
        Some(Self { id, kind: "none", name, holder: Some(("key", key.id.clone())), text, policy })
    }

    /// A policy that the request brings along, with its text.
    fn sent(id: String, kind: &'static str, text: &str, policy: Policy) -> Self {
        Self { name: id.clone(), id, kind, holder: None, text: text.into(), policy: Arc::new(policy) }
    }

    /// The policies of identities that the request brings along under this name.
    fn all_sent(call_state: &ApiCall<'_>, list: &str) -> Result<Vec<Self>, ApiError> {
        let texts = call_state.form.members(list)?;
        let read = |(at, text): (usize, String)| {
            let id = format!("{list}.{}", at + 1);
            match Policy::parse_identity(text.as_bytes()) {
                Ok(policy) => Ok(Self::sent(id, "none", &text, policy)),
                Err(error) => Err(invalid(format!("The policy {id} is malformed: {error}"))),
            }
        };
        texts.into_iter().enumerate().map(read).collect()
    }

    /// Appends the response elements for these statements to `shown`, up to the size limit.
    fn show(&self, numbers: &[usize], budget: &Budget, shown: &mut Vec<Node>) {
        if numbers.is_empty() {
            return;
        }
        budget.spend(SCAN_STEPS * self.text.len());
        let ranges = statement_ranges(&self.text);
        let one = |number: &usize| {
            let range = ranges.get(*number).cloned().unwrap_or_default();
            let place = |at: usize| {
                let before = &self.text[..at];
                let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
                let line = before.matches('\n').count() + 1;
                Node::Fields(vec![("Line", line.into()), ("Column", column.into())])
            };
            Node::Fields(vec![
                ("SourcePolicyId", self.id.as_str().into()),
                ("SourcePolicyType", self.kind.into()),
                ("StartPosition", place(range.start)),
                ("EndPosition", place(range.end)),
                // Fields of this server, for `stria policy why`.
                ("PolicyName", self.name.as_str().into()),
                ("HolderType", self.holder.as_ref().map_or("", |(kind, _)| kind).into()),
                ("HolderName", self.holder.as_ref().map_or("", |(_, name)| name).into()),
                ("Statement", self.text[range].into()),
            ])
        };
        for number in numbers {
            if is_full(shown) {
                break;
            }
            budget.spend(2 * self.text.len());
            shown.push(one(number));
        }
    }
}

/// Whether a result has reached its limit of matched statements.
fn is_full(statements: &[Node]) -> bool {
    statements.len() >= STATEMENTS_MAX
        || statements.iter().map(Node::bytes).sum::<usize>() >= STATEMENT_BYTES_MAX
}

/// One pair of an action and a resource to evaluate.
struct SimulatedRequest<'a> {
    input: &'a SimulationInput,
    context: &'a SimulationContext<'a>,
    action: &'a str,
    resource: &'a str,
}

/// The decision for one pair, with functions that evaluate it against a single policy.
struct Evaluation<'a> {
    is_permitted: bool,
    /// Whether the bucket belongs to another account than the caller.
    is_cross_account: bool,
    evaluate: Box<dyn Fn(&Policy) -> Verdict + 'a>,
    /// The numbers of the statements that allow, or deny.
    statements: Box<dyn Fn(&Policy, bool) -> Vec<usize> + 'a>,
}

impl<'a> SimulatedRequest<'a> {
    fn by_s3(&'a self, action: &'static Action, path: &'a str, bucket: &BucketView<'_>) -> Evaluation<'a> {
        let (principal, context) = (Some(&self.input.principal), self.context);
        let access_request = AccessRequest { action: *action, resource: path, principal, context };
        let is_permitted = match action {
            Action::ListAllMyBuckets | Action::CreateBucket => {
                may(&self.input.principal, *action, path, context)
            }
            _ => {
                let want = RequiredAccess { actions: slice::from_ref(action), needs: Needs::BucketOwner };
                let key = path.split_once('/').map(|(_, key)| key);
                let ask = AuthzRequest { want, key, is_version: false, context };
                decide(principal, bucket, &ask, None) == Decision::Allowed
            }
        };
        Evaluation {
            is_permitted,
            is_cross_account: !self.input.principal.is_known_as(bucket.owner),
            evaluate: Box::new(move |policy| policy.evaluate(&access_request)),
            statements: Box::new(move |policy, allows| policy.matching_statements(&access_request, allows)),
        }
    }

    fn by_call(&'a self) -> Evaluation<'a> {
        let call = Call { action: self.action, resource: self.resource, context: self.context };
        Evaluation {
            is_permitted: self.input.principal.is_authorized(&call, ImplicitGrant::None),
            is_cross_account: false,
            evaluate: Box::new(move |policy| policy.evaluate_call(&call)),
            statements: Box::new(move |policy, allows| policy.matching_call_statements(&call, allows)),
        }
    }

    /// The element of the response about this combination; `of_bucket` is the policy of the bucket,
    /// when one takes part.
    fn shown(&self, evaluation: &Evaluation<'_>, of_bucket: Option<&Source>) -> Node {
        let (of_bucket, Policies { granted, boundary, of_key }) =
            (of_bucket.into_iter(), &self.input.policies);
        let all = granted.iter().chain(boundary).chain(of_key).chain(of_bucket.clone());
        let granting = granted.iter().chain(of_bucket);
        let budget = &self.context.budget;
        let is_too_complex = budget.is_exhausted();
        let statements = |sources: &mut dyn Iterator<Item = &Source>, allows| {
            let mut shown = Vec::new();
            for source in sources {
                if is_full(&shown) || budget.is_exhausted() {
                    break;
                }
                source.show(&(evaluation.statements)(&source.policy, allows), budget, &mut shown);
            }
            shown
        };
        let is_denied = |source: &Source| (evaluation.evaluate)(&source.policy) == Verdict::Denied;
        let (decision, matched) = match evaluation.is_permitted {
            true => ("allowed", statements(&mut granting.clone(), true)),
            false if is_too_complex => ("explicitDeny", Vec::new()),
            false if all.clone().any(is_denied) => ("explicitDeny", statements(&mut all.clone(), false)),
            false => ("implicitDeny", Vec::new()),
        };
        let allows = |source: &Source| (evaluation.evaluate)(&source.policy) == Verdict::Allowed;
        let missing = self.context.missing.take().into_iter().map(Node::from).collect();
        let mut fields = vec![
            ("EvalActionName", self.action.into()),
            ("EvalResourceName", self.resource.into()),
            ("EvalDecision", decision.into()),
            ("MatchedStatements", Node::List(matched)),
            ("MissingContextValues", Node::List(missing)),
        ];
        let mut detail = |name: &'static str, fact: &'static str, is_true: bool| {
            fields.push((name, Node::Fields(vec![(fact, is_true.into())])));
        };
        if let Some(boundary) = boundary {
            detail("PermissionsBoundaryDecisionDetail", "AllowedByPermissionsBoundary", allows(boundary));
        }
        // The other details are of this server, for `stria policy why`.
        if let Some(of_key) = of_key {
            detail("AccessKeyDecisionDetail", "AllowedByKeyPolicy", allows(of_key));
        }
        if evaluation.is_cross_account {
            let permissions = self.input.principal.permissions.as_ref();
            let is_allowed =
                permissions.is_some_and(|permissions| permissions.permit(false, &*evaluation.evaluate));
            detail("OtherAccountDecisionDetail", "AllowedByIdentityPolicies", is_allowed);
        }
        Node::Fields(fields)
    }
}

impl ApiCall<'_> {
    pub fn simulate_principal(&self) -> Result<Plan, ApiError> {
        let (arn, key) = self.simulated()?;
        let of_key = key.and_then(|key| Source::of_key(key));
        let access_key: Box<str> = key.map(|key| (*key.id).into()).unwrap_or_default();
        if arn == self.root_arn() {
            let who = Principal { name: "root".into(), is_root: true, access_key, ..Principal::default() };
            let policies = Policies { granted: vec![self.everything()], boundary: None, of_key };
            return self.simulate(who, policies, true);
        }
        let name = arn.rsplit('/').next().unwrap_or_default();
        let mut entities =
            Kind::ALL.into_iter().filter_map(|kind| Some((kind, self.account.entity(kind, name)?)));
        let found = entities.find(|(kind, entity)| self.account.arn(*kind, entity) == arn);
        let (kind, entity) = found.ok_or_else(|| {
            let text = format!("{arn} cannot be found. Give the ARN of a user, group or role.");
            ApiError::new(Code::NoSuchEntity, text)
        })?;
        let mut granted: Vec<Source> =
            self.account.grants(kind, &entity.name).map(|grant| Source::of(&grant)).collect();
        granted.extend(Source::all_sent(self, "PolicyInputList")?);
        let boundary = self.boundary_sent()?.or_else(|| self.boundary_of(entity));
        let who = Principal { access_key, ..caller(kind, entity) };
        self.simulate(who, Policies { granted, boundary, of_key }, true)
    }

    pub fn simulate_custom(&self) -> Result<Plan, ApiError> {
        self.check("*")?;
        self.form.needed("PolicyInputList.member.1")?;
        let granted = Source::all_sent(self, "PolicyInputList")?;
        let policies = Policies { granted, boundary: self.boundary_sent()?, of_key: None };
        self.simulate(Principal::default(), policies, false)
    }

    fn root_arn(&self) -> String {
        format!("arn:aws:iam::{}:root", self.account.record.id)
    }

    /// Authorizes the caller and returns the ARN of the simulated principal. `AccessKeyId` is an
    /// extension: it selects the key's user and includes the key's policy.
    fn simulated(&self) -> Result<(String, Option<&Arc<AccessKey>>), ApiError> {
        let Some(id) = self.form.get("AccessKeyId")? else {
            let arn = self.form.needed("PolicySourceArn")?;
            self.check(&arn)?;
            return Ok((arn, None));
        };
        let key = self.account.keys.get(&id);
        let user = key.and_then(|key| self.account.entity(Kind::User, key.user.as_deref()?));
        // Do not reveal to an unauthorized caller whether the key exists.
        let arn = user.map_or_else(|| self.root_arn(), |user| self.account.arn(Kind::User, user));
        self.check(&arn)?;
        if key.is_none() {
            let text = format!("The Access Key with id {id} cannot be found.");
            return Err(ApiError::new(Code::NoSuchEntity, text));
        }
        Ok((arn, key))
    }

    /// The policy that stands for the permissions of the account's root user.
    fn everything(&self) -> Source {
        let name = "AdministratorAccess";
        let document = self.account.document(&builtin_arn(name)).expect("the policy is built in");
        Source {
            id: name.to_owned(),
            kind: "aws-managed",
            name: name.to_owned(),
            holder: Some(("root", self.account.record.name.clone())),
            text: document.shared_text(),
            policy: document.policy().clone(),
        }
    }

    fn boundary_sent(&self) -> Result<Option<Source>, ApiError> {
        Ok(Source::all_sent(self, "PermissionsBoundaryPolicyInputList")?.pop())
    }

    fn boundary_of(&self, entity: &Entity) -> Option<Source> {
        let arn = entity.boundary.as_deref()?;
        let (name, document) = (arn.rsplit('/').next().unwrap_or_default(), self.account.document(arn)?);
        let grant =
            Grant { kind: Kind::User, holder: entity, arn: Some(arn), name, document, is_from_login: false };
        Some(Source { holder: Some(("boundary", entity.name.clone())), ..Source::of(&grant) })
    }

    /// Evaluates every action on every resource for the principal `who` with these policies.
    fn simulate(&self, who: Principal, policies: Policies, uses_buckets: bool) -> Result<Plan, ApiError> {
        let record = &self.account.record;
        let caller = self.form.get("CallerArn")?;
        let caller = caller.map(|arn| match arn.split_once(":user/") {
            Some((_, path)) => Ok(path.rsplit('/').next().unwrap_or_default().into()),
            None => Err(invalid(format!("CallerArn {arn} is no ARN of a user."))),
        });
        let who = match caller.transpose()? {
            Some(name) => Principal { name, ..Principal::default() },
            None => who,
        };
        let resource_policy = self.form.get("ResourcePolicy")?;
        if who.name.is_empty() && resource_policy.is_some() {
            return Err(invalid("ResourcePolicy needs a caller: give CallerArn.".to_owned()));
        }
        let user = self.account.entity(Kind::User, &who.name);
        let groups = user.into_iter().flat_map(|user| self.account.effective_groups(user));
        // `CallerArn` is not authorized, so it must not reveal the claims of its user.
        let external = self.account.user(&who).and_then(|user| user.external.as_deref());
        let permissions = Permissions {
            claims: external.map(|external| Arc::new(external.identity.clone())),
            granted: policies.granted.iter().map(|source| source.policy.clone()).collect(),
            boundary: policies.boundary.as_ref().map(|source| source.policy.clone()),
            limits: policies.of_key.iter().map(|source| vec![source.policy.clone()]).collect(),
            is_of_role: who.role_session().is_some(),
            groups: groups.map(|group| group.name.as_str().into()).collect(),
        };
        let principal = Principal {
            canonical_id: (*record.canonical_id).into(),
            account: Some((*record.id).into()),
            owner_ids: vec![(*record.canonical_id).into()],
            permissions: Some(Arc::new(permissions)),
            ..who
        };
        let owner = self.form.get("ResourceOwner")?;
        let owner = owner.map(|arn| {
            let account = arn.split(':').nth(4).and_then(|id| self.request.accounts.account(id));
            // An unknown owner never matches the caller.
            account.map_or(arn, |account| account.record.canonical_id.clone())
        });
        let owner = owner.unwrap_or_else(|| record.canonical_id.clone());
        let input = SimulationInput { principal, policies, resource_policy, owner, uses_buckets };
        self.evaluate_all(&input)
    }

    fn evaluate_all(&self, input: &SimulationInput) -> Result<Plan, ApiError> {
        self.form.needed("ActionNames.member.1")?;
        let actions = self.form.members("ActionNames")?;
        let mut resources = self.form.members("ResourceArns")?;
        if resources.is_empty() {
            resources.push("*".to_owned());
        }
        let entries = &self.context_entries()?;
        let marker = self.form.get("Marker")?.map(|text| text.parse::<usize>());
        let start =
            marker.transpose().map_err(|_| invalid("The marker is none of this server.".to_owned()))?;
        let (start, most) = (start.unwrap_or(0), self.form.items_max()?.min(RESULTS_MAX));
        let all = actions.iter().flat_map(|action| resources.iter().map(move |resource| (action, resource)));
        let (mut shown, mut steps, mut bytes) = (Vec::new(), 0, 0);
        for (action, resource) in all.skip(start).take(most) {
            let (principal, call_state) = (&input.principal, self.request.context);
            let context = SimulationContext {
                entries,
                budget: Budget::default(),
                principal,
                call_state,
                missing: RefCell::default(),
            };
            let result = self.evaluate(&SimulatedRequest { input, context: &context, action, resource })?;
            (steps, bytes) = (steps + context.budget.spent(), bytes + result.bytes());
            shown.push(result);
            if steps >= PAGE_STEPS_MAX || bytes >= PAGE_BYTES_MAX {
                break;
            }
        }
        let next = start.saturating_add(shown.len());
        let is_truncated = next < actions.len() * resources.len();
        let mut fields = vec![("EvaluationResults", Node::List(shown)), ("IsTruncated", is_truncated.into())];
        if is_truncated {
            fields.push(("Marker", next.into()));
        }
        Ok(self.reads(Response::with(fields)))
    }

    /// The context entries in the form. Condition keys that this server does not support are
    /// omitted.
    fn context_entries(&self) -> Result<Vec<(Key, Vec<String>)>, ApiError> {
        // The form is read once, because a look-up for each value would take quadratic time.
        let mut entries: BTreeMap<usize, (String, Vec<String>)> = BTreeMap::new();
        for (name, value) in self.form.0.decoded().flatten() {
            let name = String::from_utf8_lossy(&name);
            let field = name.strip_prefix("ContextEntries.member.").and_then(|rest| rest.split_once('.'));
            let Some((Ok(nth), field)) = field.map(|(nth, field)| (nth.parse(), field)) else { continue };
            let (entry, value) =
                (entries.entry(nth).or_default(), String::from_utf8_lossy(&value).into_owned());
            if field == "ContextKeyName" {
                entry.0 = value;
            } else if field.starts_with("ContextKeyValues.member.") {
                entry.1.push(value);
            }
        }
        if entries.len() > ENTRIES_MAX {
            return Err(invalid(format!("ContextEntries has more than {ENTRIES_MAX} members.")));
        }
        let parse = |(name, values): (String, Vec<String>)| {
            Some((Key::parse(&name).or_else(|| Key::of_other_service(&name))?, values))
        };
        Ok(entries.into_values().filter_map(parse).collect())
    }

    fn evaluate(&self, simulated_request: &SimulatedRequest<'_>) -> Result<Node, ApiError> {
        let &SimulatedRequest { input, action, resource, .. } = simulated_request;
        let is_name = |part: &str| !part.is_empty() && !part.contains('*');
        if !action.split_once(':').is_some_and(|(service, name)| is_name(service) && is_name(name)) {
            return Err(invalid(format!("{action} is no action: give one such as s3:GetObject, without *.")));
        }
        let Some(s3) = Action::named(action) else {
            if action.get(..3).is_some_and(|service| service.eq_ignore_ascii_case("s3:")) {
                return Err(invalid(format!("S3 has no action {action}.")));
            }
            return Ok(simulated_request.shown(&simulated_request.by_call(), None));
        };
        let path = resource.split_once(":s3:::").map_or(resource, |(_, path)| path);
        let name = path.split_once('/').map_or(path, |(name, _)| name);
        let known = self.request.buckets.find(name).filter(|_| input.uses_buckets);
        let owner = known.as_ref().map_or(&*input.owner, |known| known.view.owner);
        let (settings, policy) = match (&input.resource_policy, &known) {
            (Some(text), _) => {
                simulated_request.context.budget.spend(COMPILE_STEPS * text.len());
                let policy = Policy::parse(text.as_bytes(), name)
                    .map_err(|error| invalid(format!("ResourcePolicy is malformed: {error}")))?;
                let id = "ResourcePolicy".to_owned();
                let source = Source::sent(id, "resource", text, policy.clone());
                (Cow::Owned(Settings { policy: Some(policy), ..Settings::default() }), Some(source))
            }
            (None, Some(known)) => {
                let settings = known.view.settings;
                // The policy of another account's bucket affects the decision, but must not be
                // revealed.
                let policy = settings.policy.as_ref().filter(|_| input.principal.is_known_as(owner));
                simulated_request.context.budget.spend(policy.map_or(0, Policy::memory_bytes));
                let source = policy.map(|policy| Source {
                    holder: Some(("bucket", name.to_owned())),
                    ..Source::sent(format!("bucket_{name}"), "resource", known.policy, policy.clone())
                });
                (Cow::Borrowed(settings), source)
            }
            (None, None) => (Cow::Owned(Settings::default()), None),
        };
        let view = BucketView { name, owner, settings: &settings };
        Ok(simulated_request.shown(&simulated_request.by_s3(s3, path, &view), policy.as_ref()))
    }
}
