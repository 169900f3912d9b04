//! Responses as trees of named values, and their text in XML.

use stria_accounts::{AccessKey, Account, Document, Entity, External, Kind, ManagedPolicy};
use stria_http::percent::{Keep, encode};
use stria_iam::ExternalUserId;
use stria_s3::xml::Writer;

use crate::{ApiCall, tags::Tags};

/// Namespace of IAM's responses.
pub const IAM: &str = "https://iam.amazonaws.com/doc/2010-05-08/";
const STS: &str = "https://sts.amazonaws.com/doc/2011-06-15/";

/// A value in a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Node {
    /// A text.
    Text(String),
    /// A time, in milliseconds since 1970.
    Time(u64),
    /// Elements called `member`.
    List(Vec<Node>),
    /// Elements called `entry`.
    Entries(Vec<Node>),
    /// Elements with names.
    Fields(Vec<(&'static str, Node)>),
}

impl Node {
    /// Returns an estimate of the node's size in XML, in bytes, without escapes.
    pub fn bytes(&self) -> usize {
        32 + match self {
            Self::Text(text) => text.len(),
            Self::Time(_) => 0,
            Self::List(all) | Self::Entries(all) => all.iter().map(Self::bytes).sum(),
            Self::Fields(fields) => fields.iter().map(|(_, node)| node.bytes()).sum(),
        }
    }
}

impl From<&str> for Node {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Node {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<bool> for Node {
    fn from(value: bool) -> Self {
        Self::Text(value.to_string())
    }
}

impl From<u64> for Node {
    fn from(value: u64) -> Self {
        Self::Text(value.to_string())
    }
}

impl From<usize> for Node {
    fn from(value: usize) -> Self {
        Self::Text(value.to_string())
    }
}

/// Whether an operation belongs to STS, whose responses name another service.
pub fn is_of_sts(action: &str) -> bool {
    action.starts_with("AssumeRole")
        || ["GetCallerIdentity", "GetSessionToken", "GetAccessKeyInfo"].contains(&action)
}

/// The contents of a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    action: &'static str,
    /// The elements of the result; `None` for an operation without a result.
    result: Option<Vec<(&'static str, Node)>>,
}

impl Response {
    /// The response to an operation without a result.
    pub const EMPTY: Self = Self { action: "", result: None };

    /// A response with these elements.
    pub fn with(fields: Vec<(&'static str, Node)>) -> Self {
        Self { action: "", result: Some(fields) }
    }

    pub(crate) fn of(self, action: &'static str) -> Self {
        Self { action, ..self }
    }
}

/// Writes the body of a response.
pub fn write_response(response: &Response, request_id: &str, out: &mut Vec<u8>) {
    let Response { action, result } = response;
    let (response, name) = (format!("{action}Response"), format!("{action}Result"));
    let mut xml = Writer::document(out);
    xml.open_with_namespace(&response, if is_of_sts(action) { STS } else { IAM });
    if let Some(fields) = result {
        xml.open(&name);
        write_fields(&mut xml, fields);
        xml.close(&name);
    }
    xml.open("ResponseMetadata");
    xml.text("RequestId", request_id);
    xml.close("ResponseMetadata");
    xml.close(&response);
}

fn write_fields(xml: &mut Writer<'_>, fields: &[(&'static str, Node)]) {
    for (name, node) in fields {
        write(xml, name, node);
    }
}

fn write(xml: &mut Writer<'_>, name: &str, node: &Node) {
    match node {
        Node::Text(text) => xml.text(name, text),
        Node::Time(ms) => xml.time(name, *ms),
        Node::List(all) => {
            xml.open(name);
            all.iter().for_each(|one| write(xml, "member", one));
            xml.close(name);
        }
        Node::Entries(all) => {
            xml.open(name);
            all.iter().for_each(|one| write(xml, "entry", one));
            xml.close(name);
        }
        Node::Fields(fields) => {
            xml.open(name);
            write_fields(xml, fields);
            xml.close(name);
        }
    }
}

/// The response to GetCallerIdentity.
pub fn caller(call_state: &ApiCall<'_>) -> Response {
    let principal = call_state.request.principal;
    let account = &call_state.account.record.id;
    let id = if principal.is_root { account } else { &*principal.id };
    Response::with(vec![
        ("Arn", principal.caller_arn().into()),
        ("UserId", id.into()),
        ("Account", account.as_str().into()),
    ])
}

/// A user, group or role, as responses show it.
pub fn entity(call_state: &ApiCall<'_>, kind: Kind, entity: &Entity) -> Node {
    Node::Fields(entity_fields(call_state, kind, entity))
}

/// A member of a group, or a group of a user. `IsFromLogin` is a field of this server. It marks a
/// membership that only a company login gives, so that RemoveUserFromGroup does not end it.
pub fn membership(call_state: &ApiCall<'_>, kind: Kind, entity: &Entity, is_from_login: bool) -> Node {
    let mut fields = entity_fields(call_state, kind, entity);
    if is_from_login {
        fields.push(("IsFromLogin", true.into()));
    }
    Node::Fields(fields)
}

fn entity_fields(call_state: &ApiCall<'_>, kind: Kind, entity: &Entity) -> Vec<(&'static str, Node)> {
    let (name, id) = match kind {
        Kind::User => ("UserName", "UserId"),
        Kind::Group => ("GroupName", "GroupId"),
        Kind::Role => ("RoleName", "RoleId"),
    };
    let mut fields = vec![
        ("Path", entity.path.as_str().into()),
        (name, entity.name.as_str().into()),
        (id, entity.id.as_str().into()),
        ("Arn", call_state.account.arn(kind, entity).into()),
        ("CreateDate", Node::Time(entity.created_ms)),
    ];
    if let Some(terms) = &entity.role {
        fields.push(("AssumeRolePolicyDocument", escaped(&terms.trust)));
        fields.push(("MaxSessionDuration", (terms.session_s_max as usize).into()));
        fields.push(("Description", terms.description.as_str().into()));
    }
    if let Some(arn) = &entity.boundary {
        let boundary = vec![
            ("PermissionsBoundaryType", "Policy".into()),
            ("PermissionsBoundaryArn", arn.as_str().into()),
        ];
        fields.push(("PermissionsBoundary", Node::Fields(boundary)));
    }
    fields.extend(tags(&entity.tags));
    // A field of this server: AWS refuses access keys one by one only.
    if entity.is_disabled {
        fields.push(("IsDisabled", true.into()));
    }
    if let Some(external) = &entity.external {
        fields.push(("Login", login(call_state, entity, external)));
    }
    fields
}

/// The company login of a user, which is a field of this server: its provider, whether it gives
/// access, and the policies that it brings.
fn login(call_state: &ApiCall<'_>, user: &Entity, external: &External) -> Node {
    let account = call_state.account;
    let id = ExternalUserId { account: account.record.id.as_str().into(), id: user.id.as_str().into() };
    let request = call_state.request;
    let state = match () {
        () if user.is_disabled => "disabled",
        () if external.is_gone => "gone",
        () if request.logins.admits(request.accounts, Some(&id), request.now_ms) => "enabled",
        () => "expired",
    };
    let policies = account.external_grants(external).map(|(name, _)| Node::from(name));
    Node::Fields(vec![
        ("Provider", external.identity.provider.as_str().into()),
        ("State", state.into()),
        ("PolicyNames", Node::List(policies.collect())),
    ])
}

/// The text of a document as responses have it: percent-encoded.
pub fn escaped(document: &Document) -> Node {
    let mut out = Vec::new();
    encode(document.text().as_bytes(), Keep::Unreserved, &mut out);
    String::from_utf8_lossy(&out).into_owned().into()
}

/// One tag as a member of a list.
pub fn tag((key, value): (&String, &String)) -> Node {
    Node::Fields(vec![("Key", key.as_str().into()), ("Value", value.as_str().into())])
}

/// The element `Tags` of a resource; `None` if it has no tags.
pub fn tags(tags: &Tags) -> Option<(&'static str, Node)> {
    (!tags.is_empty()).then(|| ("Tags", Node::List(tags.iter().map(tag).collect())))
}

/// The fields of a managed policy in a listing, which omits tags.
pub fn policy(account: &Account, policy: &ManagedPolicy, arn: String) -> Vec<(&'static str, Node)> {
    let attached = account.attachment_count(&arn);
    let bounded = account.boundary_count(&arn);
    let changed_ms = policy.versions.values().map(|version| version.created_ms).max().unwrap_or_default();
    vec![
        ("PolicyName", policy.name.as_str().into()),
        ("PolicyId", policy.id.as_str().into()),
        ("Arn", arn.into()),
        ("Path", policy.path.as_str().into()),
        ("DefaultVersionId", format!("v{}", policy.default).into()),
        ("AttachmentCount", attached.into()),
        ("PermissionsBoundaryUsageCount", bounded.into()),
        ("IsAttachable", true.into()),
        ("Description", policy.description.as_str().into()),
        ("CreateDate", Node::Time(policy.created_ms)),
        ("UpdateDate", Node::Time(changed_ms)),
    ]
}

/// The number of standard AWS fields in [`key`]. This server's extensions follow them.
pub const KEY_FIELDS_OF_AWS: usize = 4;

/// An access key, as responses show it, without its secret. `now_ms` is the current time, in
/// milliseconds since 1970.
pub fn key(key: &AccessKey, user: &str, now_ms: u64) -> Vec<(&'static str, Node)> {
    let status = match key.expires_ms {
        Some(end) if end <= now_ms => "Expired",
        _ if key.is_active => "Active",
        _ => "Inactive",
    };
    let mut fields = vec![
        ("UserName", user.into()),
        ("AccessKeyId", key.id.as_str().into()),
        ("Status", status.into()),
        ("CreateDate", Node::Time(key.created_ms)),
    ];
    assert_eq!(fields.len(), KEY_FIELDS_OF_AWS);
    fields.extend(key.expires_ms.map(|end| ("ExpirationDate", Node::Time(end))));
    if !key.description.is_empty() {
        fields.push(("Description", key.description.as_str().into()));
    }
    if key.policy.is_some() {
        fields.push(("HasPolicy", true.into()));
    }
    let rate = key.rate.unwrap_or_default();
    let limits = [("RequestsPerSecond", rate.requests), ("BytesPerSecond", rate.bytes)];
    fields.extend(limits.into_iter().filter_map(|(name, limit)| Some((name, Node::from(limit?.get())))));
    fields
}
