//! The authorization matrix: every operation in `OPERATIONS` is requested by every kind of caller
//! with every signing mode, in a bucket whose policy covers only this operation. An allowed caller
//! gets the same response in every signing mode. A denied caller is rejected before a body is sent,
//! a row is read or anything changes, and does not learn whether a key exists.
//!
//! Invariant: the cases come from the table of operations, so a new operation is covered
//! automatically. [`action_of`] and [`expected`] follow the S3 documentation and share no code with
//! the server.

mod lists;

use std::path::Path;

use stria_harness::{
    requester::{BUCKET, KEYS, Requester, SigningMode, request_of, summary},
    server::Server,
    *,
};
use stria_s3::ops::{OPERATIONS, Operation, Scope, State};

/// Operations that are not tested here, because S3's permissions do not apply to them: the
/// preflight requests of browsers, and requests to IAM, STS and SNS. The writes of a batch are
/// authorized as PutObject and DeleteObject, which `s3::batch` tests.
const ASK_NOTHING: [&str; 5] =
    ["PreflightService", "PreflightBucket", "PreflightObject", "QueryApi", "WriteBatch"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    /// The root user of the account that owns the bucket.
    Owner,
    /// A user of the bucket owner's account that the policy does not mention.
    Member,
    /// A user of the bucket owner's account to whom the policy denies the operation.
    Denied,
    /// A user of another account to whom the policy allows the operation, and nothing else.
    Partner,
    /// A user of another account to whom the policy allows everything but the operation.
    Rest,
    /// A user of another account that the policy does not mention.
    Stranger,
    /// The request is unsigned.
    Anonymous,
}

const SIGNERS: [(Caller, &str, &str); 6] = [
    (Caller::Owner, "AKOWNER", "111122223333"),
    (Caller::Member, "AKMEMBER", "111122223333"),
    (Caller::Denied, "AKDENIED", "111122223333"),
    (Caller::Partner, "AKPARTNER", "444455556666"),
    (Caller::Rest, "AKREST", "444455556666"),
    (Caller::Stranger, "AKSTRANGER", "777788889999"),
];
const SECRET: &str = "a-secret-of-the-matrix";

/// The expected response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    /// The same status and error code as for the bucket owner, who is never denied.
    AsOwner,
    /// This status and error code, before the server has read the body of the request.
    Refused(u16, &'static str),
    /// This error code, with any status. The server may have to read the body of the request before
    /// it answers.
    Error(&'static str),
}

/// An operation to test. With `version`, the request names a version of the object.
#[derive(Clone, Copy)]
struct Case {
    row: &'static Operation,
    version: bool,
}

/// All operations that can be allowed or denied. Those for which policies have a separate action
/// for versions come twice.
fn cases() -> Vec<Case> {
    let rows = OPERATIONS.iter().filter(|row| !ASK_NOTHING.contains(&row.op.name()));
    let cases = rows.flat_map(|row| [false, true].map(|version| Case { row, version }));
    cases.filter(|case| !case.version || case.has_versions()).collect()
}

impl Case {
    fn has_versions(&self) -> bool {
        let names = ["GetObject", "HeadObject", "DeleteObject", "GetObjectAttributes", "SelectObjectContent"];
        let name = self.row.op.name();
        names.contains(&name) || name.ends_with("ObjectAcl") || name.ends_with("ObjectTagging")
    }

    fn name(&self) -> String {
        format!("{}{}", self.row.op.name(), if self.version { " of a version" } else { "" })
    }

    fn request(&self, key: &str, upload: &str) -> Request {
        let mut request = request_of(self.row, key, upload);
        if self.version {
            request.query += if request.query.is_empty() { "versionId=null" } else { "&versionId=null" };
        }
        request
    }

    /// The actions that stand for the operation in a policy, as JSON. Source: S3 user guide,
    /// "Required permissions for Amazon S3 API operations".
    fn actions(&self) -> String {
        let action = action_of(self.row.op.name());
        let action = if self.version { action.replacen("Object", "ObjectVersion", 1) } else { action };
        match action.strip_suffix("Attributes") {
            Some(read) => format!(r#"["s3:{read}", "s3:{action}"]"#),
            None if action == "ListenBucketNotification" => format!(r#"["s3:ListBucket", "s3:{action}"]"#),
            None => format!(r#""s3:{action}""#),
        }
    }
}

/// The action that stands for an operation in a policy; mostly it has the operation's own name.
fn action_of(operation: &str) -> String {
    let named = match operation {
        "HeadBucket" | "ListObjects" | "ListObjectsV2" => "ListBucket",
        "ListObjectVersions" => "ListBucketVersions",
        "ListMultipartUploads" => "ListBucketMultipartUploads",
        "ListParts" => "ListMultipartUploadParts",
        "ListChanges" => "ListenBucketNotification",
        "HeadObject" | "SelectObjectContent" => "GetObject",
        "DeleteObjects" => "DeleteObject",
        "CopyObject" | "PostObject" | "CreateMultipartUpload" => "PutObject",
        "UploadPart" | "UploadPartCopy" | "CompleteMultipartUpload" => "PutObject",
        "GetObjectLockConfiguration" => "GetBucketObjectLockConfiguration",
        "PutObjectLockConfiguration" => "PutBucketObjectLockConfiguration",
        "GetBucketNotificationConfiguration" => "GetBucketNotification",
        "PutBucketNotificationConfiguration" => "PutBucketNotification",
        "DeleteBucket" | "DeleteBucketPolicy" | "DeleteBucketWebsite" => operation,
        _ => "",
    };
    if !named.is_empty() {
        return named.to_owned();
    }
    // The action to put a configuration also allows to delete it, and the one to get it also allows
    // to list all.
    let mut action = operation.to_owned();
    for (from, to) in
        [("DeleteBucket", "PutBucket"), ("DeletePublic", "PutPublic"), ("ListBucket", "GetBucket")]
    {
        action = action.replacen(from, to, 1);
    }
    action = action.replace("Configurations", "Configuration").replace("Cors", "CORS");
    action = action.replace("PublicAccessBlock", "BucketPublicAccessBlock");
    // The actions of some configurations have no `Bucket` in their names.
    let bare =
        ["Accelerate", "Analytics", "Encryption", "IntelligentTiering", "Inventory", "Lifecycle", "Metrics"];
    for name in bare.into_iter().chain(["Replication"]) {
        if action.contains(&format!("Bucket{name}")) {
            let verb = &action[..3];
            return format!("{verb}{name}Configuration");
        }
    }
    action
}

fn expected(row: &Operation, way: SigningMode, who: Caller) -> Expected {
    const DENIED: Expected = Expected::Refused(403, "AccessDenied");
    let name = row.op.name();
    // PostObject looks for its signer in the fields of the form only, all other operations never
    // do.
    let who = if (way == SigningMode::Form) == (name == "PostObject") { who } else { Caller::Anonymous };
    let owns = matches!(who, Caller::Owner | Caller::Member | Caller::Denied);
    match name {
        _ if who == Caller::Anonymous => DENIED,
        _ if row.scope == Scope::Service => Expected::AsOwner,
        // The existence of a bucket is public, and its owner may create it again.
        "CreateBucket" if owns => Expected::AsOwner,
        "CreateBucket" => Expected::Error("BucketAlreadyExists"),
        // Policies have no action for operations that the server does not implement yet.
        _ if row.state == State::NotYet => {
            if owns {
                Expected::AsOwner
            } else {
                DENIED
            }
        }
        // If the caller may delete any key at all, each key in the body is authorized separately.
        "DeleteObjects" if matches!(who, Caller::Denied | Caller::Rest) => Expected::Error("AccessDenied"),
        // Only the account that owns the bucket may read or change its policy, whatever the policy
        // says.
        _ if who == Caller::Partner && name.contains("BucketPolicy") => {
            Expected::Refused(405, "MethodNotAllowed")
        }
        _ if matches!(who, Caller::Owner | Caller::Member | Caller::Partner) => Expected::AsOwner,
        _ => DENIED,
    }
}

/// The kind of call to storage that the server may make before it refuses an operation, to see
/// whether the upload is the caller's own; empty for operations without an upload.
fn looks_up(row: &Operation) -> &'static str {
    if matches!(row.op.name(), "AbortMultipartUpload" | "ListParts") { "FindUpload" } else { "" }
}

fn signed(request: Request, who: Caller) -> Request {
    let signer = SIGNERS.iter().find(|signer| signer.0 == who);
    signer.map_or(request.clone(), |(_, access_key, _)| request.by(access_key, SECRET))
}

struct World {
    server: Server,
    requester: Requester,
    upload: String,
}

impl World {
    fn start(folder: &Path) -> Self {
        let identity = |(who, access_key, account): &(Caller, &str, &str)| {
            let is_root = *who == Caller::Owner;
            format!(
                "[[identity]]\nname = \"{who:?}\"\naccess_key = \"{access_key}\"\nsecret_key = \"{SECRET}\"\naccount = \"{account}\"\nroot = {is_root}\n"
            )
        };
        let server = Server::configured(folder, &SIGNERS.iter().map(identity).collect::<String>(), &[]);
        let mut world = Self { requester: Requester::new(server.ports), server, upload: String::new() };
        for target in ["/readable", BUCKET, "/readable/key", "/matrix/key"] {
            world.owner(put(target, "")).expect(200);
        }
        let source = r#"{"Version": "2012-10-17", "Statement": {"Effect": "Allow", "Principal": {"AWS": ["444455556666", "777788889999"]}, "Action": "s3:GetObject", "Resource": "arn:aws:s3:::readable/*"}}"#;
        world.owner(put("/readable?policy", source)).expect(204);
        world.upload = world.owner(post("/matrix/key?uploads", "")).element("UploadId").expect("an id");
        world
    }

    fn owner(&self, request: Request) -> Response {
        signed(request, Caller::Owner).send_to(self.server.ports.s3)
    }

    /// Gives the bucket the defaults of a new one, and a policy about the operation.
    fn prepare(&self, case: &Case) {
        if case.row.method.as_str() == "DELETE" {
            let block = ["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"];
            let block: String = block.iter().map(|name| format!("<{name}>true</{name}>")).collect();
            let block = format!("<PublicAccessBlockConfiguration>{block}</PublicAccessBlockConfiguration>");
            self.owner(put("/matrix?publicAccessBlock", block)).expect(200);
            let owner = "<OwnershipControls><Rule><ObjectOwnership>BucketOwnerEnforced</ObjectOwnership></Rule></OwnershipControls>";
            self.owner(put("/matrix?ownershipControls", owner)).expect(200);
        }
        if case.row.state == State::NotYet || case.row.scope == Scope::Service {
            return;
        }
        let actions = case.actions();
        let statement = |effect: &str, who: &str, which: &str| {
            format!(
                r#"{{"Effect": "{effect}", "Principal": {{"AWS": "{who}"}}, "{which}": {actions}, "Resource": ["arn:aws:s3:::matrix", "arn:aws:s3:::matrix/*"]}}"#
            )
        };
        let statements = [
            statement("Deny", "AKDENIED", "Action"),
            statement("Allow", "AKPARTNER", "Action"),
            statement("Allow", "AKREST", "NotAction"),
            // A delete that compares needs the right to read beside its own.
            r#"{"Effect": "Allow", "Principal": {"AWS": "AKPARTNER"}, "Action": ["s3:GetObject", "s3:GetObjectVersion"], "Resource": "arn:aws:s3:::matrix/*"}"#.to_owned(),
        ];
        let policy = format!(r#"{{"Version": "2012-10-17", "Statement": [{}]}}"#, statements.join(","));
        let stored = self.owner(put("/matrix?policy", policy));
        assert_eq!(stored.status, 204, "{} has no action {actions}: {}", case.name(), stored.text());
    }

    /// Sends requests that have to be refused. Returns what is wrong with the responses, if
    /// anything.
    fn refused(
        &mut self,
        case: &Case,
        (way, who): (SigningMode, Caller),
        status: u16,
        code: &str,
    ) -> Option<String> {
        let mut responses = Vec::new();
        // A caller who may write to the bucket may learn that an upload does not exist.
        let may_know = who == Caller::Rest && !looks_up(case.row).is_empty();
        let keys = if case.row.scope == Scope::Object && !may_know { &KEYS[..] } else { &KEYS[..1] };
        for key in keys {
            let request = signed(case.request(key, &self.upload), who);
            // The signature of a form is in its fields, so the server has to read the body before
            // it can refuse.
            let is_read = case.row.op.name() == "PostObject";
            let response = if is_read {
                self.requester.ask(&request, way)
            } else {
                self.requester.send_head_first(&request, way)
            };
            let is_code = request.method == "HEAD" || response.element("Code").as_deref() == Some(code);
            if response.status != status || !is_code {
                return Some(summary(&response));
            }
            responses.push(summary(&response));
        }
        (responses.first() != responses.last())
            .then(|| format!("tells whether the key exists: {responses:?}"))
    }

    /// Everything in the bucket that a request could have changed.
    fn contents(&self) -> Vec<String> {
        let targets =
            ["/matrix/key", "/matrix?versions", "/matrix?uploads", "/matrix/key?tagging", "/matrix?acl"];
        targets.iter().map(|target| self.owner(get(target)).expect(200).text()).collect()
    }
}

#[test]
fn unauthorized_callers_are_denied_before_any_storage_access() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut world = World::start(folder.path());
    let (mut wrong, mut asked) = (Vec::new(), 0);
    let mut asks = vec![(SigningMode::Unsigned, Caller::Anonymous)];
    for way in [SigningMode::Header, SigningMode::Presigned, SigningMode::Chunked, SigningMode::Form] {
        asks.extend(SIGNERS.iter().map(|(who, ..)| (way, *who)));
    }
    for case in cases() {
        let (row, name) = (case.row, case.name());
        world.prepare(&case);
        let (contents, before) = (world.contents(), world.requester.calls());
        for ask in &asks {
            if let Expected::Refused(status, code) = expected(row, ask.0, ask.1) {
                asked += 1;
                let fault = world.refused(&case, *ask, status, code);
                wrong.extend(fault.map(|fault| format!("{name}, {ask:?}: {fault}")));
            }
        }
        let mut called = world.requester.called_since(&before);
        called.retain(|kind| kind != looks_up(row));
        if !called.is_empty() {
            wrong.push(format!("{name} was refused after {}", called.join(", ")));
        }
        if world.contents() != contents {
            wrong.push(format!("{name} was refused and changed something"));
        }
        let signed_way = if row.op.name() == "PostObject" { SigningMode::Form } else { SigningMode::Header };
        let mut ask = |way, who| {
            // Later requests need the upload, so the one to abort is looked for at a key without an
            // upload.
            let key = if row.op.name() == "AbortMultipartUpload" { KEYS[1] } else { KEYS[0] };
            world.requester.ask(&signed(case.request(key, &world.upload), who), way)
        };
        let owners = ask(signed_way, Caller::Owner);
        let is_right = match row.state {
            State::NotYet => owners.status == 501,
            _ => owners.status < 500 && !matches!(owners.status, 401 | 403 | 405),
        };
        if !is_right {
            wrong.push(format!("{name} by the owner: {}", summary(&owners)));
        }
        for (way, who) in &asks {
            let response = match expected(row, *way, *who) {
                Expected::Refused(..) => continue,
                Expected::Error(code) => {
                    let response = ask(*way, *who);
                    if response.element("Code").as_deref() == Some(code) { continue } else { response }
                }
                Expected::AsOwner => {
                    let response = ask(*way, *who);
                    let same = (response.status, response.element("Code"))
                        == (owners.status, owners.element("Code"));
                    if same { continue } else { response }
                }
            };
            wrong.push(format!(
                "{name}, {:?}: {}, the owner got {}",
                (way, who),
                summary(&response),
                owners.status
            ));
        }
        asked += asks.len();
    }
    assert!(wrong.is_empty(), "{} of {asked}:\n{}", wrong.len(), wrong.join("\n"));
    assert!(asked > 2_500, "{asked}: the table has more than a hundred operations");
}
