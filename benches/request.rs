//! Measures the fixed CPU costs of a small GET: head parsing, SigV4, policy evaluation, metrics and
//! the request log. Run it with `cargo bench --workspace --bench request`.
//!
//! The benchmarks call the functions that the server calls for each request. The caller's
//! permissions come from a group, a managed policy and an inline policy.

use std::{borrow::Cow, hint::black_box, sync::Arc};

use criterion::Criterion;
use stria_accounts::{
    AccessKey, Accounts, Change, Command, Document, Entity, Identity, Kind, SecretDecryptor,
};
use stria_base::{CoreId, Credentials, Secret};
use stria_bucket::{AuthzRequest, BucketView, Decision, Needs, Permission, RequiredAccess, Settings, decide};
use stria_config::Format;
use stria_gateway::telemetry::{
    logs::{CoreLogs, Entry, Target, Writer, Writers},
    metrics::{Counters, Served},
};
use stria_http::Head;
use stria_iam::{Action, Context, Key};
use stria_identity::{Identities, StaticIdentities};
use stria_linux::{env::LinuxEnv, phases::Phase};
use stria_runtime::{CoreConfig, run};
use stria_s3::{Op, RouteConfig, checksum::Algorithm};
use stria_sigv4::{
    Authenticated, KeyCache, RegionPolicy, VerifyOptions,
    sign::{Request, Signer},
    verify,
};
use zeroize::Zeroizing;

/// The same allocator as in the server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const NOW_S: u64 = 1_790_000_000;
const ACCOUNT: &str = "111122223333";
const SECRET: &str = "0123456789012345678901234567890123456789";
const OWNER: &str = "c0";

/// The condition keys that the policies use.
#[derive(Default)]
struct Conditions(stria_iam::Budget);

impl Context for Conditions {
    fn budget(&self) -> &stria_iam::Budget {
        &self.0
    }

    fn values(&self, key: &Key) -> Vec<Cow<'_, str>> {
        match key {
            Key::SourceIp => vec!["192.0.2.7".into()],
            _ => Vec::new(),
        }
    }
}

/// A log target that discards its lines.
struct Discard;

impl Target for Discard {
    fn write(&mut self, _: &[u8]) -> std::io::Result<()> {
        Ok(())
    }
}

fn accounts() -> Accounts {
    let named =
        |name: &str| Entity { name: name.into(), path: "/".into(), id: name.into(), ..Entity::default() };
    let inline = r#"{"Version":"2012-10-17","Statement":[
        {"Effect":"Deny","Action":"s3:*","Resource":"arn:aws:s3:::secret*","Condition":{"NotIpAddress":{"aws:SourceIp":"192.0.2.0/24"}}},
        {"Effect":"Allow","Action":["s3:GetObject","s3:PutObject"],"Resource":["arn:aws:s3:::docs/*","arn:aws:s3:::in/${aws:username}/*"]}]}"#;
    let attach = |kind, name: &str, policy: &str| Change::SetAttached {
        kind,
        name: name.into(),
        arn: format!("arn:aws:iam::aws:policy/{policy}"),
        is_attached: true,
    };
    let key =
        AccessKey { id: "AK1".into(), user: Some("ann".into()), is_active: true, ..AccessKey::default() };
    let changes = [
        Change::CreateAccount { name: "main".into(), canonical_id: OWNER.into(), now_ms: 1, root_key: None },
        Change::Create(Kind::User, named("ann")),
        Change::Create(Kind::Group, named("readers")),
        Change::SetMember { group: "readers".into(), user: "ann".into(), is_member: true },
        attach(Kind::Group, "readers", "AmazonS3ReadOnlyAccess"),
        attach(Kind::User, "ann", "writeonly"),
        Change::SetInline {
            kind: Kind::User,
            name: "ann".into(),
            policy: "own".into(),
            document: Some(Document::parse(inline).expect("well formed")),
        },
        Change::CreateKey(key),
    ];
    let opener = SecretDecryptor::new(|_| Some(Zeroizing::new(SECRET.to_owned())));
    let empty = Accounts::load(std::iter::empty(), opener).expect("empty");
    changes.into_iter().fold(empty, |accounts, change| {
        accounts.apply(&Command { account: ACCOUNT.into(), change }).expect("permitted")
    })
}

/// The head of a GET as the client sends it.
fn head_text() -> String {
    let headers = vec![("host".into(), "127.0.0.1:9000".into())];
    let mut request = Request { method: "GET", path: "/docs/folder/key", query: "", headers };
    let signer =
        Signer { access_key: "AK1", secret: SECRET, region: "us-east-1", service: "s3", session_token: None };
    signer.sign(&mut request, "UNSIGNED-PAYLOAD", NOW_S).expect("a decodable target");
    let lines: String = request.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    format!("GET {} HTTP/1.1\r\nuser-agent: bench/1\r\n{lines}\r\n", request.path)
}

fn parse(text: &str) -> Head {
    stria_http::head::parse(text.as_bytes()).expect("well formed").expect("complete").0
}

fn measure<T>(criterion: &mut Criterion, name: &str, mut work: impl FnMut() -> T) {
    criterion.bench_function(name, |bench| bench.iter(&mut work));
}

fn main() {
    let root = Credentials { access_key: "ROOT".into(), secret_key: Secret(SECRET.into()) };
    let fixed = Arc::new(StaticIdentities::new(&root, OWNER.into(), &[], false));
    let (identities, text) = (Identities::new(fixed, Arc::new(accounts())), head_text());
    let (mut criterion, head) = (Criterion::default().configure_from_args(), parse(&text));
    measure(&mut criterion, "head parsing", || parse(black_box(&text)));
    authorization(&mut criterion, &identities, &head);
    let served = |core| async move { telemetry(&mut criterion, &LinuxEnv::new(core), &identities, &head) };
    run(CoreConfig::new(CoreId(0)), served).expect("a core runs");
}

/// Measures the signature and the policies.
fn authorization(criterion: &mut Criterion, identities: &Identities, head: &Head) {
    let (mut cache, settings) = (KeyCache::new(), Settings::default());
    let options = VerifyOptions {
        now_unix_s: NOW_S,
        region: RegionPolicy::Any,
        service: "s3",
        virtual_bucket: None,
        refuses_v2: false,
        accepts_header_v2: false,
    };
    let want = RequiredAccess { actions: &[Action::GetObject], needs: Needs::Object(Permission::Read) };
    let bucket = BucketView { name: "docs", owner: OWNER, settings: &settings };
    let mut authenticate = || match verify(&mut cache, identities, head, &options) {
        Ok(Authenticated::Signed(verified)) => {
            identities.by_access_key(&verified.access_key).expect("it works")
        }
        _ => panic!("the signature is right"),
    };
    // The server evaluates twice: before the object lookup, and again with the object's ACL.
    let authorize = |signer: &Identity| {
        let ask = AuthzRequest {
            want,
            key: Some("folder/key"),
            is_version: false,
            context: &Conditions::default(),
        };
        let first = decide(Some(&signer.principal), &bucket, &ask, None);
        let second = decide(Some(&signer.principal), &bucket, &ask, Some(None));
        assert_eq!((first, second), (Decision::NeedsObjectAcl, Decision::Allowed));
    };
    measure(criterion, "sigv4 and policies", || authorize(authenticate()));
    measure(criterion, "sigv4", || {
        black_box(authenticate());
    });
    let signer = identities.by_access_key("AK1").expect("the key works");
    measure(criterion, "policies", || authorize(signer));
    // A signature hashes the canonical request (5 blocks of 64 bytes here), then signs a text with
    // its digest (3 blocks and 1).
    measure(criterion, "sigv4 baseline: SHA-256 of 9 blocks", || {
        black_box(stria_s3::checksum::Hasher::of(Algorithm::Sha256, black_box(&[7; 9 * 64 - 9])));
    });
}

/// Measures the metrics and the request log.
fn telemetry(criterion: &mut Criterion, env: &LinuxEnv, identities: &Identities, head: &Head) {
    let (counters, stopwatch) = (Counters::default(), env.stopwatch());
    let served = || Served {
        status: 200,
        timing: stopwatch.read(),
        first_byte_ns: Some(20_000),
        received_bytes: 400,
        sent_bytes: 1_500,
    };
    measure(criterion, "metrics", || {
        [Phase::Auth, Phase::Work].into_iter().for_each(|phase| stopwatch.enter(phase));
        drop(stopwatch.during(Phase::Storage));
        stopwatch.enter(Phase::Send);
        counters.served(Some(Op::GetObject), &served());
    });

    let route = stria_s3::route(head, &RouteConfig::default()).expect("a GET");
    let signer = identities.by_access_key("AK1").expect("the key works");
    let (writer, thread) = Writer::start("request log", Format::Text, Box::new(Discard)).expect("a thread");
    for (name, requests) in [("request log, off", None), ("request log, on", Some(writer.clone()))] {
        let logs = CoreLogs::new(env, &Writers { requests, ..Writers::default() });
        measure(criterion, name, || {
            let subject = black_box(&logs).subject(false);
            let Some(subject) = &subject else { return };
            subject.borrow_mut().names(&route);
            subject.borrow_mut().signed_by(signer);
            logs.write(&Entry {
                request_id: "0123456789ABCDEF",
                client: Some([192, 0, 2, 7].into()),
                head: Some(head),
                operation: Some(Op::GetObject),
                subject: &subject.borrow(),
                error: None,
                served: &served(),
            });
        });
        logs.end();
    }
    writer.end(&thread);
}
