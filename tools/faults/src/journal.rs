//! Notes in a file which operations were sent to a server and which it acknowledged.
//!
//! Invariant: an operation is in the file before it is sent, its acknowledgement before it is
//! counted. A key has one writer, so at most one operation of it is undecided. Owned by one worker.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, Write},
    path::Path,
};

use aws_lc_rs::digest;

/// A SHA-256 hash.
pub type Sha = [u8; 32];

/// Size and hash of an object's body, which identify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Content {
    /// Size in bytes.
    pub size: u64,
    /// SHA-256 of the body.
    pub sha: Sha,
}

impl Content {
    /// Size and hash of these bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let digest = digest::digest(&digest::SHA256, bytes);
        let sha = digest.as_ref().try_into().expect("SHA-256 has 32 bytes");
        Self { size: bytes.len() as u64, sha }
    }
}

/// The contents that a key may legally have.
#[derive(Clone, Debug, Default)]
struct KeyState {
    /// The content after the last acknowledged operation; `None` when there was no object.
    settled: Option<Content>,
    /// The result of the operation in flight, if any; `Some(None)` for a deletion.
    undecided: Option<Option<Content>>,
    /// The results of operations that failed with an unknown outcome. After a restart, any of them
    /// may turn out to have been applied.
    open: Vec<Option<Content>>,
    /// Hashes of all bodies ever written to this key, to distinguish an old object from a torn one.
    history: BTreeSet<Sha>,
}

/// The result of checking one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyCheck {
    /// The key holds what the last acknowledged operation left, or what an operation without a
    /// response would leave.
    Good,
    /// An acknowledged operation is lost: the key has no object, or an earlier one.
    Lost,
    /// The key holds bytes that were never written to it.
    Torn,
}

/// The journal of one worker: the operations that it sent, and which of them the server
/// acknowledged.
pub struct Journal {
    file: File,
    keys: BTreeMap<String, KeyState>,
    operations: u64,
    /// Number of acknowledged operations.
    pub acknowledged: u64,
}

impl Journal {
    /// Starts a journal in a new file.
    ///
    /// # Errors
    /// When the file cannot be created.
    pub fn create(path: &Path) -> io::Result<Self> {
        Ok(Self { file: File::create(path)?, keys: BTreeMap::new(), operations: 0, acknowledged: 0 })
    }

    /// Notes an operation that will leave `after` under `key`. To be called before the operation is
    /// sent.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn begin(&mut self, key: &str, after: Option<Content>) -> io::Result<()> {
        self.operations += 1;
        let what = describe(after.as_ref());
        writeln!(self.file, "begin {} {key} {what}", self.operations)?;
        let state = self.keys.entry(key.to_owned()).or_default();
        assert!(state.undecided.is_none(), "{key} has an operation in flight");
        state.undecided = Some(after);
        state.history.extend(after.map(|content| content.sha));
        Ok(())
    }

    /// Notes that the operation on `key` was acknowledged.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn acknowledge(&mut self, key: &str) -> io::Result<()> {
        writeln!(self.file, "acknowledged {} {key}", self.operations)?;
        let state = self.keys.get_mut(key).expect("begun before");
        state.settled = state.undecided.take().expect("begun before");
        state.open.clear();
        self.acknowledged += 1;
        Ok(())
    }

    /// Records that the operation on `key` was rejected and certainly not applied.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn refuse(&mut self, key: &str) -> io::Result<()> {
        writeln!(self.file, "refused {} {key}", self.operations)?;
        self.keys.get_mut(key).expect("begun before").undecided = None;
        Ok(())
    }

    /// Records that the operation on `key` failed with an unknown outcome. It may take effect at
    /// any time until a later operation is acknowledged.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn leave_open(&mut self, key: &str) -> io::Result<()> {
        writeln!(self.file, "open {} {key}", self.operations)?;
        let state = self.keys.get_mut(key).expect("begun before");
        state.open.extend(state.undecided.take());
        Ok(())
    }

    /// Checks the result of a GET of `key`. The result also decides whether an unacknowledged
    /// operation was applied, and that must not change afterwards.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn check(&mut self, key: &str, found: Option<Content>) -> io::Result<KeyCheck> {
        let state = self.keys.entry(key.to_owned()).or_default();
        let undecided = state.undecided.take();
        if found != state.settled && state.open.contains(&found) {
            writeln!(self.file, "open {key} is {}", describe(found.as_ref()))?;
            state.settled = found;
            return Ok(KeyCheck::Good);
        }
        if found == state.settled || undecided == Some(found) {
            if undecided.is_some() {
                writeln!(self.file, "decided {key} {}", describe(found.as_ref()))?;
            }
            state.settled = found;
            return Ok(KeyCheck::Good);
        }
        let what = describe(found.as_ref());
        let settled = describe(state.settled.as_ref());
        writeln!(self.file, "WRONG {key} holds {what}, acknowledged was {settled}")?;
        let known = found.is_none_or(|content| state.history.contains(&content.sha));
        Ok(if known { KeyCheck::Lost } else { KeyCheck::Torn })
    }

    /// All keys that were ever written.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.keys.keys().map(String::as_str)
    }

    /// Keys that hold an object now, with its size; only after every key was checked.
    pub fn present(&self) -> impl Iterator<Item = (&str, u64)> {
        self.keys.iter().filter_map(|(key, state)| Some((key.as_str(), state.settled?.size)))
    }
}

/// Describes the content of a key.
pub fn describe(content: Option<&Content>) -> String {
    let Some(content) = content else { return "absent".to_owned() };
    let sha: String = content.sha.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{} bytes {sha}", content.size)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(text: &str) -> Option<Content> {
        Some(Content::of(text.as_bytes()))
    }

    #[test]
    fn acknowledged_object_must_exist_and_unacknowledged_one_may() {
        let path = std::env::temp_dir().join(format!("stria-journal-{}", std::process::id()));
        let mut journal = Journal::create(&path).unwrap();
        journal.begin("k", content("one")).unwrap();
        assert_eq!(journal.check("k", None).unwrap(), KeyCheck::Good, "in flight: may be absent");
        journal.begin("k", content("two")).unwrap();
        journal.acknowledge("k").unwrap();
        assert_eq!(journal.check("k", content("two")).unwrap(), KeyCheck::Good);
        assert_eq!(journal.check("k", None).unwrap(), KeyCheck::Lost);
        assert_eq!(journal.check("k", content("one")).unwrap(), KeyCheck::Lost, "an older state");
        assert_eq!(journal.check("k", content("tw")).unwrap(), KeyCheck::Torn);
        journal.begin("k", None).unwrap();
        assert_eq!(journal.check("k", content("two")).unwrap(), KeyCheck::Good, "a delete in flight");
        journal.begin("k", None).unwrap();
        journal.acknowledge("k").unwrap();
        assert_eq!(journal.check("k", content("two")).unwrap(), KeyCheck::Lost, "a delete that came back");
        std::fs::remove_file(path).unwrap();
    }
}
