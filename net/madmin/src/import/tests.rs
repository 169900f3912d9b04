//! Imports of archives, without a server.

use serde_json::{Value, json};
use stria_accounts::{Change, Command, Document, Kind};

use super::{ImportCall, ImportPlan, zip};
use crate::{
    ApiError, Code,
    tests::{ID, NOW_MS, Service},
};

fn import(service: &mut Service, caller: &str, call: &str, files: &Value) -> Result<Value, ApiError> {
    let plan = plan(service, caller, call, files)?;
    for command in &plan.commands {
        service.accounts = service.accounts.apply(command)?;
    }
    Ok(serde_json::from_slice(&plan.response).unwrap_or_default())
}

fn plan(service: &Service, caller: &str, call: &str, files: &Value) -> Result<ImportPlan, ApiError> {
    let file = |(name, items): (&String, &Value)| (format!("iam-assets/{name}.json"), items.to_string());
    let archive = zip::build(&files.as_object().unwrap().iter().map(file).collect::<Vec<_>>());
    let (path, query) = call.split_once('?').unwrap_or((call, ""));
    let call = ImportCall {
        path: &format!("v3/{path}"),
        query: query.as_bytes(),
        signer: service.accounts.identity(caller).map_or(&service.root, |identity| identity),
        operator: &service.root.principal,
        accounts: &service.accounts,
        has_logins: service.has_logins,
        now_ms: NOW_MS,
        random: &|letters| "R".repeat(letters),
        seal: &|_, secret| Some(secret.to_owned()),
        is_fixed: &|key| key == "minioadmin",
    };
    call.plan(&archive)
}

fn policy(effect: &str, action: &str) -> Value {
    json!({ "Version": "2012-10-17", "Statement": [{ "Effect": effect, "Action": [action], "Resource": ["arn:aws:s3:::*"] }] })
}

fn user(name: &str) -> Value {
    json!({ "secretKey": format!("secret-of-{name}"), "status": "enabled" })
}

fn key(parent: &str) -> Value {
    json!({ "parent": parent, "secretKey": "secret-of-key", "status": "on", "sessionPolicy": null, "expiration": "1970-01-01T00:00:00Z" })
}

fn failed<'v>(result: &'v Value, list: &str) -> Vec<&'v str> {
    result["failed"][list].as_array().into_iter().flatten().map(|it| it["name"].as_str().unwrap()).collect()
}

#[test]
fn import_is_complete_and_repeatable() {
    let mut service = Service::new();
    let files = json!({
        "policies": { "readwrite": policy("Allow", "s3:*"), "keep": policy("Deny", "s3:DeleteObject") },
        "users": { "ann": user("ann"), "bob": { "secretKey": "secret-of-bob", "status": "disabled" } },
        "groups": { "staff": { "status": "enabled", "members": ["ann", "bob"] } },
        "svcaccts": { "of-ann": key("ann"), "of-root": key("minioadmin") },
        "user_mappings": { "ann": { "policy": "keep,deleted" } },
        "group_mappings": { "staff": { "policy": "readwrite" } },
    });
    for _ in 0..2 {
        let result = import(&mut service, "", "import-iam-v2", &files).unwrap();
        assert_eq!(
            (&result["failed"], &result["added"]["userPolicies"]),
            (&json!({}), &json!([{ "ann": ["keep"] }]))
        );
        assert_eq!(result["surplus"], json!([]));
        let (accounts, account) = (&service.accounts, service.accounts.account(ID).unwrap());
        assert_eq!(*accounts.identity("ann").unwrap().secret_key, "secret-of-ann");
        assert!(accounts.identity("bob").is_none());
        assert_eq!(
            ["of-ann", "of-root"].map(|key| accounts.identity(key).unwrap().principal.is_root),
            [false, true]
        );
        assert_eq!(account.entity(Kind::Group, "staff").unwrap().members.len(), 2);
        assert_eq!(account.policies.values().map(|it| it.versions.len()).collect::<Vec<_>>(), [1]);
    }
}

#[test]
fn access_that_the_archive_lacks_is_listed_and_kept() {
    let mut service = Service::new();
    let group = |members: &[&str]| json!({ "status": "enabled", "members": members });
    let writes = json!({ "policy": "readwrite" });
    let before = json!({
        "users": { "ann": user("ann"), "bob": user("bob"), "eve": user("eve"), "off": user("off") },
        "groups": { "ops": group(&["ann", "bob", "eve"]), "old": group(&["ann"]) },
        "svcaccts": {
            "kept": key("ann"),
            "of-ann": key("ann"),
            "of-bob": key("bob"),
            "of-root": key("minioadmin"),
            "inactive": key("ann"),
            "own": key("minioadmin"),
        },
        "user_mappings": { "ann": writes, "bob": writes, "eve": writes },
        "group_mappings": { "ops": writes, "old": writes },
    });
    assert_eq!(import(&mut service, "", "import-iam-v2", &before).unwrap()["failed"], json!({}));
    let document = Document::parse(&policy("Allow", "s3:*").to_string()).unwrap();
    let change = Change::All(vec![
        Change::SetInline {
            kind: Kind::User,
            name: "ann".into(),
            policy: "inline".into(),
            document: Some(document),
        },
        Change::SetDisabled { kind: Kind::User, name: "off".into(), is_disabled: true },
        Change::SetActive { key: "inactive".into(), is_active: false },
    ]);
    service.accounts = service.accounts.apply(&Command { account: ID.into(), change }).unwrap();
    service.root.principal.access_key = "own".into();

    let after = json!({
        "users": { "ann": user("ann"), "eve": user("eve") },
        "groups": { "ops": group(&["ann"]) },
        "svcaccts": { "kept": key("ann") },
        "user_mappings": { "ann": { "policy": "readonly" } },
    });
    let expected = [
        "group/ops/policy/readwrite",
        "key/of-ann",
        "key/of-root",
        "user/ann/group/old",
        "user/ann/policy/inline",
        "user/bob",
        "user/eve/group/ops",
        "user/eve/policy/readwrite",
    ];
    assert_eq!(import(&mut service, "", "import-iam-v2", &after).unwrap()["surplus"], json!(expected));
    assert!(service.accounts.identity("bob").is_some());
}

#[test]
fn user_is_disabled_if_a_policy_that_restricts_it_is_refused() {
    let mut service = Service::new();
    let files = json!({
        "policies": { "readwrite": policy("Allow", "s3:*"), "odd": policy("Never", "s3:*") },
        "users": { "ann": user("ann"), "bob": user("bob"), "eve": user("eve"), "Eve": user("Eve") },
        "groups": { "all": { "status": "enabled", "members": ["ann", "bob"] }, "few": { "status": "enabled", "members": ["bob"] } },
        "svcaccts": { "of-ann": key("ann"), "of-eve": key("eve") },
        "user_mappings": { "ann": { "policy": "odd" }, "eve": { "policy": "readwrite" } },
        "group_mappings": { "all": { "policy": "readwrite" }, "few": { "policy": "odd" } },
    });
    assert_eq!(import(&mut service, "", "import-iam", &files).unwrap_err().code, Code::InvalidArgument);
    let result = import(&mut service, "", "import-iam-v2", &files).unwrap();
    assert_eq!(failed(&result, "users"), ["eve", "ann", "bob"]);
    for key in ["ann", "bob", "eve", "of-ann", "of-eve"] {
        assert!(service.accounts.identity(key).is_none(), "{key}");
    }
    // Names differ in more than case here, so `Eve` must not get the policies of `eve`.
    assert!(service.accounts.account(ID).unwrap().entity(Kind::User, "Eve").unwrap().attached.is_empty());
}

#[test]
fn redefined_built_in_policy_keeps_its_document() {
    let files = json!({
        "policies": { "readwrite": policy("Allow", "s3:GetObject") },
        "users": { "ann": user("ann") },
        "user_mappings": { "ann": { "policy": "readwrite" } },
    });
    let result = import(&mut Service::new(), "", "import-iam-v2", &files).unwrap();
    assert_eq!(result["added"]["userPolicies"], json!([{ "ann": ["readwrite-minio"] }]));
    assert_eq!(result["surplus"], json!([]));
}

#[test]
fn service_account_of_an_unknown_parent_does_not_become_root() {
    let files = json!({ "svcaccts": { "of-ldap": key("uid=ann,dc=example"), "of-root": key("old-root") } });
    let failed_keys =
        |call| failed(&import(&mut Service::new(), "", call, &files).unwrap(), "serviceAccounts").join(" ");
    assert_eq!(failed_keys("import-iam-v2"), "of-ldap of-root");
    assert_eq!(failed_keys("import-iam-v2?root=old-root"), "of-ldap");
}

#[test]
fn only_root_may_import() {
    let mut service = Service::new();
    let mut narrow = key("minioadmin");
    narrow["sessionPolicy"] = policy("Allow", "s3:GetObject");
    let files = json!({
        "users": { "ann": user("ann") },
        "svcaccts": { "narrow": narrow },
        "user_mappings": { "ann": { "policy": "consoleAdmin" } },
    });
    import(&mut service, "", "import-iam", &files).unwrap();
    for caller in ["ann", "narrow"] {
        assert_eq!(
            import(&mut service, caller, "import-iam-v2", &files).unwrap_err().code,
            Code::AccessDenied
        );
    }
}

#[test]
fn file_that_would_take_too_much_memory_is_refused() {
    for document in [vec![json!({ "": 0 }); 25_001], vec![json!([0]); 125_001]] {
        let files = json!({ "policies": { "p": document } });
        let error = import(&mut Service::new(), "", "import-iam-v2", &files).unwrap_err();
        assert!(format!("{error:?}").contains("too many values"), "{error:?}");
    }
}

/// Returns an archive of users with one policy of their own, and one from a common group.
fn customers(count: usize) -> Value {
    let names = Vec::from_iter((0..count).map(|nth| format!("customer-{nth}")));
    let each =
        |item: &dyn Fn(&str) -> Value| Value::from_iter(names.iter().map(|name| (name.clone(), item(name))));
    json!({
        "policies": each(&|_| policy("Deny", "s3:DeleteObject")),
        "users": each(&user),
        "groups": { "all": { "status": "enabled", "members": names } },
        "user_mappings": each(&|name| json!({ "policy": name })),
        "group_mappings": { "all": { "policy": "customer-0" } },
    })
}

#[test]
fn large_import_takes_short_commands_that_never_leave_a_user_incomplete() {
    let mut service = Service::new();
    let commands = plan(&service, "", "import-iam", &customers(150)).unwrap().commands;
    assert!(commands.len() > 3);
    for command in &commands {
        assert!(serde_json::to_vec(command).unwrap().len() < 34 << 10);
        service.accounts = service.accounts.apply(command).unwrap();
        let account = service.accounts.account(ID).unwrap();
        assert!(account.all(Kind::User).all(|user| account.grants(Kind::User, &user.name).count() == 2));
    }
    assert_eq!(service.accounts.account(ID).unwrap().count(Kind::User), 150);
}

#[test]
fn user_whom_an_import_disables_never_has_a_policy_that_it_widens() {
    let mut service = Service::new();
    let mut files = customers(300);
    import(&mut service, "", "import-iam", &files).unwrap();
    files["policies"]["customer-0"] = policy("Allow", "s3:*");
    files["users"]["customer-99"]["status"] = json!("disabled");
    let commands = plan(&service, "", "import-iam", &files).unwrap().commands;
    assert!(commands.len() > 1);
    for command in &commands {
        service.accounts = service.accounts.apply(command).unwrap();
        let is_widened = service.accounts.account(ID).unwrap().policies["customer-0"].default > 1;
        assert_eq!(service.accounts.identity("customer-99").is_none(), is_widened);
    }
    assert!(service.accounts.identity("customer-99").is_none());
}

#[test]
fn secret_that_an_import_replaces_never_has_a_policy_that_it_widens() {
    let mut service = Service::new();
    let mut files = customers(300);
    files["svcaccts"] = json!({ "of-98": key("customer-98") });
    import(&mut service, "", "import-iam", &files).unwrap();
    files["policies"]["customer-0"] = policy("Allow", "s3:*");
    files["users"]["customer-99"]["secretKey"] = json!("another-secret");
    files["svcaccts"]["of-98"]["secretKey"] = json!("another-secret");
    let commands = plan(&service, "", "import-iam", &files).unwrap().commands;
    assert!(commands.len() > 1);
    let accounts = service.accounts.apply(&commands[0]).unwrap();
    assert_eq!(accounts.account(ID).unwrap().policies["customer-0"].default, 2);
    for id in ["customer-99", "of-98"] {
        assert_eq!(*accounts.identity(id).unwrap().secret_key, "another-secret");
    }
}

/// A login that names an early policy and a late denial must not get the former alone.
#[test]
fn with_company_logins_all_denials_are_imported_first() {
    let service = Service { has_logins: true, ..Service::new() };
    let allowing = (0..200).map(|nth| (format!("allow-{nth}"), policy("Allow", "s3:*")));
    let denying = ["deny", "deny-staff"].map(|name| (name.to_owned(), policy("Deny", "s3:DeleteObject")));
    let policies = Value::from_iter(allowing.chain(denying));
    let files = json!({
        "policies": policies,
        "groups": { "staff": { "status": "enabled" } },
        "group_mappings": { "staff": { "policy": "allow-99,deny-staff" } },
    });
    let commands = plan(&service, "", "import-iam", &files).unwrap().commands;
    assert!(commands.len() > 1);
    let mut accounts = service.accounts.clone();
    for command in &commands {
        accounts = accounts.apply(command).unwrap();
        let account = accounts.account(ID).unwrap();
        assert!(account.policies.contains_key("deny"));
        assert_eq!(account.grants(Kind::Group, "staff").count(), 2);
    }
}

#[test]
fn cost_of_an_import_is_linear() {
    let [small, large] = [50, 400].map(|count| {
        let before = stria_base::shared_map::entries_visited();
        import(&mut Service::new(), "", "import-iam", &customers(count)).unwrap();
        (stria_base::shared_map::entries_visited() - before) / count
    });
    assert!(2 * large <= 3 * small, "{small} and {large} entries for each customer");
}

#[test]
#[ignore = "slow: a large import"]
fn ten_thousand_customers_fit_with_room_to_spare() {
    let mut service = Service::new();
    import(&mut service, "", "import-iam", &customers(10_000)).unwrap();
    let account = service.accounts.account(ID).unwrap();
    assert_eq!(account.count(Kind::User), 10_000);
    assert!(account.memory_bytes() < stria_accounts::ACCOUNT_BYTES_MAX / 3 * 2, "{}", account.memory_bytes());
}
