//! Rules on documents: what they name must exist, and the README must stay short.

use std::collections::{BTreeMap, BTreeSet};

use super::Source;

fn text<'a>(tree: &'a [Source], path: &str) -> Option<&'a str> {
    tree.iter().find(|file| file.path == path).map(|file| file.text.as_str())
}

/// Checks the length of the README. Words are counted as by `wc -w`, so tables and code count too.
pub fn readme_length(tree: &[Source]) -> Vec<String> {
    const WORDS_MAX: usize = 800;
    let Some(page) = text(tree, "README.md") else { return vec!["README.md is missing".to_owned()] };
    match page.split_whitespace().count() {
        0..=WORDS_MAX => Vec::new(),
        words => vec![format!("README.md: {words} words, more than {WORDS_MAX}; move details to docs/")],
    }
}

/// Checks that every `name()` in back quotes in docs/internals/data-path.md is a function of the
/// product, and is where the page says: `Type::name()` in a file with an `impl` of the type,
/// `module::name()` in that module or crate, and "`name()` in `file`" in that file.
pub fn data_path(tree: &[Source]) -> Vec<String> {
    const PAGE: &str = "docs/internals/data-path.md";
    let Some(page) = text(tree, PAGE) else { return vec![format!("{PAGE} is missing")] };
    let mut complaints = Vec::new();
    let mut named = 0;
    for (number, line) in page.lines().enumerate() {
        let pieces: Vec<&str> = line.split('`').collect();
        for at in (1..pieces.len()).step_by(2) {
            let Some(path) = pieces[at].strip_suffix("()") else { continue };
            named += 1;
            let file = pieces.get(at + 2).filter(|_| pieces[at + 1] == " in ");
            let file = file.filter(|name| name.ends_with(".rs"));
            let (place, name) = path.rsplit_once("::").unwrap_or(("", path));
            let exists = product(tree).any(|source| {
                file.is_none_or(|file| source.path == **file) && is_in(source, place) && defines(source, name)
            });
            if !exists {
                complaints.push(format!("{PAGE}:{}: no function `{path}` there", number + 1));
            }
        }
    }
    if named == 0 {
        complaints.push(format!("{PAGE} names no function"));
    }
    complaints
}

/// Checks the table of irreversible actions in docs/internals/storage-engine.md. Each row names
/// functions that contain an assertion, and mutants that exist. A row without an assertion or a
/// mutant must say "None: " in that cell and give the reason.
pub fn irreversible_actions(tree: &[Source]) -> Vec<String> {
    const PAGE: &str = "docs/internals/storage-engine.md";
    const HEADER: &str = "| Action | Evidence | Assertion | Mutant |";
    let lines = text(tree, PAGE).unwrap_or_default().lines().skip_while(|line| *line != HEADER);
    let rows: Vec<&str> = lines.skip(2).take_while(|line| line.starts_with('|')).collect();
    if rows.is_empty() {
        return vec![format!("{PAGE} has no table of irreversible actions")];
    }
    let mut complaints = Vec::new();
    for row in rows {
        let cell = |index| row.split('|').nth(index).unwrap_or_default().trim();
        let quoted = |index| cell(index).split('`').skip(1).step_by(2);
        let functions: Vec<&str> = quoted(3).filter_map(|name| name.strip_suffix("()")).collect();
        let lacks_mutant = quoted(4).next().is_none() && !cell(4).starts_with("None: ");
        if (functions.is_empty() || lacks_mutant) && !cell(3).starts_with("None: ") {
            complaints.push(format!("{PAGE}: '{}' needs an assertion and a mutant", cell(1)));
        }
        for path in functions {
            let (place, name) = path.rsplit_once("::").unwrap_or(("", path));
            if !product(tree).any(|source| is_in(source, place) && asserts_in(source, name)) {
                complaints.push(format!("{PAGE}: no function `{path}` with an assertion"));
            }
        }
        for mutant in quoted(4) {
            if text(tree, &format!("tools/mutants/sim/{mutant}.patch")).is_none() {
                complaints.push(format!("{PAGE}: no mutant `{mutant}`"));
            }
        }
    }
    complaints
}

/// Whether a file has a function `name` with an assertion that release builds keep.
fn asserts_in(source: &Source, name: &str) -> bool {
    let heads = [format!("fn {name}("), format!("fn {name}<")];
    let mut lines = source.text.lines().skip_while(|line| !heads.iter().any(|head| line.contains(head)));
    let Some(head) = lines.next() else { return false };
    let end = head.replace(head.trim_start(), "}");
    let mut body = lines.take_while(|line| *line != end).map(str::trim_start);
    body.any(|line| ["assert!", "assert_eq!", "assert_ne!"].iter().any(|call| line.starts_with(call)))
}

/// Complaints about S3 error codes that no code of the server names. Such a code usually means that
/// a more general one is sent in its place.
pub fn error_codes(tree: &[Source]) -> Vec<String> {
    const TABLE: &str = "net/s3/src/code.rs";
    const FOLDERS: [&str; 3] = ["src/gateway/", "src/server/", "net/"];
    let Some(table) = text(tree, TABLE) else { return vec![format!("{TABLE} is missing")] };
    let is_server = |file: &&Source| {
        FOLDERS.iter().any(|top| file.path.starts_with(top))
            && file.path != TABLE
            && !file.path.contains("tests")
    };
    let mut named = std::collections::BTreeSet::new();
    for file in product(tree).filter(is_server) {
        let after_marks = file.text.split("ErrorCode::").skip(1).chain(file.text.split('"').skip(1));
        named
            .extend(after_marks.filter_map(|rest| rest.split(|it: char| !it.is_ascii_alphanumeric()).next()));
    }
    let rows =
        table.lines().skip_while(|line| *line != "error_codes! {").skip(1).take_while(|line| *line != "}");
    let unused = rows.filter_map(|row| row.split_whitespace().next()).filter(|code| !named.contains(code));
    unused.map(|code| format!("{TABLE}: nothing produces {code}")).collect()
}

/// The Rust files of the product.
fn product(tree: &[Source]) -> impl Iterator<Item = &Source> {
    const FOLDERS: [&str; 4] = ["src/", "shards/", "net/", "disk/"];
    tree.iter()
        .filter(|file| file.path.ends_with(".rs") && FOLDERS.iter().any(|top| file.path.starts_with(top)))
}

fn defines(source: &Source, name: &str) -> bool {
    let defined = format!("fn {name}");
    let mut found = source.text.match_indices(&defined);
    found.any(|(at, _)| source.text[at + defined.len()..].starts_with(['(', '<']))
}

/// Whether a file belongs to the module or crate `place`, or has an `impl` of the type `place`.
/// True for every file if `place` is empty.
fn is_in(source: &Source, place: &str) -> bool {
    let place = place.rsplit("::").next().unwrap_or(place);
    if place.starts_with(|first: char| first.is_uppercase()) {
        let is_word = |word: &str| word == place;
        let mut heads = source.text.lines().filter(|line| line.starts_with("impl"));
        return heads.any(|line| line.split(|c: char| !c.is_alphanumeric() && c != '_').any(is_word));
    }
    let module = place.strip_prefix("stria_").unwrap_or(place);
    module.is_empty() || source.path.trim_end_matches(".rs").split('/').any(|part| part == module)
}

const FEATURES_PAGE: &str = "docs/reference/features.md";
/// The states of a feature, in the order of the summary's columns.
const FEATURE_STATES: [&str; 5] = ["works", "differently", "partly", "not yet", "needs people"];

/// A row of the feature table.
struct Feature<'a> {
    line: usize,
    id: &'a str,
    state: &'a str,
    proof: &'a str,
}

impl Feature<'_> {
    /// Returns the row of the summary that counts this feature.
    fn group(&self) -> &'static str {
        match self.id.split_once('-') {
            Some(("P", _)) => "Other object stores (P)",
            Some(("U", _)) => "Further ideas (U)",
            Some(("B", _)) => "S3 clients (B)",
            _ => "Roadmap",
        }
    }
}

fn feature_rows(page: &str) -> impl Iterator<Item = Feature<'_>> {
    page.lines().zip(1..).filter_map(|(text, line)| {
        let cells: Vec<&str> = text.split('|').map(str::trim).collect();
        let [_, id, _, state, proof, ..] = cells[..] else { return None };
        let (area, number) = id.split_once('-')?;
        let is_id = area.chars().all(|c| c.is_ascii_uppercase()) && number.parse::<u16>().is_ok();
        is_id.then_some(Feature { line, id, state, proof })
    })
}

/// Checks docs/reference/features.md: each id is there once and has a state; a feature that works
/// names its test.
pub fn features(tree: &[Source]) -> Vec<String> {
    let Some(page) = text(tree, FEATURES_PAGE) else { return vec![format!("{FEATURES_PAGE} is missing")] };
    let mut seen = BTreeSet::new();
    let mut complaints = Vec::new();
    for Feature { line, id, state, proof } in feature_rows(page) {
        if !seen.insert(id) {
            complaints.push(format!("{FEATURES_PAGE}:{line}: {id} stands twice"));
        }
        if !FEATURE_STATES.contains(&state) {
            complaints.push(format!("{FEATURES_PAGE}:{line}: {id} has the state '{state}'"));
        }
        if state == "works" && proof.is_empty() {
            complaints.push(format!("{FEATURES_PAGE}:{line}: {id} works, but names no test"));
        } else if state != "not yet" && proof.is_empty() {
            complaints.push(format!("{FEATURES_PAGE}:{line}: {id} does not explain its state"));
        }
    }
    if seen.is_empty() {
        complaints.push(format!("{FEATURES_PAGE} has no rows"));
    }
    complaints
}

/// Checks that the summary of docs/reference/features.md counts the rows of the table. A complaint
/// has the correct line.
pub fn feature_counts(tree: &[Source]) -> Vec<String> {
    let page = text(tree, FEATURES_PAGE).unwrap_or_default();
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for feature in feature_rows(page) {
        groups.entry(feature.group()).or_default().push(feature.state);
    }
    let mut complaints = Vec::new();
    for (group, states) in groups {
        let counts = FEATURE_STATES.map(|state| states.iter().filter(|it| **it == state).count().to_string());
        let expected = format!("| {group} | {} | {} |", states.len(), counts.join(" | "));
        if !page.lines().any(|line| line == expected) {
            complaints.push(format!("{FEATURES_PAGE}: the summary needs the line '{expected}'"));
        }
    }
    complaints
}

/// Checks that every dependency has its line in docs/internals/dependencies.md.
pub fn dependencies(tree: &[Source]) -> Vec<String> {
    const PAGE: &str = "docs/internals/dependencies.md";
    let Some(page) = text(tree, PAGE) else { return vec![format!("{PAGE} is missing")] };
    let manifest = text(tree, "Cargo.toml").unwrap_or_default();
    let table = manifest.split("[workspace.dependencies]").nth(1).unwrap_or_default();
    table
        .lines()
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split_once('=').map(|(name, _)| name.trim()))
        .filter(|name| !name.is_empty() && !name.starts_with('#') && !name.starts_with("stria-"))
        .filter(|name| !page.contains(&format!("| `{name}`")))
        .map(|name| format!("{PAGE}: no line for `{name}`"))
        .collect()
}

/// Checks that every package in Cargo.lock comes from crates.io or from this repository. cargo-deny
/// also checks licences and banned crates, but takes minutes to build, so it runs only in the
/// nightly tier.
pub fn locked(tree: &[Source]) -> Vec<String> {
    const ALLOWED: &str = "source = \"registry+https://github.com/rust-lang/crates.io-index\"";
    let lock = text(tree, "Cargo.lock").unwrap_or_default();
    let sources = lock.lines().filter(|line| line.starts_with("source = ") && *line != ALLOWED);
    sources.map(|line| format!("Cargo.lock: {line} is not crates.io")).collect()
}

/// Checks that the relative links in Markdown pages lead to files and headings that exist.
pub fn links(tree: &[Source]) -> Vec<String> {
    let mut complaints = Vec::new();
    for page in tree.iter().filter(|file| file.path.ends_with(".md")) {
        for (number, line) in page.text.lines().enumerate() {
            let targets = line.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
            for target in targets.filter(|target| !target.contains("://")) {
                if !link_resolves(tree, page, target) {
                    complaints.push(format!("{}:{}: broken link to {target}", page.path, number + 1));
                }
            }
        }
    }
    complaints
}

fn link_resolves(tree: &[Source], page: &Source, target: &str) -> bool {
    let (relative, anchor) = target.split_once('#').unwrap_or((target, ""));
    let mut parts: Vec<&str> = page.path.split('/').collect();
    if !relative.is_empty() {
        parts.pop();
    }
    for part in relative.split('/').filter(|part| !["", "."].contains(part)) {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    let path = parts.join("/");
    let Some(text) = text(tree, &path) else {
        return tree.iter().any(|file| file.path.starts_with(&format!("{path}/")));
    };
    let mut headings = text.lines().filter(|line| line.starts_with('#'));
    anchor.is_empty() || headings.any(|heading| anchor_of(heading) == anchor)
}

/// Returns the anchor that GitHub derives from a heading.
fn anchor_of(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}
