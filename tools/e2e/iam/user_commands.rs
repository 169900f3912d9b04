//! `stria user`, `group`, `policy` and `key` as a new user runs them: their output is correct, and
//! their hints work.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use stria_harness::{
    server::{ACCESS_KEY, SECRET_KEY, Server, stria_command},
    *,
};

/// A server, and a shell in which root's credentials are set.
struct Shell<'a> {
    server: &'a Server,
}

impl Shell<'_> {
    fn command(&self, line: &[&str]) -> Command {
        let mut command = stria_command();
        command.args(line).stdin(std::process::Stdio::null());
        command.env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.server.ports.s3));
        command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY).env("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
        command
    }

    /// Runs a command that has to succeed, and returns what it prints.
    fn run(&self, line: &[&str]) -> String {
        let (code, output) = outcome(&mut self.command(line));
        assert_eq!(code, 0, "{line:?}: {output}");
        output
    }

    /// Runs a command that has to fail, and returns why it did.
    fn fail(&self, line: &[&str]) -> String {
        let (code, output) = outcome(&mut self.command(line));
        assert_eq!(code, 1, "{line:?}: {output}");
        output
    }

    /// Runs a command that makes an access key, and returns the key with its secret.
    fn key(&self, line: &[&str]) -> (&'static str, &'static str) {
        let output = self.run(&[line, &["--json"]].concat());
        let made: serde_json::Value = serde_json::from_str(&output).expect("JSON");
        let part = |name: &str| &*made[name].as_str().expect("a text").to_owned().leak();
        (part("access_key"), part("secret_key"))
    }

    fn send(&self, (key, secret): (&'static str, &'static str), request: Request) -> Response {
        request.by(key, secret).send_to(self.server.ports.s3)
    }
}

fn outcome(command: &mut Command) -> (i32, String) {
    let done = command.output().expect("the command");
    let text = [done.stdout, done.stderr].concat();
    (done.status.code().expect("an exit code"), String::from_utf8_lossy(&text).into_owned())
}

fn start(folder: &Path) -> Server {
    let server = Server::start(folder);
    for bucket in ["/docs", "/other"] {
        put(bucket, "").send_to(server.ports.s3).expect(200);
        put(&format!("{bucket}/k"), "text").send_to(server.ports.s3).expect(200);
    }
    server
}

#[test]
fn user_can_be_limited_to_reading_one_bucket() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let shell = Shell { server: &server };
    let ann = shell.key(&["user", "add", "ann", "--can", "read:docs"]);
    shell.send(ann, get("/docs/k")).expect(200);
    shell.send(ann, get("/docs?list-type=2")).expect(200);
    for refused in
        [get("/other/k"), get("/other"), put("/docs/k", "x"), delete("/docs/k"), delete("/docs"), get("/")]
    {
        shell.send(ann, refused).expect_error(403, "AccessDenied");
    }
    let why = ["policy", "why", "--user", "ann", "--resource", "docs/k", "--action"];
    let output = shell.run(&[&why[..], &["GetObject"]].concat());
    assert!(output.contains("User ann may perform s3:GetObject on docs/k"), "{output}");
    assert!(
        output.contains("The policy can of user ann allows it") && output.contains("\"s3:GetObject\""),
        "{output}"
    );

    let output = shell.run(&[&why[..], &["stria:ImportObject"]].concat());
    assert!(output.contains("User ann may not perform stria:ImportObject on docs/k"), "{output}");

    let output = shell.run(&[&why[..], &["PutObject"]].concat());
    assert!(output.contains("may not perform s3:PutObject"), "{output}");
    let (_, advice) = output.trim().rsplit_once("To allow it: stria ").expect("a remedy");
    assert_eq!(advice, "user allow ann write:docs/k");
    shell.run(&advice.split(' ').collect::<Vec<_>>());
    shell.send(ann, put("/docs/k", "x")).expect(200);
    shell.send(ann, get("/docs/k")).expect(200);
    shell.send(ann, put("/docs/k2", "x")).expect_error(403, "AccessDenied");
    shell.run(&["user", "allow", "ann", "write:docs/in", "--only"]);
    shell.send(ann, put("/docs/inner", "x")).expect_error(403, "AccessDenied");
    shell.send(ann, put("/docs/in/new", "x")).expect(200);
    shell.send(ann, get("/docs/k")).expect_error(403, "AccessDenied");

    let deny = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Deny","Principal":{"AWS":"*"},"Action":"s3:PutObject","Resource":"arn:aws:s3:::docs/in/*"}]}"#;
    put("/docs?policy", deny).send_to(server.ports.s3).expect(204);
    let output =
        shell.run(&["policy", "why", "--user", "ann", "--action", "PutObject", "--resource", "docs/in/new"]);
    assert!(
        output.contains("The policy of bucket docs denies it")
            && output.contains("An explicit deny overrides"),
        "{output}"
    );
    shell.send(ann, put("/docs/in/new", "x")).expect_error(403, "AccessDenied");

    shell.run(&["user", "allow", "ann", "delete:docs"]);
    shell.send(ann, delete("/docs/k")).expect(204);
    shell.send(ann, delete("/docs")).expect_error(403, "AccessDenied");
}

#[test]
fn a_user_is_shown_disabled_and_removed() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let shell = Shell { server: &server };
    shell.run(&["group", "add", "readers", "--policy", "readonly"]);
    let ann = shell.key(&["user", "add", "ann", "--group", "readers"]);
    shell.send(ann, get("/other/k")).expect(200);
    let output = shell.run(&["user", "show", "ann"]);
    for part in ["groups  readers", "readonly", "group readers", ann.0, "enabled"] {
        assert!(output.contains(part), "{part}: {output}");
    }
    assert!(!output.contains(ann.1), "the secret is shown once");
    let output = shell.run(&["user", "disable", "ann"]);
    assert!(output.contains("stria user enable ann"), "{output}");
    shell.send(ann, get("/other/k")).expect_error(403, "InvalidAccessKeyId");
    assert!(shell.run(&["user", "list"]).contains("disabled"));
    shell.run(&["user", "enable", "ann"]);
    shell.run(&["group", "leave", "readers", "ann"]);
    shell.send(ann, get("/other/k")).expect_error(403, "AccessDenied");
    shell.run(&["group", "join", "readers", "ann"]);
    shell.send(ann, get("/other/k")).expect(200);

    let output = shell.fail(&["user", "remove", "ann"]);
    assert!(output.contains(ann.0) && output.contains("readers") && output.contains("--yes"), "{output}");
    shell.send(ann, get("/other/k")).expect(200);
    shell.run(&["user", "remove", "ann", "--yes"]);
    shell.send(ann, get("/other/k")).expect_error(403, "InvalidAccessKeyId");
    shell.run(&["group", "remove", "readers", "--yes"]);
    assert!(shell.run(&["group", "list"]).contains("nothing"));
}

#[test]
fn keys_can_expire_and_have_fewer_permissions() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let shell = Shell { server: &server };
    let ann = shell.key(&["user", "add", "ann", "--can", "all:docs"]);
    let narrow = shell.key(&["key", "add", "--user", "ann", "--can", "read:docs", "--description", "a copy"]);
    shell.send(narrow, get("/docs/k")).expect(200);
    shell.send(narrow, put("/docs/k", "x")).expect_error(403, "AccessDenied");
    shell.send(ann, put("/docs/k", "x")).expect(200);
    assert!(shell.run(&["key", "list", "--user", "ann"]).contains("a copy"));
    let made = Instant::now();
    let short = shell.key(&["key", "add", "--user", "ann", "--for", "4s"]);
    let first = shell.send(short, get("/docs/k"));
    // A busy machine may have spent the life of the key before the request was sent.
    assert!(first.status == 200 || made.elapsed() > Duration::from_secs(3), "{}", first.text());
    wait_for("expiry of the key", || (shell.send(short, get("/docs/k")).status != 200).then_some(()));
    assert!(shell.send(short, get("/docs/k")).expect(403).text().contains("expired"));
    assert!(shell.run(&["key", "list"]).contains("expired"));
    shell.run(&["key", "disable", narrow.0]);
    shell.send(narrow, get("/docs/k")).expect_error(403, "InvalidAccessKeyId");
    shell.run(&["key", "enable", narrow.0]);
    shell.send(narrow, get("/docs/k")).expect(200);
    shell.run(&["key", "remove", narrow.0, "--yes"]);
    shell.send(narrow, get("/docs/k")).expect_error(403, "InvalidAccessKeyId");
}

#[test]
fn policy_update_applies_to_all_attached_users() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(&folder.path().join("data"));
    let shell = Shell { server: &server };
    let file = folder.path().join("policy.json");
    let path = file.to_str().expect("UTF-8");
    let write = |action: &str| {
        let text = format!(
            r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"Allow","Action":"{action}","Resource":"*"}}]}}"#
        );
        std::fs::write(&file, text).expect("written");
    };
    write("s3:GetObject");
    assert!(shell.fail(&["policy", "add", "readonly", path]).contains("my-readonly"));
    shell.run(&["policy", "add", "team", path]);
    let ann = shell.key(&["user", "add", "ann", "--policy", "team"]);
    shell.send(ann, get("/docs/k")).expect(200);
    // A policy has five versions at most: the oldest has to go.
    for _ in 0..6 {
        write("s3:PutObject");
        shell.run(&["policy", "add", "team", path]);
    }
    shell.send(ann, get("/docs/k")).expect_error(403, "AccessDenied");
    shell.send(ann, put("/docs/k", "x")).expect(200);
    assert!(shell.run(&["policy", "show", "team"]).contains("s3:PutObject"));
    shell.run(&["policy", "detach", "team", "--user", "ann"]);
    shell.send(ann, put("/docs/k", "x")).expect_error(403, "AccessDenied");
    shell.run(&["policy", "attach", "team", "--user", "ann"]);
    shell.run(&["policy", "remove", "team", "--yes"]);
    shell.send(ann, put("/docs/k", "x")).expect_error(403, "AccessDenied");
}

#[test]
fn permissions_are_revoked_individually() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let shell = Shell { server: &server };
    let ann = shell.key(&["user", "add", "ann", "--can", "read:docs,read:other"]);
    let output = shell.run(&["user", "allow", "ann", "all:s3://docs"]);
    let (_, advice) = output.trim().rsplit_once("To undo that: stria ").expect("a remedy");
    shell.send(ann, put("/docs/k", "x")).expect(200);
    // Full access to the objects allows neither escalating permissions nor deleting the bucket.
    for refused in [put("/docs?policy", "{}"), get("/docs?policy"), delete("/docs")] {
        shell.send(ann, refused).expect_error(403, "AccessDenied");
    }
    shell.run(&advice.split(' ').collect::<Vec<_>>());
    shell.send(ann, put("/docs/k", "x")).expect_error(403, "AccessDenied");
    shell.send(ann, get("/docs/k")).expect(200);
    let output = shell.fail(&["user", "disallow", "ann", "write:docs"]);
    assert!(output.contains("read:docs,read:other"), "{output}");
    shell.run(&["user", "disallow", "ann", "read:docs,read:other"]);
    shell.send(ann, get("/other/k")).expect_error(403, "AccessDenied");
}

#[test]
fn disabled_or_restricted_callers_get_the_reason() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let shell = Shell { server: &server };
    shell.run(&["group", "add", "readers", "--can", "read:docs"]);
    let ann = shell.key(&["user", "add", "ann", "--group", "readers"]);
    let why = |who: &[&str]| {
        let request_flags = ["--action", "HeadObject", "--resource", "s3://docs/k"];
        shell.run(&[&["policy", "why"][..], who, &request_flags].concat())
    };
    assert!(why(&["--user", "ann"]).contains("User ann may perform s3:GetObject on docs/k"));
    for (noun, name) in [("group", "readers"), ("user", "ann")] {
        shell.run(&[noun, "disable", name]);
        let output = why(&["--user", "ann"]);
        assert!(
            output.contains("may not") && output.contains(&format!("stria {noun} enable {name}")),
            "{output}"
        );
        assert_ne!(shell.send(ann, get("/docs/k")).status, 200, "{noun}");
        assert!(shell.run(&[noun, "list"]).contains("disabled"));
        shell.run(&[noun, "enable", name]);
        shell.send(ann, get("/docs/k")).expect(200);
    }
    let output = shell.run(&["key", "add", "--user", "ann", "--can", "write:docs"]);
    assert!(output.contains("WARNING") && output.contains("stria user allow ann write:docs"), "{output}");
    let narrow = shell.key(&["key", "add", "--user", "ann", "--can", "read:docs/in"]);
    let output = why(&["--key", narrow.0]);
    assert!(output.contains("may not") && output.contains("policy of the access key"), "{output}");
    assert!(why(&["--key", ann.0]).contains("may perform"));
    let output = shell.fail(&["group", "join", "readers", "ann", "bobb"]);
    assert!(output.contains("bobb"), "{output}");
}

#[test]
fn unspecified_limits_stay_unchanged() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let shell = Shell { server: &server };
    let shown = |line: &[&str]| -> serde_json::Value {
        let output = shell.run(&[line, &["--json"]].concat());
        serde_json::from_str::<serde_json::Value>(&output).expect("JSON")[0].clone()
    };
    assert!(shell.run(&["quota", "show", "docs"]).contains("No quota limits bucket docs"));
    shell.run(&["quota", "set", "docs", "--bytes", "1M"]);
    shell.run(&["quota", "set", "docs", "--objects", "20"]);
    let quota = shown(&["quota", "show", "docs"]);
    assert!(quota["max_bytes"] == 1 << 20 && quota["max_objects"] == 20, "{quota}");
    shell.run(&["quota", "set", "docs", "--bytes", "none"]);
    let quota = shown(&["quota", "show", "docs"]);
    assert!(quota["max_bytes"].is_null() && quota["max_objects"] == 20, "{quota}");
    shell.run(&["quota", "set", "docs", "--objects", "none"]);
    assert!(shell.run(&["quota", "show", "docs"]).contains("No quota"));

    let ann = shell.key(&["user", "add", "ann"]);
    shell.run(&["key", "limit", ann.0, "--requests", "50"]);
    shell.run(&["key", "limit", ann.0, "--bytes", "2M"]);
    let key = shown(&["key", "list", "--user", "ann"]);
    assert!(key["requests_per_s"] == 50 && key["bytes_per_s"] == 2 << 20, "{key}");
}

#[test]
fn server_and_credentials_are_discovered_or_required() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let shell = Shell { server: &server };
    let data = folder.path().to_str().expect("UTF-8");
    let mut asked = shell.command(&["user", "list", "--data", data]);
    let (code, output) = outcome(asked.env("AWS_ENDPOINT_URL", "http://127.0.0.1:1"));
    assert_eq!(code, 0, "the lock file leads to the server: {output}");
    for (missing, option) in
        [("AWS_ACCESS_KEY_ID", "--access-key"), ("AWS_SECRET_ACCESS_KEY", "--secret-key")]
    {
        let (code, output) = outcome(shell.command(&["user", "list"]).env_remove(missing));
        assert!(code == 1 && output.contains(option) && output.contains(missing), "{output}");
    }
    let https = format!("https://127.0.0.1:{}", server.ports.s3);
    let output = shell.fail(&["user", "list", "--endpoint", &https]);
    assert!(output.contains("does not use HTTPS"), "{output}");
}

#[test]
fn accounts_are_named_and_removed_only_when_empty() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let shell = Shell { server: &server };
    shell.run(&["account", "add", "second"]);
    let eve = shell.key(&["user", "add", "eve", "--can", "read:docs", "--in-account", "second"]);
    shell.send(eve, get("/docs/k")).expect_error(403, "AccessDenied");
    let why = ["policy", "why", "--user", "eve", "--action", "GetObject", "--resource", "docs/k"];
    let output = shell.run(&[&why[..], &["--in-account", "second"]].concat());
    assert!(output.contains("another account") && output.contains("put-bucket-policy"), "{output}");
    let output = shell.fail(&["account", "remove", "second"]);
    assert!(output.contains("users: 1") && !output.contains("This removes"), "{output}");
    shell.run(&["user", "remove", "eve", "--yes", "--in-account", "second"]);
    shell.run(&["account", "remove", "second", "--yes"]);
}

#[test]
fn errors_include_a_hint() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = start(folder.path());
    let shell = Shell { server: &server };
    for (line, part) in [
        (&["user", "add", "ann", "--can", "docs"][..], "read:BUCKET"),
        (&["user", "add", "ann", "--policy", "nothing"], "stria policy list"),
        (&["user", "add", "ann", "--group", "unknown"], "cannot be found"),
        (&["user", "add", "a b"], "UserName"),
        (&["user", "show", "ann"], "cannot be found"),
        (&["policy", "attach", "readonly"], "--user NAME"),
        (&["key", "remove", "AKUNKNOWN"], "stria key list"),
        (&["key", "add", "--for", "soon"], "30d"),
        (&["key", "add", "--user", "ann", "--for", "30"], "30d"),
        (&["key", "add"], "--root"),
        (&["user", "add", "ann", "--can", "read:Docs"], "invalid bucket name"),
        (&["policy", "why", "--user", "ann", "--action", "GetObject", "--resource", "docs"], "docs/KEY"),
        (&["policy", "remove", "readonly"], "is built in"),
        (&["user", "list", "--in-account", "unknown"], "stria account list"),
        (&["quota", "set"], "BUCKET"),
        (&["user", "list", "--endpoint", "http://127.0.0.1:1"], "stria serve"),
        (&["user", "list", "--access-key", "AKUNKNOWN", "--secret-key", "x"], "--access-key"),
        (&["user", "list", "--access-key", ACCESS_KEY, "--secret-key", "x"], "does not match"),
    ] {
        let output = shell.fail(line);
        assert!(output.contains(part) && output.lines().count() <= 2, "{line:?}: {output}");
    }
    assert!(shell.run(&["user", "list"]).contains("nothing"), "no user was half made");
    let ann = shell.key(&["user", "add", "ann"]);
    let mut asked = shell.command(&["user", "list"]);
    let (code, output) = outcome(asked.env("AWS_ACCESS_KEY_ID", ann.0).env("AWS_SECRET_ACCESS_KEY", ann.1));
    assert!(code == 1 && output.contains("iam:ListUsers") && output.contains("root"), "{output}");
    let mut asked = shell.command(&["user", "list", "--data", "/nowhere"]);
    let (code, output) = outcome(asked.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY"));
    assert!(code == 1 && output.contains("--access-key") && output.contains("--data"), "{output}");
}
