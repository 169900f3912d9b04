//! Reads case files: ids, rules, requests and what must come back.
//!
//! Invariant: a line that is not understood is an error, never skipped. Any thread.
//!
//! ```text
//! case area.name: the rule in words
//! needs alt
//! PUT /key?query | header: value | @flag value | =body
//! > 200 | header: value | <Element>=text | $name=header etag
//! ```
//!
//! `request` explains the line of a request, `check` the rest of a line that begins with `>`. Lines
//! between `table` and `rows` are repeated for each line between `rows` and `end`: its columns,
//! separated by `;;`, replace `{0}`, `{1}` and so on.

/// A request and its expected response.
#[derive(Clone, Debug)]
pub struct Step {
    /// The segments of the request's line: method and target, then headers, flags and body.
    pub request: Vec<String>,
    /// The segments of the line with `>`: status and error code, then what else must hold of the
    /// response.
    pub expected: Vec<String>,
}

/// A test case: one documented rule of S3, and the requests that test it.
#[derive(Clone, Debug)]
pub struct Case {
    pub id: String,
    pub rule: String,
    /// Features that the endpoint must offer besides one account: `alt`, `alt-email`, `iam` or
    /// `domain`.
    pub needs: Vec<String>,
    pub steps: Vec<Step>,
}

impl Case {
    /// The part of the id before the first dot.
    pub fn area(&self) -> &str {
        self.id.split('.').next().unwrap_or("")
    }
}

fn segments(line: &str) -> Vec<String> {
    line.split(" | ").map(|part| part.trim_end().to_owned()).collect()
}

/// Replaces each table by its lines, once for each row, with the row's columns in the place of
/// `{0}`, `{1}` and so on.
fn unroll(text: &str) -> Result<Vec<String>, String> {
    let (mut out, mut template, mut in_table, mut in_rows) = (Vec::new(), Vec::new(), false, false);
    for line in text.lines() {
        match line.trim() {
            "table" => (in_table, template) = (true, Vec::new()),
            "rows" if in_table => in_rows = true,
            "end" if in_rows => (in_table, in_rows) = (false, false),
            "" => {}
            row if in_rows => {
                let columns: Vec<&str> = row.split(";;").map(str::trim).collect();
                for pattern in &template {
                    let fill = |line: String, (at, column): (usize, &&str)| {
                        line.replace(&format!("{{{at}}}"), column)
                    };
                    let line = columns.iter().enumerate().fold(String::clone(pattern), fill);
                    if (0..9).any(|at| line.contains(&format!("{{{at}}}"))) {
                        return Err(format!("too few columns: {row}"));
                    }
                    out.push(line);
                }
            }
            _ if in_table => template.push(line.to_owned()),
            _ => out.push(line.to_owned()),
        }
    }
    if in_table { Err("a table without end".into()) } else { Ok(out) }
}

/// Parses the text of a case file.
///
/// # Errors
/// A line that is not understood.
pub fn parse(text: &str) -> Result<Vec<Case>, String> {
    let mut cases: Vec<Case> = Vec::new();
    for line in unroll(text)? {
        let line = line.trim();
        if line.starts_with('#') || line.is_empty() {
            continue;
        }
        if let Some(title) = line.strip_prefix("case ") {
            let (id, rule) = title.split_once(": ").ok_or_else(|| format!("no rule: {line}"))?;
            cases.push(Case { id: id.into(), rule: rule.into(), needs: Vec::new(), steps: Vec::new() });
            continue;
        }
        let case = cases.last_mut().ok_or_else(|| format!("outside a case: {line}"))?;
        if let Some(need) = line.strip_prefix("needs ") {
            case.needs.push(need.to_owned());
        } else if let Some(expected) = line.strip_prefix("> ") {
            let step = case.steps.last_mut().filter(|step| step.expected.is_empty());
            step.ok_or_else(|| format!("no request before: {line}"))?.expected = segments(expected);
        } else {
            case.steps.push(Step { request: segments(line), expected: Vec::new() });
        }
    }
    let mut ids: Vec<&str> = cases.iter().map(|case| case.id.as_str()).collect();
    ids.sort_unstable();
    if let Some(pair) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(format!("two cases are called {}", pair[0]));
    }
    match cases.iter().find(|case| case.steps.last().is_none_or(|step| step.expected.is_empty())) {
        Some(case) => Err(format!("{} demands nothing at its end", case.id)),
        None => Ok(cases),
    }
}
