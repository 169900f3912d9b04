//! The results of the nightly tier: one JSON line per unit of work.
//!
//! An incomplete line is ignored, so a run may be killed at any time. A line stays valid while its
//! `key` matches the current sources.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use crate::outcome::Outcome;

/// Name of the file in each folder of results.
const FILE: &str = "ledger.jsonl";

/// The result of one unit of work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    pub part: String,
    pub unit: String,
    /// A hash of the tested sources. The result is valid until they change.
    pub key: String,
    pub commit: String,
    /// The day on which the unit ended, in UTC. Earlier results have none.
    pub date: String,
    pub seconds: u64,
    pub outcome: Outcome,
    /// The last lines that the tests of this unit of work printed.
    pub printed: String,
}

impl Line {
    fn parse(text: &str) -> Option<Self> {
        let value: Value = serde_json::from_str(text).ok()?;
        let word = |name: &str| value[name].as_str().map(str::to_owned);
        Some(Self {
            part: word("part")?,
            unit: word("unit")?,
            key: word("key")?,
            commit: word("commit")?,
            date: word("date").unwrap_or_default(),
            seconds: value["seconds"].as_u64()?,
            outcome: Outcome::from_name(&word("outcome")?)?,
            printed: word("output")?,
        })
    }

    pub fn print(&self) -> String {
        json!({"part": self.part, "unit": self.unit, "key": self.key, "commit": self.commit, "date": self.date,
            "seconds": self.seconds, "outcome": self.outcome.name(), "output": self.printed})
        .to_string()
    }

    /// The number that stands before `words` in the last lines that the tests printed; 0 when there
    /// is none.
    fn number_before(&self, words: &str) -> u64 {
        let before = self.printed.split_once(&format!(" {words}")).map_or("", |(before, _)| before);
        before.rsplit(|c: char| !c.is_ascii_digit()).next().and_then(|text| text.parse().ok()).unwrap_or(0)
    }
}

/// The lines of all result folders, and the folder to which new lines are added.
pub struct ResultsLog {
    folder: PathBuf,
    lines: Vec<Line>,
}

/// The inputs for one row of the results page. Each part of the nightly tier has one.
pub struct Summary<'a> {
    pub name: &'a str,
    /// The part's units of work, each as the hash of its sources and its name.
    pub units: BTreeSet<(String, String)>,
    /// Words in the output of the tests: the numbers that stand before them are added up over all
    /// units of work.
    pub sums: &'a [&'a str],
}

impl ResultsLog {
    /// Reads the ledgers of all folders beside `folder`, into which new lines go.
    ///
    /// # Errors
    /// A message for the user.
    pub fn open(folder: &Path) -> Result<Self, String> {
        let fault = |error: std::io::Error| format!("{}: {error}", folder.display());
        fs::create_dir_all(folder).map_err(fault)?;
        let beside = fs::read_dir(folder.parent().unwrap_or(folder)).map_err(fault)?;
        let mut folders: Vec<PathBuf> =
            beside.filter_map(|entry| entry.ok().map(|entry| entry.path())).collect();
        folders.sort();
        let texts = folders.iter().filter_map(|folder| fs::read_to_string(folder.join(FILE)).ok());
        let lines = texts.flat_map(|text| text.lines().filter_map(Line::parse).collect::<Vec<_>>()).collect();
        Ok(Self { folder: folder.to_owned(), lines })
    }

    /// Adds the lines of `text`, which another checkout may have written, as the oldest results.
    /// Those that this log already has are omitted.
    pub fn prepend(&mut self, text: &str) {
        let is_new = |line: &Line| {
            let is_same = |known: &&Line| {
                Line { key: line.key.clone(), printed: line.printed.clone(), ..(*known).clone() } == *line
            };
            !self.results_of(&line.part, &line.unit).iter().any(is_same)
        };
        let new = Vec::from_iter(text.lines().filter_map(Line::parse).filter(is_new));
        self.lines.splice(..0, new);
    }

    /// Sets the key of those results of `part` whose commit `has_same_sources` accepts.
    pub fn update_keys(&mut self, part: &str, key: &str, mut has_same_sources: impl FnMut(&str) -> bool) {
        let mut verdicts = BTreeMap::new();
        for line in self.lines.iter_mut().filter(|line| line.part == part && line.key != key) {
            if *verdicts.entry(line.commit.clone()).or_insert_with(|| has_same_sources(&line.commit)) {
                key.clone_into(&mut line.key);
            }
        }
    }

    /// Whether a unit of work has passed with the sources whose hash is `key`.
    pub fn has_passed(&self, part: &str, unit: &str, key: &str) -> bool {
        self.lines.iter().any(|line| {
            line.outcome == Outcome::Passed && line.part == part && line.unit == unit && line.key == key
        })
    }

    /// Returns all results of a unit, for any sources, oldest first.
    pub fn results_of(&self, part: &str, unit: &str) -> Vec<&Line> {
        self.lines.iter().filter(|line| line.part == part && line.unit == unit).collect()
    }

    /// The part to which the newest result belongs; `None` when there is no result.
    pub fn last_part(&self) -> Option<&str> {
        self.lines.last().map(|line| &*line.part)
    }

    /// Appends a line to the file of results.
    ///
    /// # Errors
    /// A message for the user.
    pub fn add(&mut self, line: Line) -> Result<(), String> {
        let path = self.folder.join(FILE);
        // The previous line lacks its line break if a run was killed while writing it.
        let is_cut = fs::read(&path).is_ok_and(|bytes| bytes.last().is_some_and(|last| *last != b'\n'));
        let text = format!("{}{}\n", if is_cut { "\n" } else { "" }, line.print());
        let file = File::options().create(true).append(true).open(&path);
        file.and_then(|mut file| file.write_all(text.as_bytes()))
            .map_err(|error| format!("{}: {error}", path.display()))?;
        self.lines.push(line);
        Ok(())
    }

    /// Writes the results page from all valid results, whenever they were produced.
    ///
    /// # Errors
    /// A message for the user.
    pub fn write_page(&self, title: &str, parts: &[Summary<'_>]) -> Result<(), String> {
        let mut page = format!(
            "# {title}\n\n| test | passed | failed | skipped | commits | hours | totals |\n|---|---|---|---|---|---|---|\n"
        );
        for part in parts {
            let _ = writeln!(page, "{}", self.row(part));
        }
        let _ = writeln!(
            page,
            "\nWritten by `cargo xtask nightly`. The raw output of each unit is in `{FILE}` in this folder and its siblings. A line \
             is valid while the sources that it tested (its `key`) are unchanged."
        );
        fs::write(self.folder.join("README.md"), page)
            .map_err(|error| format!("{}: {error}", self.folder.display()))
    }

    fn row(&self, part: &Summary<'_>) -> String {
        // Of several results of a unit, the last one counts.
        let mut last = BTreeMap::new();
        for line in self.lines.iter().filter(|line| line.part == part.name) {
            if part.units.contains(&(line.key.clone(), line.unit.clone())) {
                last.insert(&line.unit, line);
            }
        }
        let passed = last.values().filter(|line| line.outcome == Outcome::Passed).count();
        let units_with = |outcome| {
            let lines = last.values().filter(|line| line.outcome == outcome);
            lines.map(|line| line.unit.as_str()).collect::<Vec<_>>().join(" ")
        };
        let commits: BTreeSet<&str> = last.values().map(|line| line.commit.as_str()).collect();
        let seconds: u64 = last.values().map(|line| line.seconds).sum();
        let sum = |words: &&str| {
            let sum: u64 = last.values().map(|line| line.number_before(words)).sum();
            format!("{sum} {words}")
        };
        format!(
            "| {} | {passed} of {} | {} | {} | {} | {:.1} | {} |",
            part.name,
            part.units.len(),
            units_with(Outcome::Failed),
            units_with(Outcome::Skipped),
            Vec::from_iter(commits).join(" "),
            seconds as f64 / 3600.0,
            part.sums.iter().map(sum).collect::<Vec<_>>().join(", ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(unit: &str, key: &str, outcome: Outcome) -> Line {
        let printed = "store: 500 seeds in 3.1 s, 1200 writes acknowledged, 34 crashes".to_owned();
        Line {
            part: "seeds".into(),
            unit: unit.into(),
            key: key.into(),
            commit: "abc".into(),
            date: "2026-01-01".into(),
            seconds: 3600,
            outcome,
            printed,
        }
    }

    #[test]
    fn runs_add_up_while_the_sources_are_the_same() {
        let all = std::env::temp_dir().join(format!("stria-ledger-{}", std::process::id()));
        let mut first = ResultsLog::open(&all.join("2026-01-01-nightly")).expect("a folder");
        first.add(line("0..500", "old", Outcome::Passed)).expect("written");
        first.add(line("500..1000", "new", Outcome::Passed)).expect("written");
        first.add(line("1000..1500", "new", Outcome::Failed)).expect("written");
        first.add(line("2000..2500", "new", Outcome::Skipped)).expect("written");
        // A kill in the middle of a line.
        let path = all.join("2026-01-01-nightly").join(FILE);
        let whole = fs::read_to_string(&path).expect("the ledger");
        fs::write(&path, format!("{whole}{{\"part\": \"se")).expect("written");
        first.add(line("1500..2000", "new", Outcome::Passed)).expect("written");

        let second = ResultsLog::open(&all.join("2026-01-02-nightly")).expect("a folder");
        fs::remove_dir_all(&all).expect("ours");
        assert_eq!(second.last_part(), Some("seeds"));
        let passed = |unit: &str| second.has_passed("seeds", unit, "new");
        assert!(!passed("0..500"), "of other sources");
        assert!(passed("500..1000") && passed("1500..2000"));
        assert!(!passed("1000..1500"), "a failed unit runs again");
        assert!(!passed("2000..2500"), "a skipped unit runs again");
        let names = ["0..500", "500..1000", "1000..1500", "1500..2000", "2000..2500"];
        let units = names.map(|unit| ("new".to_owned(), unit.to_owned())).into();
        let part = Summary { name: "seeds", units, sums: &["writes acknowledged", "crashes"] };
        assert_eq!(
            second.row(&part),
            "| seeds | 2 of 5 | 1000..1500 | 2000..2500 | abc | 4.0 | 4800 writes acknowledged, 136 crashes |"
        );
    }
}
