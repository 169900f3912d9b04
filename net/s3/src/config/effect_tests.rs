//! Tests that every element of a configuration's schema changes the bucket's compiled settings.
//!
//! An element that is accepted and never compiled would be stored and returned as if it worked. The
//! test builds documents from the schemas alone, so it also covers elements that are added later.

use stria_bucket::Settings;

use super::{
    KINDS, Kind,
    schema::{Content, Field},
    settings::compile,
    tree::Element,
};

/// The elements that are not compiled, with everything below them.
/// docs/reference/s3-compatibility.md lists those that have no effect.
const NOT_COMPILED: [&str; 17] = [
    // These configurations are only stored.
    "accelerate",
    "analytics",
    "intelligent-tiering",
    "metrics",
    "tagging",
    // These name a rule or a configuration.
    "cors/CORSRule/ID",
    "inventory/Id",
    // The check refuses every value that would have an effect.
    "versioning/MfaDelete",
    "logging/LoggingEnabled/TargetGrants",
    "replication/Rule/Destination/ReplicationTime",
    "replication/Rule/Destination/Metrics/EventThreshold",
    // These ask for what happens anyway.
    "object-lock/ObjectLockEnabled",
    "logging/LoggingEnabled/TargetObjectKeyFormat/SimplePrefix",
    "replication/Rule/Destination/AccessControlTranslation",
    "replication/Rule/Destination/Metrics/Status",
    // Replication acts as the bucket's owner.
    "replication/Role",
    // This orders several rules, and the test builds only one.
    "replication/Rule/Priority",
];

/// The choices for the elements of a document other than the one under test.
#[derive(Clone, Copy)]
struct Surroundings {
    has_optional_elements: bool,
    /// The index of the value of each element.
    value: usize,
}

/// Returns valid texts of an element.
fn values(field: &Field) -> Vec<&'static str> {
    match (field.name, field.content) {
        ("Event", _) => vec!["s3:ObjectCreated:*", "s3:ObjectRemoved:*"],
        ("Bucket", _) => vec!["arn:aws:s3:::one", "arn:aws:s3:::two"],
        ("Queue" | "Topic", _) => vec!["arn:aws:sqs:r:1:one", "arn:aws:sqs:r:1:two"],
        ("Name", _) => vec!["prefix", "suffix"],
        ("Format", _) => vec!["CSV", "Parquet"],
        (_, Content::OneOf(words)) => words.to_vec(),
        (_, Content::Boolean) => vec!["true", "false"],
        (_, Content::Number(..)) => vec!["404", "403"],
        (_, Content::Date) => vec!["2030-01-01T00:00:00Z", "2031-01-01T00:00:00Z"],
        (_, Content::Text) => vec!["one", "two"],
        (_, Content::Of(_) | Content::NotImplemented) => vec![""],
    }
}

/// Builds the children of an element. The one at `path` has the text `text`, or is left out.
fn children(content: Content, path: &[&str], text: Option<&str>, around: Surroundings) -> Vec<Element> {
    let Content::Of(fields) = content else { return Vec::new() };
    let child = |field: &Field| {
        let below = path.strip_prefix(&[field.name]);
        let values = values(field);
        let own_text = match below {
            Some([]) => text?,
            None if field.min == 0 && !around.has_optional_elements => return None,
            _ => values[around.value % values.len()],
        };
        let children = children(field.content, below.unwrap_or_default(), text, around);
        Some(Element { name: field.name.into(), text: own_text.into(), children })
    };
    fields.iter().filter_map(child).collect()
}

fn has_effect(kind: &Kind, path: &[&str], field: &Field) -> bool {
    let name = if kind.list.is_some() { format!("{}/id", kind.name) } else { kind.name.to_owned() };
    let compiled = |text, around| {
        let document = Element { children: children(kind.content, path, text, around), ..Element::default() };
        let mut settings = Settings::default();
        compile(&mut settings, "bucket", &name, Some(&kind.stored(&document)));
        settings
    };
    let mut texts: Vec<_> = values(field).into_iter().map(Some).collect();
    if field.min == 0 {
        texts.push(None);
    }
    [(false, 0), (false, 1), (true, 0), (true, 1)].into_iter().any(|(has_optional_elements, value)| {
        let around = Surroundings { has_optional_elements, value };
        texts[1..].iter().any(|text| compiled(*text, around) != compiled(texts[0], around))
    })
}

/// Adds the paths of the innermost elements below `path` that have no effect to `found`.
fn find_uncompiled(kind: &Kind, content: Content, path: &[&str], found: &mut Vec<String>) {
    let Content::Of(fields) = content else { return };
    let is_accepted = |field: &Field| !matches!(field.content, Content::NotImplemented);
    for field in fields.iter().filter(|field| is_accepted(field)) {
        let path = [path, &[field.name]].concat();
        if matches!(field.content, Content::Of(inner) if inner.iter().any(is_accepted)) {
            find_uncompiled(kind, field.content, &path, found);
        } else if !has_effect(kind, &path, field) {
            found.push(format!("{}/{}", kind.name, path.join("/")));
        }
    }
}

#[test]
fn every_accepted_element_is_compiled_or_listed() {
    let mut uncompiled = Vec::new();
    for kind in KINDS {
        find_uncompiled(kind, kind.content, &[], &mut uncompiled);
    }
    for listed in NOT_COMPILED {
        assert!(uncompiled.iter().any(|path| path.starts_with(listed)), "{listed} is compiled");
    }
    uncompiled.retain(|path| !NOT_COMPILED.iter().any(|listed| path.starts_with(listed)));
    assert!(uncompiled.is_empty(), "accepted and ignored: {uncompiled:#?}");
}
