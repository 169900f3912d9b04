//! Ledgers on a server under test, and the commands that verify them.

use std::path::Path;

use serde_json::Value;

use crate::{
    server::{ACCESS_KEY, SECRET_KEY, stria_command},
    *,
};

/// Runs `stria` as root of the server at `port`. Returns its output, as an error if it fails.
pub fn stria(port: u16, words: &[&str]) -> Result<String, String> {
    let mut command = stria_command();
    command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY).env("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
    command.env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{port}"));
    let ended = command.args(words).output().expect("it runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    if ended.status.success() { Ok(text(ended.stdout)) } else { Err(text(ended.stderr)) }
}

/// A ledger on a server under test.
pub struct Ledger {
    pub port: u16,
    pub path: String,
    pub vkey: String,
}

impl Ledger {
    pub fn create(port: u16, name: &str, flags: &[&str]) -> Self {
        Self::described(port, &[&["ledger", "add", name], flags].concat())
    }

    pub fn resume(port: u16, name: &str) -> Self {
        Self::described(port, &["ledger", "resume", name, "--yes"])
    }

    pub fn described(port: u16, command: &[&str]) -> Self {
        let made: Value = serde_json::from_str(&stria(port, command).expect("a ledger")).expect("JSON");
        let path = format!("/-/ledger/{}", command[2]);
        assert_eq!(made["url"], format!("http://127.0.0.1:{port}{path}"));
        Self { port, path, vkey: made["vkey"].as_str().expect("a key").to_owned() }
    }

    pub fn get(&self, path: &str) -> Response {
        get(&format!("{}/{path}", self.path)).send_to(self.port)
    }

    pub fn put(&self, key: &str, value: impl Into<Vec<u8>>) -> Response {
        put(&format!("{}/{key}", self.path), value).send_to(self.port)
    }

    /// Runs `stria ledger audit`, for which the ledger must be public.
    pub fn audit(&self, state: &Path) -> Result<String, String> {
        let url = format!("http://127.0.0.1:{}{}", self.port, self.path);
        stria(
            self.port,
            &["ledger", "audit", &url, "--vkey", &self.vkey, "--state", state.to_str().expect("UTF-8")],
        )
    }

    /// Runs `stria ledger verify` on the proof at `verify/{target}`, which ends in `?` or `&`.
    pub fn verify(&self, target: &str, value: &[u8]) -> Result<String, String> {
        let folder = tempfile::tempdir().expect("a directory");
        let proof = self.get(&format!("verify/{target}format=tlog-proof")).expect(200).body;
        let [proof, value] = [("proof", &proof[..]), ("value", value)].map(|(name, content)| {
            std::fs::write(folder.path().join(name), content).expect("written");
            format!("--{name}={}", folder.path().join(name).display())
        });
        stria(self.port, &["ledger", "verify", "--vkey", &self.vkey, &proof, &value])
    }
}
