//! Requests and their responses, without a server.

use std::borrow::Cow;

use stria_accounts::{Accounts, Change, Command, External, LoginPolicy, SecretDecryptor};
use stria_http::Query;
use stria_iam::{Context, Key, Principal, WebIdentity};
use zeroize::Zeroizing;

use crate::{ApiError, Buckets, Code, KnownBucket, Request, plan, write_error, write_response};

const ID: &str = "111122223333";

struct Nothing;

impl Context for Nothing {
    fn budget(&self) -> &stria_iam::Budget {
        Box::leak(Box::default())
    }

    fn values(&self, _: &Key) -> Vec<Cow<'_, str>> {
        Vec::new()
    }
}

impl Buckets for Nothing {
    fn find(&self, _: &str) -> Option<KnownBucket<'_>> {
        None
    }
}

struct Service {
    accounts: Accounts,
    root: Principal,
}

impl Service {
    fn new() -> Self {
        let opener = SecretDecryptor::new(|key| Some(Zeroizing::new(key.sealed.clone())));
        let accounts = Accounts::load(std::iter::empty(), opener).expect("empty");
        let change = Change::CreateAccount {
            name: "main".into(),
            canonical_id: "c0".into(),
            now_ms: 1000,
            root_key: None,
        };
        let accounts = accounts.apply(&Command { account: ID.into(), change }).expect("new");
        let root =
            Principal { account: Some(ID.into()), is_root: true, is_operator: true, ..Principal::default() };
        Self { accounts, root }
    }

    fn ask_as(&mut self, principal: &Principal, form: &str) -> Result<String, ApiError> {
        let request = Request {
            form: Query::new(form.as_bytes()),
            principal,
            secret_mark: 0,
            context: &Nothing,
            accounts: &self.accounts,
            logins: &LoginPolicy { providers: vec!["ldap".to_owned()], lifetime_ms: 1000 },
            now_ms: 2000,
            random: &|letters| "R".repeat(letters),
            seal: &|_, secret| Some(secret.to_owned()),
            seal_session: &|key| serde_json::to_string(key).ok(),
            knows: &|principal| self.accounts.knows(principal),
            buckets: &Nothing,
        };
        let planned = plan(&request)?;
        if let Some(command) = planned.command {
            self.accounts = self.accounts.apply(&command)?;
        }
        let mut out = Vec::new();
        write_response(&planned.response, "ID", &mut out);
        Ok(String::from_utf8(out).expect("UTF-8"))
    }

    fn ask(&mut self, form: &str) -> Result<String, ApiError> {
        let root = self.root.clone();
        self.ask_as(&root, form)
    }

    fn code(&mut self, form: &str) -> Code {
        self.ask(form).expect_err("refused").code
    }
}

const READ: &str = "%7B%22Version%22%3A%222012-10-17%22%2C%22Statement%22%3A%5B%7B%22Effect%22%3A%22Allow%22%2C%22Action%22%3A%5B%22iam%3AGetUser%22%2C%22s3%3AGetObject%22%5D%2C%22Resource%22%3A%22*%22%7D%5D%7D";

#[test]
fn a_user_is_made_shown_and_removed() {
    let mut service = Service::new();
    let made = service.ask("Action=CreateUser&UserName=ann&Path=%2Fteam%2F").expect("made");
    assert!(made.starts_with("<?xml"), "{made}");
    assert!(made.contains("<CreateUserResponse xmlns=\"https://iam.amazonaws.com/doc/2010-05-08/\"><CreateUserResult><User><Path>/team/</Path><UserName>ann</UserName>"), "{made}");
    assert!(made.contains("<Arn>arn:aws:iam::111122223333:user/team/ann</Arn>"), "{made}");
    assert!(
        made.ends_with("<ResponseMetadata><RequestId>ID</RequestId></ResponseMetadata></CreateUserResponse>")
    );
    assert_eq!(service.code("Action=CreateUser&UserName=ANN"), Code::EntityAlreadyExists);
    assert_eq!(service.code("Action=CreateUser&UserName=a+b"), Code::ValidationError);
    assert_eq!(service.code("Action=GetUser&UserName=bob"), Code::NoSuchEntity);
    assert_eq!(service.code("Action=Dance"), Code::InvalidAction);
    assert_eq!(service.code("Action=GetFederationToken"), Code::NotImplemented);
    let listed = service.ask("Action=ListUsers&PathPrefix=%2Fteam").expect("listed");
    assert!(listed.contains("<Users><member><Path>/team/</Path>"), "{listed}");
    service.ask("Action=DeleteUser&UserName=ann").expect("removed");
    assert!(service.ask("Action=ListUsers").expect("listed").contains("<Users></Users>"));
}

#[test]
fn a_user_may_call_what_its_policies_permit() {
    let mut service = Service::new();
    service.ask("Action=CreateUser&UserName=ann").expect("made");
    let key = service.ask("Action=CreateAccessKey&UserName=ann").expect("made");
    assert!(key.contains("<SecretAccessKey>RRRR"), "{key}");
    let id = "AKIARRRRRRRRRRRRRRRR";
    let ann = |service: &Service| service.accounts.identity(id).expect("it works").principal.clone();
    let refused = service.ask_as(&ann(&service), "Action=GetUser").expect_err("no policy yet");
    assert_eq!(refused.code, Code::AccessDenied);
    let who = service.ask_as(&ann(&service), "Action=GetCallerIdentity").expect("any caller may ask");
    assert!(who.contains("<Arn>arn:aws:iam::111122223333:user/ann</Arn><UserId>AIDARRR"), "{who}");
    service
        .ask(&format!("Action=PutUserPolicy&UserName=ann&PolicyName=p&PolicyDocument={READ}"))
        .expect("put");
    service.ask_as(&ann(&service), "Action=GetUser").expect("permitted");
    let refused =
        service.ask_as(&ann(&service), "Action=CreateUser&UserName=eve").expect_err("not permitted");
    assert_eq!(refused.code, Code::AccessDenied);
    let policy = service.ask("Action=GetUserPolicy&UserName=ann&PolicyName=p").expect("there");
    assert!(policy.contains("<PolicyDocument>%7B%22Version%22"), "{policy}");
    service
        .ask(&format!("Action=UpdateAccessKey&UserName=ann&AccessKeyId={id}&Status=Inactive"))
        .expect("set");
    assert!(service.accounts.identity(id).is_none());
}

/// Regression test: any caller could learn which access keys exist and which account owns them.
#[test]
fn key_ownership_is_revealed_only_to_authorized_callers() {
    let mut service = Service::new();
    service.ask("Action=CreateUser&UserName=ann").expect("made");
    service.ask("Action=CreateAccessKey&UserName=ann").expect("made");
    let id = "AKIARRRRRRRRRRRRRRRR";
    let ann = service.accounts.identity(id).expect("it works").principal.clone();
    for asked in [id, "AKIAUNKNOWNS"] {
        let form = format!("Action=GetAccessKeyInfo&AccessKeyId={asked}");
        let refused = service.ask_as(&ann, &form).expect_err("no policy permits it");
        assert_eq!(refused.code, Code::AccessDenied, "{asked}");
    }
    let found = service.ask(&format!("Action=GetAccessKeyInfo&AccessKeyId={id}")).expect("permitted");
    assert!(found.contains(&format!("<Account>{ID}</Account>")), "{found}");
}

#[test]
fn pagination_resumes_after_the_marker() {
    let mut service = Service::new();
    for name in ["a", "b", "c"] {
        service.ask(&format!("Action=CreateGroup&GroupName={name}")).expect("made");
    }
    let first = service.ask("Action=ListGroups&MaxItems=2").expect("listed");
    assert!(first.contains("<IsTruncated>true</IsTruncated><Marker>b</Marker>"), "{first}");
    let second = service.ask("Action=ListGroups&MaxItems=2&Marker=b").expect("listed");
    assert!(second.contains("<GroupName>c</GroupName>") && second.contains("<IsTruncated>false"), "{second}");
}

#[test]
fn errors_have_the_form_of_iam() {
    let mut out = Vec::new();
    write_error(&ApiError::new(Code::NoSuchEntity, "a < b".into()), "ID", &mut out);
    let text = String::from_utf8(out).expect("UTF-8");
    assert!(text.contains("<Error><Type>Sender</Type><Code>NoSuchEntity</Code><Message>a &lt; b</Message></Error><RequestId>ID</RequestId>"), "{text}");
}

/// Percent-encodes a text for a form.
fn escaped(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

#[test]
fn simulations_name_the_statement_that_decides() {
    let mut service = Service::new();
    service.ask("Action=CreateUser&UserName=ann").expect("made");
    let why = |service: &mut Service, action: &str, more: &str| {
        let arn = "arn:aws:iam::111122223333:user/ann";
        service.ask(&format!(
            "Action=SimulatePrincipalPolicy&PolicySourceArn={arn}&ActionNames.member.1={action}&ResourceArns.member.1=arn:aws:s3:::docs/k{more}"
        ))
    };
    let reported = why(&mut service, "s3:GetObject", "").expect("the simulation succeeds");
    assert!(
        reported.contains("<EvalDecision>implicitDeny</EvalDecision><MatchedStatements></Matched"),
        "{reported}"
    );
    let policy = escaped(
        "{\"Version\":\"2012-10-17\",\n \"Statement\":[{\"Effect\":\"Allow\",\"Action\":[\"s3:*\",\"iam:GetUser\"],\"Resource\":\"*\"},\n {\"Effect\":\"Deny\",\"Action\":\"s3:GetObject\",\"Resource\":\"*\",\"Condition\":{\"StringEquals\":{\"aws:Referer\":\"x\"}}}]}",
    );
    service
        .ask(&format!("Action=PutUserPolicy&UserName=ann&PolicyName=p&PolicyDocument={policy}"))
        .expect("put");
    let reported = why(&mut service, "s3:GetObject", "").expect("the simulation succeeds");
    assert!(reported.contains("<EvalDecision>allowed</EvalDecision>"), "{reported}");
    assert!(
        reported.contains("<SourcePolicyId>user_ann_p</SourcePolicyId><SourcePolicyType>user<"),
        "{reported}"
    );
    assert!(
        reported.contains("<StartPosition><Line>2</Line><Column>15</Column></StartPosition>"),
        "{reported}"
    );
    assert!(reported.contains("<MissingContextValues><member>aws:referer</member>"), "{reported}");
    let referer = "&ContextEntries.member.1.ContextKeyName=aws:Referer&ContextEntries.member.1.ContextKeyValues.member.1=x";
    let reported = why(&mut service, "s3:GetObject", referer).expect("the simulation succeeds");
    assert!(reported.contains("<EvalDecision>explicitDeny</EvalDecision>"), "{reported}");
    assert!(
        reported.contains("<StartPosition><Line>3</Line><Column>2</Column></StartPosition>"),
        "{reported}"
    );
    let reported = why(&mut service, "iam:GetUser", "").expect("the simulation succeeds");
    assert!(reported.contains("<EvalDecision>allowed</EvalDecision>"), "{reported}");
    for wrong in ["s3:Fetch", "s3:Get*", "GetObject", ":"] {
        assert_eq!(why(&mut service, wrong, "").expect_err("refused").code, Code::InvalidInput, "{wrong}");
    }
    // The policy of a bucket alone is enough within the account.
    let of_bucket = escaped(
        r#"{"Version":"2012-10-17","Statement":{"Effect":"Allow","Principal":{"AWS":"arn:aws:iam::111122223333:user/eve"},"Action":"s3:GetObject","Resource":"arn:aws:s3:::docs/*"}}"#,
    );
    let custom = format!(
        "Action=SimulateCustomPolicy&ActionNames.member.1=s3:GetObject&ResourceArns.member.1=arn:aws:s3:::docs/k&PolicyInputList.member.1={READ}&ResourcePolicy={of_bucket}"
    );
    assert_eq!(service.code(&custom), Code::InvalidInput, "there is no caller");
    let custom =
        custom.replace(READ, &escaped(r#"{"Statement":{"Effect":"Allow","Action":"iam:*","Resource":"*"}}"#));
    let by = |name: &str| format!("{custom}&CallerArn=arn:aws:iam::111122223333:user/{name}");
    assert!(service.ask(&by("eve")).expect("the simulation succeeds").contains("<EvalDecision>allowed<"));
    assert!(
        service.ask(&by("bob")).expect("the simulation succeeds").contains("<EvalDecision>implicitDeny<")
    );
}

#[test]
fn simulations_cover_access_keys_roles_and_foreign_buckets() {
    let mut service = Service::new();
    service.ask("Action=CreateUser&UserName=ann").expect("made");
    let trust = escaped(
        r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":{"AWS":"111122223333"},"Action":"sts:AssumeRole"}]}"#,
    );
    service.ask(&format!("Action=CreateRole&RoleName=copy&AssumeRolePolicyDocument={trust}")).expect("made");
    for holder in ["User", "Role"] {
        let name = if holder == "User" { "ann" } else { "copy" };
        let put = format!("Action=Put{holder}Policy&{holder}Name={name}&PolicyName=p&PolicyDocument={READ}");
        service.ask(&put).expect("put");
    }
    let narrow = escaped(r#"{"Statement":{"Effect":"Allow","Action":"s3:PutObject","Resource":"*"}}"#);
    service.ask(&format!("Action=CreateAccessKey&UserName=ann&PolicyDocument={narrow}")).expect("made");
    let why = |service: &mut Service, who: &str| {
        service.ask(&format!(
            "Action=SimulatePrincipalPolicy&{who}&ActionNames.member.1=s3:GetObject&ResourceArns.member.1=arn:aws:s3:::docs/k"
        ))
    };
    for allowed in ["user/ann", "role/copy", "root"] {
        let who = format!("PolicySourceArn=arn:aws:iam::{ID}:{allowed}");
        let reported = why(&mut service, &who).expect("the simulation succeeds");
        assert!(
            reported.contains("<EvalDecision>allowed<") && !reported.contains("OtherAccount"),
            "{reported}"
        );
        let elsewhere = format!("{who}&ResourceOwner=arn:aws:iam::999999999999:root");
        let reported = why(&mut service, &elsewhere).expect("the simulation succeeds");
        assert!(reported.contains("<EvalDecision>implicitDeny<"), "{reported}");
        assert!(reported.contains("<AllowedByIdentityPolicies>true<"), "{reported}");
    }
    let reported = why(&mut service, "AccessKeyId=AKIARRRRRRRRRRRRRRRR").expect("the simulation succeeds");
    assert!(reported.contains("<EvalDecision>implicitDeny<"), "{reported}");
    assert!(reported.contains("<AllowedByKeyPolicy>false<"), "{reported}");
    assert_eq!(why(&mut service, "AccessKeyId=AKIA").expect_err("unknown").code, Code::NoSuchEntity);
}

#[test]
fn a_disabled_group_is_shown_and_gives_nothing() {
    let mut service = Service::new();
    service.ask("Action=CreateUser&UserName=ann").expect("made");
    service.ask("Action=CreateGroup&GroupName=staff").expect("made");
    service.ask("Action=AddUserToGroup&GroupName=staff&UserName=ann").expect("joined");
    let put = format!("Action=PutGroupPolicy&GroupName=staff&PolicyName=p&PolicyDocument={READ}");
    service.ask(&put).expect("put");
    for (action, decision) in [("Disable", "implicitDeny"), ("Enable", "allowed")] {
        service.ask(&format!("Action={action}Group&GroupName=staff")).expect("set");
        let listed = service.ask("Action=ListGroups").expect("listed");
        assert_eq!(listed.contains("<IsDisabled>true<"), action == "Disable", "{listed}");
        let why = format!(
            "Action=SimulatePrincipalPolicy&PolicySourceArn=arn:aws:iam::{ID}:user/ann&ActionNames.member.1=s3:GetObject"
        );
        let reported = service.ask(&why).expect("the simulation succeeds");
        assert!(reported.contains(&format!("<EvalDecision>{decision}<")), "{reported}");
    }
}

#[test]
fn access_keys_may_have_an_end_and_a_policy() {
    let mut service = Service::new();
    let made = service
        .ask(&format!(
            "Action=CreateAccessKey&DurationSeconds=60&Description=nightly+copy&PolicyDocument={READ}"
        ))
        .expect("made");
    assert!(made.contains("<CreateDate>1970-01-01T00:00:02.000Z</CreateDate><SecretAccessKey>"), "{made}");
    let listed = service.ask("Action=ListAccessKeys").expect("listed");
    assert!(listed.contains("<ExpirationDate>1970-01-01T00:01:02"), "{listed}");
    assert!(
        listed.contains("<Description>nightly copy</Description><HasPolicy>true</HasPolicy>"),
        "{listed}"
    );
    for wrong in ["DurationSeconds=0", "DurationSeconds=x", "DurationSeconds=999999999999"] {
        assert_eq!(service.code(&format!("Action=CreateAccessKey&{wrong}")), Code::ValidationError);
    }
    assert_eq!(service.code("Action=CreateAccessKey&PolicyDocument=x"), Code::MalformedPolicyDocument);
}

#[test]
fn quotas_of_users_and_accounts_are_changes_of_accounts_and_others_are_left_to_do() {
    let mut service = Service::new();
    service.ask("Action=CreateUser&UserName=ann").expect("made");
    let user = "Resource=arn:aws:iam::111122223333:user/ann";
    let root = "Resource=arn:aws:iam::111122223333:root";
    assert_eq!(service.code(&format!("Action=PutQuota&{user}")), Code::ValidationError);
    assert_eq!(service.code(&format!("Action=PutQuota&MaxBytes=-1&{user}")), Code::ValidationError);
    assert_eq!(service.code("Action=PutQuota&MaxBytes=1&Resource=ann"), Code::ValidationError);
    assert_eq!(service.code(&format!("Action=PutQuota&MaxBytes=1&{user}a")), Code::NoSuchEntity);
    for resource in [user, root] {
        service.ask(&format!("Action=PutQuota&MaxBytes=1000&{resource}")).expect("set");
    }
    let account = service.accounts.account(ID).expect("there");
    let quota = Some(stria_accounts::Quota { bytes: Some(1000), objects: None });
    assert_eq!(
        (account.record.quota, account.all(stria_accounts::Kind::User).next().and_then(|it| it.quota)),
        (quota, quota)
    );
    // The root user of another account than the first one is not the operator.
    let tenant = Principal { is_operator: false, ..service.root.clone() };
    for form in [format!("Action=DeleteQuota&{root}"), format!("Action=PutQuota&MaxBytes=9000&{root}")] {
        assert_eq!(
            service.ask_as(&tenant, &form).expect_err("a tenant cannot lift its own limit").code,
            Code::AccessDenied
        );
    }
    service.ask_as(&tenant, &format!("Action=DeleteQuota&{user}")).expect("a user of its account");
    assert_eq!(service.code(&format!("Action=DeleteQuota&{user}")), Code::NoSuchEntity);
}

#[test]
fn limits_of_an_access_key_are_shown_with_it() {
    let mut service = Service::new();
    service.ask("Action=CreateUser&UserName=ann").expect("made");
    service.ask("Action=CreateAccessKey&UserName=ann").expect("made");
    let set = "Action=PutAccessKeyLimit&AccessKeyId=AKIARRRRRRRRRRRRRRRR";
    service.ask(&format!("{set}&RequestsPerSecond=5&BytesPerSecond=0")).expect("set");
    let listed = service.ask("Action=ListAccessKeys&UserName=ann").expect("listed");
    assert!(listed.contains("</CreateDate><RequestsPerSecond>5</RequestsPerSecond></member>"), "{listed}");
    service.ask(set).expect("removed");
    assert!(!service.ask("Action=ListAccessKeys&UserName=ann").expect("listed").contains("PerSecond"));
    assert_eq!(service.code("Action=PutAccessKeyLimit&AccessKeyId=AKIA"), Code::NoSuchEntity);
}

#[test]
fn conditions_see_only_parameters_that_the_operation_uses() {
    let mut service = Service::new();
    let policy =
        |statements: &str| escaped(&format!(r#"{{"Version":"2012-10-17","Statement":[{statements}]}}"#));
    let bound = format!("arn:aws:iam::{ID}:policy/bound");
    service.ask(&format!("Action=CreatePolicy&PolicyName=bound&PolicyDocument={READ}")).expect("made");
    service
        .ask("Action=CreateUser&UserName=ann&Tags.member.1.Key=locked&Tags.member.1.Value=yes")
        .expect("made");
    service.ask("Action=CreateAccessKey&UserName=ann").expect("made");
    let rules = policy(&format!(
        r#"{{"Effect":"Allow","Action":["iam:CreateUser","iam:AttachUserPolicy"],"Resource":"*","Condition":{{"StringEquals":{{"iam:PermissionsBoundary":"{bound}"}}}}}},
           {{"Effect":"Allow","Action":["iam:CreateAccessKey","iam:TagUser"],"Resource":"*"}},
           {{"Effect":"Deny","Action":"iam:CreateAccessKey","Resource":"*","Condition":{{"StringEquals":{{"iam:ResourceTag/locked":"yes"}}}}}},
           {{"Effect":"Deny","Action":"iam:TagUser","Resource":"*","Condition":{{"Null":{{"aws:RequestTag/locked":"false"}}}}}}"#
    ));
    service
        .ask(&format!("Action=PutUserPolicy&UserName=ann&PolicyName=p&PolicyDocument={rules}"))
        .expect("put");
    let ann = service.accounts.identity("AKIARRRRRRRRRRRRRRRR").expect("it works").principal.clone();
    let attach = "Action=AttachUserPolicy&PolicyArn=arn:aws:iam::aws:policy/AdministratorAccess&UserName";
    for refused in [
        // The operation does not read this boundary.
        format!("{attach}=ann&PermissionsBoundary={bound}"),
        "Action=CreateUser&UserName=eve".to_owned(),
        // Without a user name, the operation applies to the caller.
        "Action=CreateAccessKey&UserName=ann".to_owned(),
        "Action=CreateAccessKey".to_owned(),
        "Action=TagUser&UserName=ann&Tags.member.1.Key=Locked&Tags.member.1.Value=no".to_owned(),
    ] {
        assert_eq!(service.ask_as(&ann, &refused).expect_err(&refused).code, Code::AccessDenied, "{refused}");
    }
    for permitted in [
        format!("Action=CreateUser&UserName=eve&PermissionsBoundary={bound}"),
        format!("{attach}=eve"),
        "Action=TagUser&UserName=ann&Tags.member.1.Key=team&Tags.member.1.Value=a".to_owned(),
    ] {
        service.ask_as(&ann, &permitted).unwrap_or_else(|error| panic!("{permitted}: {error:?}"));
    }
}

/// Returns a service with the group `staff` and the user `ann@ldap`, whose login names that group
/// and the policy `writeonly`.
fn service_with_login(confirmed_ms: u64, is_gone: bool) -> Service {
    let mut service = Service::new();
    service.ask("Action=CreateGroup&GroupName=staff").expect("made");
    let claims = [("username".to_owned(), vec!["ann".to_owned()])].into();
    let external = External {
        identity: WebIdentity { provider: "ldap".into(), claims },
        subject: "1".into(),
        policies: ["writeonly".to_owned(), "unknown".to_owned()].into(),
        groups: ["Staff".to_owned()].into(),
        confirmed_ms,
        issued_s: None,
        is_gone,
    };
    let account = service.accounts.account(ID).expect("it exists");
    let change = account.create_external(external, "ann", "AIDAann".into(), 1);
    service.accounts = service.accounts.apply(&Command { account: ID.into(), change }).expect("new");
    service
}

#[test]
fn a_user_is_shown_with_the_groups_policies_and_state_of_its_login() {
    let mut service = service_with_login(2000, false);
    let user = service.ask("Action=GetUser&UserName=ann%40ldap").expect("shown");
    assert!(user.contains("<State>enabled</State><PolicyNames><member>writeonly<"), "{user}");
    for is_added in [false, true] {
        if is_added {
            service.ask("Action=AddUserToGroup&GroupName=staff&UserName=ann%40ldap").expect("added");
        }
        for (form, wanted) in [
            ("Action=ListGroupsForUser&UserName=ann%40ldap", "<GroupName>staff<"),
            ("Action=GetGroup&GroupName=staff", "<UserName>ann@ldap<"),
        ] {
            let listed = service.ask(form).expect("listed");
            assert_eq!(listed.matches(wanted).count(), 1, "{listed}");
            assert_eq!(listed.contains("<IsFromLogin>true<"), !is_added, "{listed}");
        }
    }
    for (confirmed_ms, is_gone, state) in [(1000, false, "expired"), (2000, true, "gone")] {
        let listed = service_with_login(confirmed_ms, is_gone).ask("Action=ListUsers").expect("listed");
        assert!(listed.contains(&format!("<State>{state}<")), "{listed}");
    }
}

#[test]
fn simulations_use_the_claims_and_policies_of_a_login() {
    let mut service = service_with_login(2000, false);
    let policy = escaped(
        r#"{"Version": "2012-10-17", "Statement": {"Effect": "Allow", "Action": "s3:GetObject",
        "Resource": "*", "Condition": {"StringEquals": {"ldap:username": "ann"}}}}"#,
    );
    service
        .ask(&format!("Action=PutGroupPolicy&GroupName=staff&PolicyName=p&PolicyDocument={policy}"))
        .expect("put");
    let user = escaped(&format!("arn:aws:iam::{ID}:user/external/ann@ldap"));
    for (action, holder) in [("GetObject", "group"), ("PutObject", "login")] {
        let form = format!(
            "Action=SimulatePrincipalPolicy&PolicySourceArn={user}&ActionNames.member.1=s3:{action}\
             &ResourceArns.member.1=arn:aws:s3:::docs/k"
        );
        let result = service.ask(&form).expect("simulated");
        assert!(result.contains("<EvalDecision>allowed<"), "{result}");
        assert!(result.contains(&format!("<HolderType>{holder}<")), "{result}");
    }
}

#[test]
fn a_page_visits_only_what_it_lists() {
    let mut service = Service::new();
    let arn = "PolicyArn=arn:aws:iam::aws:policy/readwrite";
    service.ask("Action=CreateGroup&GroupName=all").expect("new");
    for nth in 100..200 {
        service.ask(&format!("Action=CreateUser&UserName=n{nth}")).expect("new");
        service.ask(&format!("Action=CreatePolicy&PolicyName=n{nth}&PolicyDocument={READ}")).expect("new");
        service.ask(&format!("Action=AddUserToGroup&GroupName=all&UserName=n{nth}")).expect("both exist");
        service.ask(&format!("Action=AttachUserPolicy&UserName=n{nth}&{arn}")).expect("both exist");
    }
    let of_policy = format!("ListEntitiesForPolicy&{arn}&Marker=0/");
    for list in ["ListUsers&Marker=", "ListPolicies&Marker=", "GetGroup&GroupName=all&Marker=", &of_policy] {
        let before = stria_base::shared_map::entries_visited();
        let page = service.ask(&format!("Action={list}n150&MaxItems=2")).expect("listed");
        assert!(stria_base::shared_map::entries_visited() - before < 10, "{list}");
        let listed = Vec::from_iter((100..200).filter(|nth| page.contains(&format!("Name>n{nth}<"))));
        assert_eq!(listed, [151, 152], "{page}");
        assert!(page.contains("n152</Marker>"), "{page}");
    }
}
