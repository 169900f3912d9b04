//! The differences between MinIO's policy language and AWS's, as far as they are tables.
//!
//! Invariant: a MinIO policy denies at least what it denies on MinIO, whichever API carries the
//! request. Source: MinIO's documentation of policy actions, and the behaviour of its release
//! 2025-01-20.

use crate::{
    action::{Action, Action::*, ActionSet},
    document::{Json, shape},
    error::PolicyError,
};

/// The elements of a document and of a statement. MinIO reads their names in any case.
const ELEMENTS: [&str; 8] =
    ["Version", "Statement", "Effect", "Action", "NotAction", "Resource", "NotResource", "Condition"];

/// Actions that also stand for others on MinIO. The others keep their own meaning.
const COVERS: &[(Action, &[Action])] = &[
    (GetObject, &[GetObjectVersion]),
    (GetObjectVersion, &[GetObject]),
    (GetBucketTagging, &[ListTagsForResource]),
    (PutBucketTagging, &[TagResource, UntagResource]),
    (GetBucketPolicy, &[GetBucketAcl, GetObjectAcl, GetObjectVersionAcl, GetBucketWebsite, GetBucketLogging]),
    (GetBucketPolicy, &[GetAccelerateConfiguration, GetBucketRequestPayment]),
    (GetBucketPolicy, &[GetBucketPublicAccessBlock, GetBucketOwnershipControls]),
    // On MinIO nothing but the bucket policy can open a bucket to others.
    (PutBucketPolicy, &[PutBucketAcl, PutObjectAcl, PutObjectVersionAcl]),
    (PutBucketPolicy, &[PutBucketPublicAccessBlock, PutBucketOwnershipControls]),
];

/// Actions on versions that MinIO permits only through the action on the object. Naming the action
/// on the version denies, but does not allow.
const REPLACES: [(Action, Action); 4] = [
    (DeleteObject, DeleteObjectVersion),
    (GetObjectTagging, GetObjectVersionTagging),
    (PutObjectTagging, PutObjectVersionTagging),
    (DeleteObjectTagging, DeleteObjectVersionTagging),
];

/// Returns the action that MinIO tries after it has refused `action`, even by an explicit denial.
pub(crate) fn fallback(action: Action) -> Option<Action> {
    (action == ListBucketVersions).then_some(ListBucket)
}

/// Actions that change or show who has access to a bucket, or that start work which needs an
/// author. MinIO can allow them to anonymous callers; Stria never does.
pub(crate) const MANAGEMENT: [Action; 5] = [
    GetBucketPolicy,
    PutBucketPolicy,
    DeleteBucketPolicy,
    PutBucketNotification,
    PutReplicationConfiguration,
];

/// Actions for which MinIO has no name of its own, so that no wildcard on objects allows them.
const ACL_ACTIONS: [Action; 4] = [GetObjectAcl, GetObjectVersionAcl, PutObjectAcl, PutObjectVersionAcl];

/// Returns whether a bucket policy of MinIO can allow `action` here.
pub(crate) fn is_for_anonymous(action: Action) -> bool {
    let opens_bucket = [PutBucketAcl, PutBucketPublicAccessBlock, PutBucketOwnershipControls];
    ![&MANAGEMENT[..], &ACL_ACTIONS, &opens_bucket].iter().any(|actions| actions.contains(&action))
}

/// Removes the statements of a bucket policy that name particular principals. MinIO consults a
/// bucket policy only for anonymous callers, so those statements have no effect.
///
/// # Errors
/// [`PolicyError::Missing`] if a statement has no principal.
pub(crate) fn anonymous_statements(document: Json) -> Result<Json, PolicyError> {
    let Json::Object(mut fields) = document else { return Ok(document) };
    let field = |object: &'_ Json, wanted: &str| {
        object.fields().ok()?.iter().position(|(name, _)| name.eq_ignore_ascii_case(wanted))
    };
    let is_for_all_principals = |statement: &Json| {
        let at = field(statement, "Principal").ok_or(PolicyError::Missing("Principal"))?;
        let mut principals = &statement.fields()?[at].1;
        if let Some(at) = field(principals, "AWS") {
            principals = &principals.fields()?[at].1;
        }
        let is_wildcard = |name: &&str| !name.is_empty() && name.bytes().all(|byte| byte == b'*');
        Ok::<_, PolicyError>(principals.texts()?.iter().any(is_wildcard))
    };
    for (_, value) in fields.iter_mut().filter(|(name, _)| name.eq_ignore_ascii_case("Statement")) {
        let statements = match std::mem::replace(value, Json::Null) {
            Json::List(statements) => statements,
            statement => vec![statement],
        };
        let mut kept = Vec::new();
        for statement in statements {
            if is_for_all_principals(&statement)? {
                kept.push(statement);
            }
        }
        *value = Json::List(kept);
    }
    Ok(Json::Object(fields))
}

/// Returns the actions that a MinIO statement is about, given those that it names.
/// `is_restriction` says that naming an action takes it away: `Deny` with `Action`, or `Allow` with
/// `NotAction`.
pub(crate) fn covered_actions(named: ActionSet, names: &[&str], is_restriction: bool) -> ActionSet {
    let mut covered = named;
    for (_, others) in COVERS.iter().filter(|(action, _)| named.contains(*action)) {
        covered = others.iter().fold(covered, |set, other| set.with(*other, true));
    }
    for (action, on_version) in REPLACES {
        let is_covered = named.contains(action) || (is_restriction && named.contains(on_version));
        covered = covered.with(on_version, is_covered);
    }
    // S3 has one action for putting and deleting CORS rules; MinIO has two.
    if is_restriction && names.iter().any(|name| name.eq_ignore_ascii_case("s3:DeleteBucketCors")) {
        covered = covered.with(PutBucketCORS, true);
    }
    covered
}

/// Rewrites a document or a statement to the elements that MinIO reads: names in their usual case,
/// and no unknown or empty elements.
///
/// # Errors
/// [`PolicyError::Shape`] if two names differ only in case.
pub(crate) fn normalize(value: Json) -> Result<Json, PolicyError> {
    let fields = match value {
        Json::List(items) => {
            return items.into_iter().map(normalize).collect::<Result<_, _>>().map(Json::List);
        }
        Json::Object(fields) => fields,
        other => return Ok(other),
    };
    let mut known: Vec<(String, Json)> = Vec::new();
    for (name, value) in fields {
        let Some(name) = ELEMENTS.into_iter().find(|element| element.eq_ignore_ascii_case(&name)) else {
            // Go's JSON decoder also folds some letters outside ASCII into these names.
            if !name.is_ascii() {
                return Err(crate::statement::unknown(&name));
            }
            continue;
        };
        if value == Json::Null || value.items().is_empty() {
            continue;
        }
        if known.iter().any(|(other, _)| other == name) {
            return Err(shape(&format!("`{name}` appears twice")));
        }
        known.push((name.to_owned(), if name == "Statement" { normalize(value)? } else { value }));
    }
    Ok(Json::Object(known))
}

/// Returns the MinIO admin action whose denial also denies an IAM operation, without the prefix
/// `admin:`. Both names are in lower case. An operation without a counterpart keeps its name, so
/// that a denial of `admin:*` covers it.
pub(crate) fn admin_counterpart(operation: &str) -> &str {
    let is_any = |words: &[&str]| words.iter().any(|word| operation.contains(word));
    let is_read = ["get", "list", "simulate"].iter().any(|verb| operation.starts_with(verb));
    match operation {
        "createrole" | "updateuser" => "createuser",
        "deleterole" => "deleteuser",
        "listgroupsforuser" | "listattacheduserpolicies" => "getuser",
        "listattachedgrouppolicies" => "getgroup",
        "creategroup" => "addusertogroup",
        "deletegroup" => "removeuserfromgroup",
        "createpolicyversion" | "setdefaultpolicyversion" => "createpolicy",
        "deletepolicyversion" => "deletepolicy",
        "getpolicyversion" | "listpolicyversions" => "getpolicy",
        "listpolicies" | "listentitiesforpolicy" => "listuserpolicies",
        "createaccesskey" => "createserviceaccount",
        "listaccesskeys" => "listserviceaccounts",
        "updateaccesskey" | "putaccesskeylimit" => "updateserviceaccount",
        "deleteaccesskey" => "removeserviceaccount",
        "getquota" => "getbucketquota",
        "putquota" | "deletequota" => "setbucketquota",
        "listquotas" => "datausageinfo",
        "getaccountsummary" => "serverinfo",
        _ if !is_read && is_any(&["userpolicy", "grouppolicy", "rolepolicy", "permissionsboundary"]) => {
            "attachuserorgrouppolicy"
        }
        _ => operation,
    }
}

/// Returns a second admin action that MinIO requires for the effect of an IAM operation, so that
/// its denial denies the operation too. `is_on_caller` says whether the target is the caller's own
/// user.
pub(crate) fn second_admin_action(
    operation: &str,
    is_on_caller: impl FnOnce() -> bool,
) -> Option<&'static str> {
    match operation {
        // Rewriting a policy changes the permissions of every entity that it is attached to.
        "createpolicyversion" | "setdefaultpolicyversion" => Some("admin:attachuserorgrouppolicy"),
        "putuserpolicy" | "putgrouppolicy" | "putrolepolicy" => Some("admin:createpolicy"),
        // A key for another user is as good as resetting that user's secret.
        "createaccesskey" if !is_on_caller() => Some("admin:createuser"),
        _ => None,
    }
}
