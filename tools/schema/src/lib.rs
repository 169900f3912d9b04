//! Lists the fields and variants of serialized types, for golden tests.
//!
//! A fixture pins only the fields and variants that its author has thought of. A [`Schema`] has all
//! that a type can reach, in their order and with their serialized names, so any change of a JSON
//! or postcard encoding shows as a difference. The names of the types are not part of an encoding.
//! Defaults, omitted fields and the content of strings are left to the fixtures.

mod probe;

use std::{collections::BTreeMap, fmt};

use serde::de::DeserializeOwned;

use self::probe::{Layout, Shape, shape_at};

/// The descriptions of some types, and of all structs and enums within them.
#[derive(Default)]
pub struct Schema {
    roots: Vec<String>,
    /// The definition of each struct and enum, by its path.
    definitions: BTreeMap<&'static str, String>,
}

impl Schema {
    /// Adds `T` as the record or message called `label`.
    #[must_use]
    pub fn with<T: DeserializeOwned>(mut self, label: &str) -> Self {
        let text = self.describe(shape_at::<T>, &mut Vec::new());
        self.roots.push(format!("{label}: {text}\n"));
        self
    }

    /// Describes the part at `path`. It is `?` if an earlier element of a tuple accepts no sample.
    fn describe(&mut self, find: fn(&[usize]) -> Option<Shape>, path: &mut Vec<usize>) -> String {
        let Some(shape) = find(path) else { return "?".to_owned() };
        if let Some(name) = shape.type_name {
            if self.definitions.contains_key(name) {
                return without_modules(name);
            }
            // The type may contain itself.
            self.definitions.insert(name, String::new());
        }
        let mut parts = Vec::new();
        for index in 0..shape.layout.part_count() {
            path.push(index);
            parts.push(self.describe(find, path));
            path.pop();
        }
        let Some(name) = shape.type_name else { return render(shape.layout, &parts, ", ") };
        let kind = if matches!(shape.layout, Layout::Variants(_)) { "enum" } else { "struct" };
        let members = render(shape.layout, &parts, "\n    ");
        self.definitions.insert(name, format!("\n{kind} {}\n  {members}\n", without_modules(name)));
        without_modules(name)
    }
}

impl fmt::Display for Schema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The order must not depend on the modules in which the types are.
        let mut definitions = Vec::from_iter(self.definitions.values());
        definitions.sort();
        self.roots.iter().chain(definitions).try_for_each(|text| f.write_str(text))
    }
}

fn render(layout: Layout, parts: &[String], separator: &str) -> String {
    match layout {
        Layout::Leaf(name) => name.to_owned(),
        Layout::Container(name, _) => format!("{name}<{}>", parts.join(", ")),
        Layout::Tuple(count @ 3..) if parts.iter().all(|part| *part == parts[0]) => {
            format!("[{}; {count}]", parts[0])
        }
        Layout::Tuple(_) => format!("({})", parts.join(", ")),
        Layout::Fields(names) | Layout::Variants(names) => {
            let members = names.iter().zip(parts).map(|(name, part)| format!("{name}: {part}"));
            format!("{{ {} }}", Vec::from_iter(members).join(separator))
        }
    }
}

fn without_modules(type_name: &str) -> String {
    let paths = type_name.split_inclusive(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter));
    paths.filter_map(|path| path.rsplit("::").next()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(serde::Deserialize, serde::Serialize)]
    enum Tree {
        Empty,
        Pair(Leaf, Option<Box<Tree>>),
        #[serde(rename = "named")]
        Named {
            children: BTreeMap<String, Vec<Tree>>,
        },
    }

    #[derive(serde::Deserialize, serde::Serialize)]
    struct Leaf {
        id: [u8; 4],
        name: String,
    }

    #[test]
    fn all_fields_and_variants_are_listed_with_their_serialized_names() {
        let expected = concat!(
            "tree: Tree\n",
            "\nenum Tree\n  { Empty: ()\n    Pair: (Leaf, Option<Tree>)\n",
            "    named: { children: Map<string, List<Tree>> } }\n",
            "\nstruct Leaf\n  { id: [u8; 4]\n    name: string }\n",
        );
        assert_eq!(Schema::default().with::<Tree>("tree").to_string(), expected);
    }
}
