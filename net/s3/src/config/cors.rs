//! Compiles the CORS configuration of a bucket.
//!
//! Every element of a validated document is compiled. Runs on any core. `stria_bucket::cors`
//! evaluates the rules.

use stria_bucket::cors::{Cors, Glob, Rule};

use super::tree::Element;

/// Compiles the rules of a `CORSConfiguration`.
pub(super) fn compile(document: &Element) -> Cors {
    Cors(document.all("CORSRule").map(rule_of).collect())
}

fn rule_of(rule: &Element) -> Rule {
    let texts = |name| rule.all(name).map(|one| one.text.clone()).collect();
    Rule {
        origins: rule.all("AllowedOrigin").map(|origin| Glob::of(&origin.text)).collect(),
        methods: texts("AllowedMethod"),
        headers: rule.all("AllowedHeader").map(|name| Glob::of(&name.text.to_ascii_lowercase())).collect(),
        expose: texts("ExposeHeader"),
        max_age: rule.text_of("MaxAgeSeconds").map(str::to_owned),
    }
}
