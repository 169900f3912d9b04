//! Calls every route of the management API as callers that must be refused. The cases come from
//! the route table, so a new route has them at once.

use std::collections::BTreeSet;

use stria_api::routes::{Access, Audit, MANAGE_REMOTE, Port, ROUTES, Route, USE_LOCK};
use stria_harness::{
    iam::{Key, iam, key_in, user},
    server::Topology,
    store::{ROOT, Store},
    *,
};

use crate::services::replica_access::{import, present};

/// One path of one route, with an existing bucket and remote in its parameters.
struct Case {
    port: Port,
    method: &'static str,
    path: String,
    audit: Audit,
    /// The actions that a policy may allow for it; none if no policy can.
    actions: Vec<&'static str>,
}

impl Case {
    fn of(route: &Route) -> Vec<Self> {
        let fill = |segment: &'static str| match segment {
            "{bucket}" => "docs",
            "{remote}" => "hook",
            _ if segment.starts_with('{') => "1",
            _ => segment,
        };
        let case = |path: &&'static str| Self {
            port: route.port,
            method: route.method,
            path: Vec::from_iter(path.split('/').map(fill)).join("/"),
            audit: route.audit,
            actions: actions_of(route.access),
        };
        route.paths.iter().map(case).collect()
    }

    /// Sends the request, which is anonymous without a `key`.
    fn send(&self, store: &Store, key: Option<Key>) -> Response {
        self.send_on(self.port, store, key, true)
    }

    /// Sends the request to `port`, signed for the service `stria` or else for `s3`.
    fn send_on(&self, port: Port, store: &Store, key: Option<Key>, is_for_stria: bool) -> Response {
        let mut request = request(self.method, &self.path);
        if self.path.contains("/replica/") {
            // The permissions of a replica follow from its message.
            request = Request { path: request.path, ..import(present(), &serde_json::json!({})) };
        }
        let request = if is_for_stria { request.for_admin() } else { request };
        let port = if port == Port::Admin { store.ports.admin } else { store.ports.s3 };
        match key {
            Some(key) => request.by(key.0, key.1).send_to(port),
            None => request.send_anonymously_to(port),
        }
    }
}

fn actions_of(access: Access) -> Vec<&'static str> {
    match access {
        Access::Lock => vec![USE_LOCK],
        Access::Remote => vec![MANAGE_REMOTE],
        Access::EachRemote(actions) => actions.to_vec(),
        Access::History => vec!["s3:ListBucketVersions"],
        Access::OwnBucket(action) => vec![action],
        Access::Bucket(op) => {
            stria_gateway::auth::required_access::of(op).actions.iter().map(|it| &*it.name().leak()).collect()
        }
        // `services::replica_access` denies each further effect of a message.
        Access::Effects => vec!["s3:Replicate*", "stria:ImportObject"],
        _ => Vec::from_iter(access.cluster_action()),
    }
}

/// Returns the cases of all routes that are not public.
fn cases() -> Vec<Case> {
    ROUTES.iter().filter(|route| route.access != Access::Public).flat_map(Case::of).collect()
}

fn start(flags: &[&str]) -> Store {
    let store =
        Store::start_in(Topology::Drives, &[&["--pg-count=8", "--metrics-token=long-token"], flags].concat());
    store.create_versioned("docs");
    store.run("remote add hook http://127.0.0.1:1/");
    store
}

/// Gives `name` every permission except `denied`.
fn allow_all_but(store: &Store, name: &str, denied: &[&str]) {
    let statements = [
        serde_json::json!({"Effect": "Allow", "Action": ["*", "stria:ImportObject"], "Resource": "*"}),
        serde_json::json!({"Effect": "Deny", "Action": denied, "Resource": "*"}),
    ];
    let policy =
        serde_json::json!({"Version": "2012-10-17", "Statement": statements[..1 + denied.len().min(1)]});
    let policy = String::from_iter(policy.to_string().bytes().map(|byte| format!("%{byte:02X}")));
    store.ok(iam(&format!("Action=PutUserPolicy&UserName={name}&PolicyName=p&PolicyDocument={policy}")));
}

#[test]
fn every_route_refuses_callers_without_its_permission_and_logs_them() {
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("audit");
    let store = start(&["--audit-log", log.to_str().expect("UTF-8")]);
    let send = |request| store.send(request);
    let (powerless, denied) =
        (user(&send, "powerless", r#"["sts:GetCallerIdentity"]"#), user(&send, "denied", r#"["*"]"#));
    let tenant = key_in(&store.ok(iam("Action=CreateAccount&AccountName=tenant")));
    let mut cases = cases();
    cases.sort_by(|one, other| one.actions.cmp(&other.actions));
    for group in cases.chunk_by(|one, other| one.actions == other.actions) {
        allow_all_but(&store, "denied", &group[0].actions);
        // An account has its own remotes and locks.
        let is_shared = !group[0].actions.iter().any(|it| it.ends_with("Remote") || it.ends_with("Lock"));
        let callers = [None, Some(powerless), Some(denied), Some(Key(ROOT.0, "forged")), Some(tenant)];
        for (case, key) in group
            .iter()
            .flat_map(|case| callers[..4 + usize::from(is_shared)].iter().map(move |key| (case, key)))
        {
            let response = case.send(&store, *key);
            let expected = if key.is_none() && case.path.starts_with("/metrics") { 401 } else { 403 };
            assert_eq!(
                response.status,
                expected,
                "{} {} by {:?}: {}",
                case.method,
                case.path,
                key.map(|it| it.0),
                response.text()
            );
            if case.port == Port::S3 {
                assert_eq!(case.send_on(Port::S3, &store, *key, false).status, 403, "{} for s3", case.path);
            }
        }
    }
    wait_for("a record of each refusal", || {
        let lines = std::fs::read_to_string(&log).ok()?;
        let is_logged = |case: &Case| {
            lines.lines().any(|line| line.contains(&format!("{}\"", case.path)) && line.contains("403"))
        };
        cases.iter().all(is_logged).then_some(())
    });
}

#[test]
fn no_route_is_served_on_the_other_port() {
    let store = start(&[]);
    for case in ROUTES.iter().flat_map(Case::of) {
        // To the S3 port, these paths name buckets that do not exist.
        let (port, refusal) = match case.port {
            Port::Admin => (Port::S3, "<Error>"),
            Port::S3 => (Port::Admin, "unknown route"),
        };
        for (key, is_for_stria) in [(None, false), (Some(ROOT), false), (Some(ROOT), true)] {
            let response = case.send_on(port, &store, key, is_for_stria);
            let is_refused = response.status >= 400 && response.text().contains(refusal);
            assert!(is_refused, "{} {}: {}", case.method, case.path, response.text());
        }
    }
}

#[test]
fn signatures_for_s3_do_not_open_the_admin_port_nor_those_for_stria_a_bucket() {
    let store = start(&[]);
    for case in cases().iter().filter(|case| case.port == Port::Admin) {
        let response = case.send_on(Port::Admin, &store, Some(ROOT), false);
        let is_refused = response.status == 403 || response.text().contains("Incorrect service");
        assert!(is_refused, "{} {}: {}", case.method, case.path, response.text());
    }
    get("/docs").for_admin().send_to(store.ports.s3).expect(400);
    get("/-/v1/tiers").for_admin().send_to(store.ports.s3).expect(200);
    get("/-/v1/tiers").send_to(store.ports.s3).expect(200);
}

#[test]
fn a_policy_opens_the_routes_of_its_action_and_only_audited_ones_are_logged() {
    let folder = tempfile::tempdir().expect("a directory");
    let log = folder.path().join("audit");
    let store = start(&["--audit-log", log.to_str().expect("UTF-8")]);
    let key = user(&|request| store.send(request), "ann", r#"["*"]"#);
    // The other commands would take the cluster apart, or record for ten seconds.
    let is_harmless = |case: &Case| {
        !case.path.starts_with("/debug/")
            && !case.path.contains("/replica/")
            && (case.method == "GET" || !case.path.starts_with("/cluster/"))
    };
    let cases =
        Vec::from_iter(cases().into_iter().filter(|case| !case.actions.is_empty() && is_harmless(case)));
    for case in &cases {
        let response = case.send(&store, Some(key));
        assert!(
            ![401, 403, 405, 500].contains(&response.status),
            "{} {}: {}",
            case.method,
            case.path,
            response.text()
        );
    }
    let name = |case: &Case| format!("{} {}", case.method, case.path);
    let audited = BTreeSet::from_iter(cases.iter().filter(|case| case.audit == Audit::Always).map(name));
    let logged = || {
        let lines = std::fs::read_to_string(&log).unwrap_or_default();
        let lines = lines.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let text = |line: &serde_json::Value, field: &str| line[field].as_str().map(str::to_owned);
        let name = |line| {
            text(&line, "action")
                .or_else(|| Some(format!("{} {}", text(&line, "method")?, text(&line, "path")?)))
        };
        BTreeSet::from_iter(lines.filter(|line| line["access_key"] == key.0).filter_map(name))
    };
    wait_for("the records", || logged().is_superset(&audited).then_some(()));
    assert_eq!(logged(), audited);
}

#[test]
fn every_route_that_a_user_may_call_obeys_the_rate_limit() {
    let store = start(&[]);
    // The limit applies before the policy, so this user changes nothing when a request passes it.
    let key = user(&|request| store.send(request), "ann", r#"["sts:GetCallerIdentity"]"#);
    store.run(&format!("key limit {} --requests 1", key.0));
    for case in cases().iter().filter(|case| case.port == Port::S3 || !case.actions.is_empty()) {
        let is_limited =
            (0..20).map(|_| case.send(&store, Some(key))).any(|it| it.text().contains("its rate limit"));
        assert!(is_limited, "{} {}", case.method, case.path);
    }
}
