//! Set-up and clean-up for the IAM cases: creates an administrator, and removes a case's entities.
//!
//! Invariant: only users, groups, roles and policies with the names of the case are removed.

use crate::{check::elements, expand::Names, run::Session, target::Target};

/// Names of users, groups, roles and policies that the lines of a case can use. Nothing of that
/// name exists when the case begins.
pub const NAMES: [&str; 7] = ["user", "user2", "group", "group2", "role", "policy", "policy2"];

/// A dependency of a user or group: the operation that lists it, the XML element with its name, and
/// the operation and parameter that remove it.
type Dependency = (&'static str, &'static str, &'static str, &'static str);

const OF_USERS: [Dependency; 4] = [
    ("ListAccessKeys", "AccessKeyId", "DeleteAccessKey", "AccessKeyId"),
    ("ListGroupsForUser", "GroupName", "RemoveUserFromGroup", "GroupName"),
    ("ListAttachedUserPolicies", "PolicyArn", "DetachUserPolicy", "PolicyArn"),
    ("ListUserPolicies", "PolicyNames/member", "DeleteUserPolicy", "PolicyName"),
];
const OF_GROUPS: [Dependency; 3] = [
    ("GetGroup", "Users/member/UserName", "RemoveUserFromGroup", "UserName"),
    ("ListAttachedGroupPolicies", "PolicyArn", "DetachGroupPolicy", "PolicyArn"),
    ("ListGroupPolicies", "PolicyNames/member", "DeleteGroupPolicy", "PolicyName"),
];

const OF_ROLES: [Dependency; 2] = [
    ("ListAttachedRolePolicies", "PolicyArn", "DetachRolePolicy", "PolicyArn"),
    ("ListRolePolicies", "PolicyNames/member", "DeleteRolePolicy", "PolicyName"),
];

/// Calls IAM. Returns the response body on success.
fn call(session: &mut Session<'_>, names: &Names, action: &str, fields: &[(&str, &str)]) -> Option<String> {
    let fields = fields.iter().map(|(name, value)| format!("{name}={value}"));
    let segments: Vec<String> = [format!("IAM {action}")].into_iter().chain(fields).collect();
    let (response, _) = session.send(&segments, names).ok()?;
    (response.status == 200).then(|| response.text())
}

/// Creates an administrator with the operator's credentials of a new server. Returns the
/// administrator's access key and secret.
///
/// # Errors
/// Names the operation that failed.
pub fn make_administrator(operator: &Target) -> Result<(String, String), String> {
    let (mut session, names) = (Session::new(operator), Names::new());
    let user = ("UserName", "conformance-administrator");
    let policy = ("PolicyArn", "arn:aws:iam::aws:policy/AdministratorAccess");
    let mut made = String::new();
    for (action, fields) in
        [("CreateUser", &[user][..]), ("AttachUserPolicy", &[user, policy]), ("CreateAccessKey", &[user])]
    {
        made = call(&mut session, &names, action, fields).ok_or_else(|| format!("{action} failed"))?;
    }
    let part = |name: &str| elements(&made, name).into_iter().next();
    part("AccessKeyId").zip(part("SecretAccessKey")).ok_or_else(|| "an access key without its secret".into())
}

/// Id of the administrator's account; empty when there is no administrator.
pub fn account(target: &Target) -> String {
    let asking = target.for_case(&["iam".to_owned()]);
    let asked = Session::new(&asking).send(&["STS GetCallerIdentity".to_owned()], &Names::new());
    let text = asked.map(|(response, _)| response.text()).unwrap_or_default();
    elements(&text, "Account").into_iter().next().unwrap_or_default()
}

/// Removes the users, groups, roles and policies that a case made.
pub fn clean(session: &mut Session<'_>, names: &Names) {
    let kinds: [(&str, &[Dependency], &[&str]); 3] = [
        ("User", &OF_USERS, &["user", "user2"]),
        ("Group", &OF_GROUPS, &["group", "group2"]),
        ("Role", &OF_ROLES, &["role"]),
    ];
    for (kind, rests, called) in kinds {
        for name in called.iter().map(|name| names[*name].as_str()) {
            let own = (&*format!("{kind}Name"), name);
            if call(session, names, &format!("Get{kind}"), &[own]).is_none() {
                continue;
            }
            for (list, element, remove, parameter) in rests {
                let listed = call(session, names, list, &[own]).unwrap_or_default();
                for one in elements(&listed, element) {
                    call(session, names, remove, &[own, (parameter, &one)]);
                }
            }
            call(session, names, &format!("Delete{kind}"), &[own]);
        }
    }
    for name in ["policy", "policy2"].map(|name| &names[name]) {
        let arn = ("PolicyArn", &*format!("arn:aws:iam::{}:policy/{name}", names["account"]));
        let versions = call(session, names, "ListPolicyVersions", &[arn]).unwrap_or_default();
        for version in elements(&versions, "VersionId") {
            call(session, names, "DeletePolicyVersion", &[arn, ("VersionId", &version)]);
        }
        call(session, names, "DeletePolicy", &[arn]);
    }
}
