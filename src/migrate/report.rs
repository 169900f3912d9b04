//! The result of a migration.

use std::{collections::BTreeMap, fmt};

use serde::Serialize;
use stria_base::units::print_size;

/// The most problems, and the most notes, that a report keeps.
const FINDINGS_MAX: usize = 10_000;
/// The most problems, and the most notes, that the text of a report shows.
const SHOWN_MAX: usize = 50;

/// The numbers of one bucket. A version may also be a delete marker or an unversioned object.
#[derive(Clone, Debug, Default, Serialize)]
pub struct BucketReport {
    /// The name of the bucket.
    pub name: String,
    /// The versions at the source.
    pub versions: u64,
    /// Their total size.
    pub bytes: u64,
    /// The versions that this run has copied.
    pub copied: u64,
    /// Their total size.
    pub copied_bytes: u64,
    /// The copies whose tags or locks this run has updated.
    pub updated: u64,
    /// The versions that this run has deleted from the destination.
    pub deleted: u64,
    /// The versions whose copies compare equal.
    pub verified: u64,
    /// The copies among them that have another ETag than their originals.
    pub changed_etags: u64,
}

/// The result of a migration that ran to its end.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The buckets that were migrated.
    pub buckets: Vec<BucketReport>,
    /// The numbers of imported users, groups, policies and service accounts.
    pub identities: BTreeMap<&'static str, usize>,
    /// The items that were not carried over, each with the first reason.
    pub problems: BTreeMap<String, String>,
    /// The items that were carried over with a change, or that deserve a look.
    pub notes: Vec<(String, String)>,
    /// Whether there were more problems or notes than the report keeps.
    pub is_truncated: bool,
}

impl Report {
    pub(crate) fn add_problem(&mut self, subject: String, text: String) {
        match self.problems.len() < FINDINGS_MAX {
            true => drop(self.problems.entry(subject).or_insert(text)),
            false => self.is_truncated = true,
        }
    }

    pub(crate) fn add_note(&mut self, subject: String, text: String) {
        match self.notes.len() < FINDINGS_MAX {
            true => self.notes.push((subject, text)),
            false => self.is_truncated = true,
        }
    }
}

impl fmt::Display for BucketReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, versions, copied, verified, .. } = self;
        write!(out, "{name}: {verified} of {versions} versions verified ({}); ", print_size(self.bytes))?;
        write!(out, "copied {copied} ({})", print_size(self.copied_bytes))?;
        let others = [("updated", self.updated), ("deleted", self.deleted)];
        others
            .iter()
            .filter(|(_, count)| *count > 0)
            .try_for_each(|(verb, count)| write!(out, ", {verb} {count}"))
    }
}

fn write_findings<'a>(
    out: &mut fmt::Formatter<'_>,
    heading: &str,
    findings: impl ExactSizeIterator<Item = (&'a String, &'a String)>,
) -> fmt::Result {
    let count = findings.len();
    if count > 0 {
        writeln!(out, "\n{heading}:")?;
    }
    for (subject, text) in findings.take(SHOWN_MAX) {
        // Keys come from other parties, so they must not control the terminal.
        writeln!(out, "  {}", format!("{subject}: {text}").replace(char::is_control, "\u{fffd}"))?;
    }
    if count > SHOWN_MAX {
        writeln!(out, "  and more; --json lists up to {FINDINGS_MAX}")?;
    }
    Ok(())
}

/// Shows everything but the buckets.
impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.identities.is_empty() {
            let count = |kind| self.identities.get(kind).copied().unwrap_or(0);
            let [users, keys, groups, policies] = ["user", "service account", "group", "policy"].map(count);
            writeln!(
                out,
                "users: {users}, service accounts: {keys}, groups: {groups}, policies: {policies}"
            )?;
        }
        write_findings(out, "Notes", self.notes.iter().map(|(subject, text)| (subject, text)))?;
        write_findings(out, "Not carried over", self.problems.iter())?;
        match self.problems.is_empty() {
            true => writeln!(out, "\nthe objects listed in the source's buckets match their copies"),
            false => writeln!(out, "\nthe migration is incomplete"),
        }
    }
}
