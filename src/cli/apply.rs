//! `stria apply`: makes a running server match the declarations of a configuration file. A server
//! does the same at every start.
//!
//! Each step reads before it writes where a repeated write would have an effect, so applying the
//! same declarations again changes nothing. Each setting is a step of its own, so that a wrong one
//! does not hold back another that takes access away.
//!
//! Any denial may restrict any grant, so the steps have two rules. Restrictions come first: a
//! policy that would allow more gets only its new denials at that point. And once a restriction has
//! failed, no step grants anything.

mod bucket;
mod history;
mod restrictions;

use std::collections::BTreeSet;

use serde_json::{Value, json};
use stria_api::{
    client::{ApiClient, Signing},
    remotes::{OnFull, RemoteList, RemoteSettings},
    routes::{Call, ConfirmDeclarations, GetHealth, ListKeys, ListRemotes, PutRemote},
    tiers::KeyList,
};
use stria_base::{Credentials, Secret};
use stria_client::{Request, RequestError, S3Client};
use stria_config::{Config, setup::*};
use stria_iam::kms_key_name;

use self::{
    bucket::{OwnedBucket, has_denial},
    restrictions::{add_denials, may_widen},
};
use crate::{
    iam::{
        IamError,
        client::{Client, text},
        entity::{CAN, IamEntity},
        policy,
    },
    output::{Format, Outcome, Report},
    target::Target,
};

/// The errors that an outage causes, or another host that applies the same declarations.
const TRANSIENT: [&str; 7] = [
    "ConcurrentModification",
    "EntityAlreadyExists",
    "InternalError",
    "OperationAborted",
    "ServiceUnavailable",
    "SlowDown",
    "Throttling",
];

pub const NOTES: &str =
    "Exit codes: 0 all are applied; 1 failed; 3 some are not.\n\nExample:\n  stria apply --config stria.toml";

type Result<T = ()> = std::result::Result<T, IamError>;

pub(super) fn run(target: &Target, format: Format) -> Outcome {
    let mut setup = target.setup.clone();
    setup.load()?;
    if setup.is_empty() {
        return Err("nothing is declared\nhint: set --config to a file with tables such as [[bucket]]".into());
    }
    let client = Client { api: target.client(1)?, account: None };
    let mut failures = apply(&setup, &client, Trigger::Command);
    failures.extend(check_names(&setup, &client));
    if !format.json {
        failures.iter().for_each(|failure| eprintln!("error: {}: {}", failure.subject, failure.error));
    }
    if failures.is_empty() {
        confirm(target);
    }
    let verdict = if failures.is_empty() { "matches" } else { "does not match" };
    let text = format!("The server at {} {verdict} the declarations.", client.api.server.endpoint);
    Ok(Report::new(text, json!({ "failures": failures })).with_problem(!failures.is_empty()))
}

/// Tells the server to stop reporting the failures of its start. The declarations are applied even
/// if its admin port cannot be reached from here, or refuses the caller.
fn confirm(target: &Target) {
    let Ok(admin) = target.admin() else { return };
    let details = admin.call::<GetHealth>(&[]).ok().and_then(|health| health.details);
    if details.is_some_and(|details| details.declarations_failed > 0) {
        drop(admin.call::<ConfirmDeclarations>(&[]));
    }
}

/// The [`Applier`] of a server. It does not [`check_names`], because the server's jobs show a
/// missing remote or key for just as long as it is missing.
pub(super) fn at_start(config: &Config, url: &str, credentials: Credentials) -> Vec<SetupFailure> {
    let signing = Signing { credentials, session_token: None, source: "the server's options" };
    let mut api = ApiClient::of_s3_port(url.to_owned(), true, 1).signed_by(signing);
    api.server.region.clone_from(&config.region);
    apply(&config.setup, &Client { api, account: None }, Trigger::Start)
}

fn is_transient(error: &IamError) -> bool {
    let is_unreachable =
        matches!(error, IamError::Api(it) if matches!(*it.cause, RequestError::Connection { .. }));
    is_unreachable || TRANSIENT.iter().any(|code| error.is(code))
}

fn failure(kind: &str, name: &str, error: &IamError) -> SetupFailure {
    let subject = format!("{kind} {name}");
    SetupFailure { subject, error: error.to_string(), is_transient: is_transient(error) }
}

/// The cause of a run.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Trigger {
    /// The start of a server.
    #[default]
    Start,
    /// `stria apply`.
    Command,
}

/// The failures of one run.
#[derive(Default)]
struct ApplyProgress {
    trigger: Trigger,
    failures: Vec<SetupFailure>,
    has_failed_restriction: bool,
}

impl ApplyProgress {
    fn may_grant(&self) -> bool {
        !self.has_failed_restriction
    }

    /// Records the outcome of a step. If one that `restricts` has failed, grants end.
    fn record<T>(&mut self, kind: &str, name: &str, restricts: bool, outcome: Result<T>) -> Option<T> {
        if let Err(error) = &outcome {
            self.failures.push(failure(kind, name, error));
            if restricts && !std::mem::replace(&mut self.has_failed_restriction, true) {
                let why = "no declaration grants new access until this is corrected".to_owned();
                self.failures.push(failure(kind, name, &why.into()));
            }
        }
        outcome.ok()
    }
}

/// Applies every declaration after those that it may name, and every grant after all restrictions.
fn apply(setup: &Setup, client: &Client, trigger: Trigger) -> Vec<SetupFailure> {
    let mut run = ApplyProgress { trigger, ..ApplyProgress::default() };
    let mut widened_policies = Vec::new();
    for DeclaredPolicy { name, document, .. } in &setup.policy {
        let document = document.as_deref().unwrap_or_default();
        if run.record("policy", name, true, restrict_policy(client, name, document)) == Some(Grants::Pending)
        {
            widened_policies.push((name, document));
        }
    }
    let mut users = Vec::new();
    for user in &setup.user {
        let created = create_user(client, &user.name);
        let found =
            created.and_then(|()| user.policies.as_deref().map(|it| find_policies(client, it)).transpose());
        users.extend(
            run.record("user", &user.name, user.policies.is_some(), found).map(|it| (&user.name, it)),
        );
    }
    for remote in &setup.remote {
        run.record("remote", &remote.name, false, apply_remote(client, remote));
    }
    if let Some(seconds) = setup.default_window_s {
        run.record(
            "option",
            "default-undelete-window",
            false,
            history::apply_default_window(client, seconds),
        );
    }
    let mut account = None;
    let mut buckets = Vec::new();
    for bucket in &setup.bucket {
        let owned =
            own_account(client, &mut account).and_then(|owner| OwnedBucket::create(client, owner, bucket));
        if let Some(owned) = run.record("bucket", &bucket.name, has_denial(bucket), owned) {
            let grants = owned.apply(&mut run);
            buckets.push((owned, grants));
        }
    }
    for (user, arns) in users {
        let outcome = arns.map_or(Ok(()), |arns| attach_policies(client, user, &arns, run.may_grant()));
        run.record("user", user, true, outcome);
    }
    for (name, document) in widened_policies {
        if run.may_grant() {
            run.record("policy", name, true, policy::set(client, name, document));
        }
    }
    for (bucket, grants) in buckets {
        for (resource, document) in grants {
            if run.may_grant() {
                let outcome = bucket.grant(resource, document.as_deref());
                run.record("bucket", &bucket.declared.name, false, outcome);
            }
        }
    }
    for user in &setup.user {
        for outcome in apply_user(client, user, run.may_grant()) {
            run.record("user", &user.name, false, outcome);
        }
    }
    for key in &setup.key {
        run.record("key", &key.name, false, apply_key(client, key, run.may_grant()));
    }
    run.failures
}

/// Whether a setting still has to be written once all restrictions are.
#[derive(PartialEq)]
enum Grants {
    None,
    Pending,
}

/// Stores what a managed policy restricts. A new one is attached to nobody, so all of it is stored.
fn restrict_policy(client: &Client, name: &str, document: &str) -> Result<Grants> {
    let write = |document: &str| policy::set(client, name, document).map(drop);
    match policy::stored(client, name)?.filter(|stored| may_widen(Some(stored), Some(document))) {
        Some(stored) => {
            add_denials(Some(&stored), Some(document), write, is_transient).map(|()| Grants::Pending)
        }
        None => write(document).map(|()| Grants::None),
    }
}

/// Checks that the remotes and keys that buckets name exist.
///
/// Their settings are stored regardless. They work as soon as the name is added, and until then no
/// object is written without its declared key.
fn check_names(setup: &Setup, client: &Client) -> Vec<SetupFailure> {
    let mut failures = Vec::new();
    let mut remotes = None;
    let mut keys = None;
    for bucket in &setup.bucket {
        let rules = bucket.notification.iter().flatten();
        let of_rules = rules.map(|rule| check_remote(client, &mut remotes, &rule.remote));
        let of_key = bucket.kms_key.as_ref().map(|key| check_key(client, &mut keys, key));
        // Only the operator may list keys, and a policy may hide the remotes.
        let errors = of_rules.chain(of_key).filter_map(Result::err).filter(|error| !error.is("AccessDenied"));
        failures.extend(errors.map(|error| failure("bucket", &bucket.name, &error)));
    }
    failures
}

/// Returns the response of the route `C`, and asks the server unless it is `known`.
fn listing<'a, C: Call<Request = ()>>(
    client: &Client,
    known: &'a mut Option<C::Response>,
) -> Result<&'a C::Response> {
    match known {
        Some(list) => Ok(list),
        None => Ok(known.insert(client.api.call::<C>(&[])?)),
    }
}

fn check_remote(client: &Client, known: &mut Option<RemoteList>, name: &str) -> Result {
    if listing::<ListRemotes>(client, known)?.remotes.iter().any(|remote| remote.name == name) {
        return Ok(());
    }
    Err(format!("there is no remote {name}, so its events are dropped\nhint: declare it as a [[remote]]")
        .into())
}

fn check_key(client: &Client, known: &mut Option<KeyList>, name: &str) -> Result {
    let list = listing::<ListKeys>(client, known)?;
    let external = list.keys.iter().filter(|status| status.key.is_some()).map(|status| &status.name);
    if external.chain(&list.built_in).any(|key| kms_key_name(key) == kms_key_name(name)) {
        return Ok(());
    }
    Err(format!("there is no key {name}, so writes fail\nhint: add it with `stria kms add` or --kms-key")
        .into())
}

/// Returns the id of the caller's account, and asks the server unless it is `known`.
fn own_account<'a>(client: &Client, known: &'a mut Option<String>) -> Result<&'a str> {
    match known {
        Some(account) => Ok(account),
        None => Ok(known.insert(text(&client.call("GetCallerIdentity", &[])?, "Account").to_owned())),
    }
}

fn send(client: &Client, request: Request) -> Result {
    Ok(client.api.send(&request).map(drop)?)
}

/// Turns the error with this code into `None`.
fn unless<T>(code: &str, outcome: Result<T>) -> Result<Option<T>> {
    outcome.map(Some).or_else(|error| if error.is(code) { Ok(None) } else { Err(error) })
}

/// Calls MinIO's admin API, which alone lets a client choose a secret.
fn call_admin(client: &Client, (method, call): (&'static str, &str), key: &str, body: &Value) -> Result {
    let sealed = stria_madmin::seal(&client.api.server.credentials.secret_key.0, body.to_string().as_bytes());
    send(
        client,
        Request::new(method, &format!("/minio/admin/v3/{call}")).query("accessKey", key).body(sealed),
    )
}

/// The state of an access key, compared with its declaration.
#[derive(PartialEq)]
enum KeyState {
    Missing,
    /// It is disabled, so its secret cannot be tried.
    Inactive,
    /// It has another secret, or its user is disabled.
    Unconfirmed,
    Settled,
}

fn key_state(client: &Client, user: &str, key: &str, secret: &Secret) -> Result<KeyState> {
    let keys = client.list("ListAccessKeys", &[("UserName", user)], "AccessKeyMetadata")?;
    match keys.iter().find(|known| text(known, "AccessKeyId") == key) {
        None => return Ok(KeyState::Missing),
        Some(known) if text(known, "Status") != "Active" => return Ok(KeyState::Inactive),
        Some(_) => {}
    }
    let holder = S3Client {
        credentials: Credentials { access_key: key.to_owned(), secret_key: secret.clone() },
        session_token: None,
        ..client.api.server.clone()
    };
    let mut request = Request::new("POST", "/")
        .header("content-type", "application/x-www-form-urlencoded")
        .body("Action=GetCallerIdentity&Version=2011-06-15");
    request.service = "sts";
    match holder.fetch(&request) {
        Ok(_) => Ok(KeyState::Settled),
        Err(RequestError::Refused { status: 403, .. }) => Ok(KeyState::Unconfirmed),
        Err(error) => Err(client.api.explain(error).into()),
    }
}

/// Creates the user if it is missing.
fn create_user(client: &Client, name: &str) -> Result {
    let user = IamEntity::user(name);
    if unless("NoSuchEntity", user.call(client, "Get{}", &[]))?.is_none() {
        user.call(client, "Create{}", &[])?;
    }
    Ok(())
}

/// Returns the outcome of each other setting of a user. Unless `may_grant`, they only take access
/// away.
fn apply_user(client: &Client, declared: &DeclaredUser, may_grant: bool) -> Vec<Result> {
    let user = IamEntity::user(&declared.name);
    let can = declared.can.as_deref().map(|permissions| match permissions {
        "" => unless("NoSuchEntity", user.call(client, "Delete{}Policy", &[("PolicyName", CAN)])).map(drop),
        _ if may_grant => user.allow(client, permissions, true).map(drop),
        _ => user.disallow_others(client, permissions),
    });
    let secret =
        declared.secret.as_ref().map(|secret| apply_secret(client, &declared.name, secret, may_grant));
    [can, secret].into_iter().flatten().collect()
}

/// Returns the name of a policy that is given by its name or its ARN.
fn short_name(policy: &str) -> &str {
    policy.rsplit('/').next().unwrap_or(policy)
}

/// Returns the ARNs of the policies with these names or ARNs.
fn find_policies(client: &Client, names: &[String]) -> Result<BTreeSet<String>> {
    let find = |name: &String| -> Result<String> {
        let arn = policy::arn(client, name)?;
        if arn == *name {
            client.call("GetPolicy", &[("PolicyArn", &arn)])?;
        }
        Ok(arn)
    };
    names.iter().map(find).collect()
}

/// Replaces the managed policies of a user in one change, because each may have the denials that
/// restrict the others. Unless `may_grant`, does so only if that allows nothing new.
fn attach_policies(client: &Client, user: &str, wanted: &BTreeSet<String>, may_grant: bool) -> Result {
    let attached = BTreeSet::from_iter(IamEntity::user(user).policies(client)?.1);
    if *wanted == attached {
        return Ok(());
    }
    for arn in wanted.symmetric_difference(&attached).filter(|_| !may_grant) {
        let document = policy::document(client, arn)?;
        let in_set = |arns: &BTreeSet<String>| arns.contains(arn).then_some(document.as_str());
        if may_widen(in_set(&attached), in_set(wanted)) {
            return Ok(());
        }
    }
    // Only MinIO's admin API has such a call. It takes names, which it separates by commas.
    for arn in wanted {
        if arn.contains(',') || policy::arn(client, short_name(arn))? != *arn {
            let hint = "hint: use a policy whose name is unique and has no comma";
            return Err(format!("{arn} cannot be attached by its name\n{hint}").into());
        }
    }
    let names = Vec::from_iter(wanted.iter().map(|arn| short_name(arn))).join(",");
    let request = Request::new("PUT", "/minio/admin/v3/set-user-or-group-policy");
    send(client, request.query("policyName", &names).query("userOrGroup", user).query("isGroup", "false"))
}

fn withheld_key() -> IamError {
    "the key is not created until all policies are applied".to_owned().into()
}

/// Sets the secret of the key that has the user's name, and keeps the user's status.
fn apply_secret(client: &Client, name: &str, secret: &Secret, may_create: bool) -> Result {
    match key_state(client, name, name, secret)? {
        KeyState::Settled => Ok(()),
        // The call below would enable the key.
        KeyState::Inactive => {
            Err(format!("its secret is not applied while its key is disabled\nhint: stria key enable {name}")
                .into())
        }
        KeyState::Missing if !may_create => Err(withheld_key()),
        KeyState::Missing | KeyState::Unconfirmed => {
            let status = crate::iam::user::state(&IamEntity::user(name).call(client, "Get{}", &[])?["User"]);
            call_admin(client, ("PUT", "add-user"), name, &json!({ "secretKey": secret.0, "status": status }))
        }
    }
}

fn apply_key(
    client: &Client,
    DeclaredKey { name, user, secret, .. }: &DeclaredKey,
    may_create: bool,
) -> Result {
    let secret = secret.as_ref().expect("loading checks it");
    match key_state(client, user, name, secret)? {
        KeyState::Settled => return Ok(()),
        KeyState::Inactive | KeyState::Unconfirmed => {
            let body = json!({ "newSecretKey": secret.0 });
            return call_admin(client, ("POST", "update-service-account"), name, &body);
        }
        KeyState::Missing if !may_create => return Err(withheld_key()),
        KeyState::Missing => {}
    }
    let body = json!({ "targetUser": user, "accessKey": name, "secretKey": secret.0 });
    // Another host may have been faster.
    call_admin(client, ("PUT", "add-service-account"), name, &body).or_else(|error| {
        if key_state(client, user, name, secret)? == KeyState::Settled { Ok(()) } else { Err(error) }
    })
}

fn apply_remote(client: &Client, remote: &DeclaredRemote) -> Result {
    let authorization = remote.authorization.clone().map(|value| ("Authorization".to_owned(), value.0));
    let settings = RemoteSettings {
        url: remote.url.clone(),
        user: remote.user.clone(),
        secret: remote.secret.clone().map(|secret| secret.0),
        region: remote.region.clone(),
        headers: remote.headers.clone().into_iter().chain(authorization).collect(),
        tls: remote.tls,
        ca_pem: remote.ca.clone(),
        on_full: if remote.block_when_full { OnFull::Block } else { OnFull::Drop },
        ..RemoteSettings::default()
    };
    send(client, PutRemote::request_with(&[&remote.name], &settings))
}
