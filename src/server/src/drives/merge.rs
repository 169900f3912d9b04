//! Merges the responses of all nodes into one.

use std::{collections::BTreeMap, fmt::Write};

use serde_json::{Value, json};

/// Metrics with this prefix describe the cluster, so every node reports the same series.
const SHARED_PREFIXES: [&str; 2] = ["stria_cluster_", "stria_host_"];

/// Merges pages in the Prometheus text format. Each series gets the label `drive_node`, except for
/// those of the cluster, which are taken from the first page that has them.
pub fn metrics(pages: &[(u16, String)]) -> String {
    let mut families: BTreeMap<&str, (u16, String)> = BTreeMap::new();
    for (node, page) in pages {
        let mut name = "";
        for line in page.lines() {
            let comment = line.strip_prefix("# ");
            name = comment.and_then(|comment| comment.split(' ').nth(1)).unwrap_or(name);
            let (first, text) = families.entry(name).or_insert((*node, String::new()));
            let _ = match line.find(['{', ' ']).map(|at| line.split_at(at)) {
                _ if comment.is_some() || SHARED_PREFIXES.iter().any(|it| name.starts_with(it)) => {
                    if first == node { writeln!(text, "{line}") } else { Ok(()) }
                }
                Some((series, rest)) => match rest.strip_prefix('{') {
                    Some(rest) => writeln!(text, "{series}{{drive_node=\"{node}\",{rest}"),
                    None => writeln!(text, "{series}{{drive_node=\"{node}\"}}{rest}"),
                },
                None => Ok(()),
            };
        }
    }
    families.into_values().map(|(_, text)| text).collect()
}

/// Merges responses to `GET /scrub`. Each core and each corruption gets the field `node`.
pub fn scrub(pages: &[(u16, String)]) -> Value {
    let (mut merged, mut cores, mut corruptions, mut is_lost) = (json!({}), Vec::new(), Vec::new(), false);
    for (node, page) in pages {
        let Ok(page @ Value::Object(_)) = serde_json::from_str(page) else { continue };
        for (name, all) in [("cores", &mut cores), ("corruptions", &mut corruptions)] {
            for mut entry in page[name].as_array().cloned().unwrap_or_default() {
                entry["node"] = json!(node);
                all.push(entry);
            }
        }
        is_lost |= page["metadata_lost"] == true;
        merged = page;
    }
    (merged["cores"], merged["corruptions"]) = (cores.into(), corruptions.into());
    merged["metadata_lost"] = is_lost.into();
    merged
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    #[test]
    fn series_are_grouped_by_family_and_labeled_with_their_node() {
        let page = "# HELP a A.\n# TYPE a histogram\na_sum{core=\"0\"} 2\n# HELP b B.\nb 1\n\
                    # HELP stria_cluster_up C.\nstria_cluster_up{node=\"1\"} 1\n";
        expect![[r#"
            # HELP a A.
            # TYPE a histogram
            a_sum{drive_node="1",core="0"} 2
            a_sum{drive_node="257",core="0"} 2
            # HELP b B.
            b{drive_node="1"} 1
            b{drive_node="257"} 1
            # HELP stria_cluster_up C.
            stria_cluster_up{node="1"} 1
        "#]]
        .assert_eq(&super::metrics(&[(1, page.to_owned()), (257, page.to_owned())]));
    }
}
