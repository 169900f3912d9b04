//! Gives each rule files that break it and files that do not.

use super::{Source, cargo_features, crate_layers, module_layers, mutants, sources, texts};

fn file(path: &str, text: &str) -> Vec<Source> {
    vec![Source { path: path.into(), text: text.into() }]
}

#[test]
fn a_file_without_a_header_is_named() {
    assert_eq!(sources::headers(&file("a.rs", "use x;")).len(), 1);
    assert!(sources::headers(&file("a.rs", "//! What it is.\n")).is_empty());
}

#[test]
fn an_error_code_that_nothing_produces_is_named() {
    let mut tree = file("net/s3/src/code.rs", "error_codes! {\n    Used 400 \"a\"\n    Use 400 \"b\"\n}\n");
    tree.extend(file("src/gateway/a.rs", "ErrorCode::Used.into()"));
    assert_eq!(texts::error_codes(&tree), ["net/s3/src/code.rs: nothing produces Use"]);
}

#[test]
fn a_long_readme_is_named() {
    let longest = "a |\n".repeat(400);
    assert!(texts::readme_length(&file("README.md", &longest)).is_empty());
    assert_eq!(texts::readme_length(&file("README.md", &(longest + "more"))).len(), 1);
}

#[test]
fn long_files_and_functions_are_named() {
    assert_eq!(sources::file_lengths(&file("a.rs", &"x\n".repeat(601))).len(), 1);
    let function = |lines: usize| {
        format!("impl X {{\n    pub async fn long(&self) {{\n{}    }}\n}}\n", "        x;\n".repeat(lines))
    };
    assert_eq!(sources::function_lengths(&file("a.rs", &function(69))).len(), 1);
    assert!(sources::function_lengths(&file("a.rs", &function(68))).is_empty());
    let declared = format!("trait X {{\n    fn short(&self);\n}}\nfn f() {{\n{}}}\n", "    x;\n".repeat(60));
    assert!(sources::function_lengths(&file("a.rs", &declared)).is_empty());
}

#[test]
fn a_test_that_would_never_run_is_named() {
    let complaints = |manifest: &str, source: &str| {
        let mut tree = file("a/Cargo.toml", manifest);
        tree.extend(file("a/src/lib.rs", source));
        tree.extend(file("a/tests/all.rs", "#[test]\n"));
        sources::disabled_tests(&tree).len()
    };
    assert_eq!(complaints("[lib]\ntest = false\n", "    #[test]\n"), 1);
    assert_eq!(complaints("[lib]\ntest = false\n", ""), 0);
    assert_eq!(complaints("[lib]\ndoctest = false\n[[bin]]\ntest = false\n", "#[test]\n"), 0);
    assert_eq!(complaints("[lib]\ndoctest = false\n", "/// ```\n/// f();\n/// ```\n"), 1);
    assert_eq!(complaints("[lib]\ndoctest = false\n", "//! ```text\n//! a table\n//! ```\n"), 0);
}

#[test]
fn a_library_with_other_features_in_tests_is_named() {
    let workspace = "libc v0.2 extra_traits,std\nnix v0.3 fs (*)\nslab v0.4 (*)\n";
    assert_eq!(cargo_features::differences("libc v0.2 std\nslab v0.4 \n", workspace).len(), 1);
    assert!(cargo_features::differences("libc v0.2 extra_traits,std (*)\n", workspace).is_empty());
}

#[test]
fn leftovers_and_machine_paths_are_named() {
    let word = ["FIX", "ME"].concat();
    assert_eq!(sources::banned_words(&file("a.rs", &word)).len(), 1);
    assert_eq!(sources::banned_words(&file("README.md", &["cd /wo", "rk/x"].concat())).len(), 1);
    assert!(sources::banned_words(&file("a.rs", "fn fixes_me() {}")).is_empty());
}

#[test]
fn an_irreversible_action_names_a_real_assertion_and_mutant() {
    let complaints = |cells: &str| {
        let page = format!("| Action | Evidence | Assertion | Mutant |\n|---|\n| Freeing | None | {cells} |");
        let code = "fn keep() {\n    debug_assert!(a);\n}\nfn free() {\n    assert!(a);\n}\n";
        let mut tree = file("docs/internals/storage-engine.md", &page);
        tree.extend(file("disk/a.rs", code));
        tree.extend(file("tools/mutants/sim/early.patch", ""));
        texts::irreversible_actions(&tree).len()
    };
    assert_eq!(complaints("`free()` | `early`"), 0);
    assert_eq!(complaints("None: a library decides |"), 0);
    assert_eq!(complaints("`free()` | None: it is not simulated"), 0);
    assert_eq!(complaints("| None: it is not simulated"), 1);
    for cells in ["`keep()` | `early`", "`gone()` | `early`", "`free()` | `late`", "`free()` |", "| `early`"]
    {
        assert_eq!(complaints(cells), 1, "{cells}");
    }
    assert_eq!(texts::irreversible_actions(&[]).len(), 1);
}

#[test]
fn a_renamed_function_makes_the_data_path_false() {
    let mut tree = file("docs/internals/data-path.md", "first `Engine::put_object()`");
    assert_eq!(texts::data_path(&tree).len(), 1);
    tree.extend(file("src/a.rs", "impl<E> Engine<E> {\n    pub async fn put_object(&self) {}\n}"));
    assert!(texts::data_path(&tree).is_empty());
}

#[test]
fn a_function_of_that_name_elsewhere_does_not_make_the_data_path_true() {
    let found = |page: &str, path: &str, text: &str| {
        let mut tree = file("docs/internals/data-path.md", page);
        tree.extend(file(path, text));
        texts::data_path(&tree).is_empty()
    };
    assert!(!found("`Engine::put()`", "src/a.rs", "impl Store {\n    fn put(&self) {}\n}"));
    assert!(found("`auth::admit()`", "src/gateway/handlers/auth/mod.rs", "fn admit() {}"));
    assert!(!found("`auth::admit()`", "src/gateway/handlers/form.rs", "fn admit() {}"));
    assert!(found("`stria_s3::route()`", "net/s3/src/route.rs", "fn route() {}"));
    assert!(found("`put()` in `src/put.rs`", "src/put.rs", "fn put() {}"));
    assert!(!found("`put()` in `src/put.rs`", "src/get.rs", "fn put() {}"));
    assert!(!found("`put()`", "tools/sim/src/a.rs", "fn put() {}"));
}

#[test]
#[ignore = "needs the program patch"]
fn a_bug_that_no_longer_fits_is_named() {
    let root = std::env::temp_dir().join(format!("stria-tidy-{}", std::process::id()));
    let write = |path: &str, text: &str| {
        let path = root.join(path);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("a folder");
        std::fs::write(path, text).expect("a file");
    };
    write("a.rs", "one\ntwo\nthree\n");
    let bug = "--- a/a.rs\n+++ b/a.rs\n@@ -1,3 +1,2 @@\n one\n-two\n three\n";
    write("tools/mutants/sim/good.patch", bug);
    write("tools/mutants/loom/bad.patch", &bug.replace("-two", "-four"));
    let complaints = mutants::patches(&root);
    let left = std::fs::read_to_string(root.join("a.rs")).expect("the file");
    std::fs::remove_dir_all(&root).expect("ours");
    assert_eq!(complaints, ["tools/mutants/loom/bad.patch: does not apply"]);
    assert_eq!(left, "one\ntwo\nthree\n", "a trial changes nothing");
}

#[test]
fn a_feature_that_works_names_its_test() {
    let page = |state: &str, proof: &str| {
        file("docs/reference/features.md", &format!("| API-01 | Buckets | {state} | {proof} |"))
    };
    assert!(texts::features(&page("works", "tools/e2e")).is_empty());
    assert_eq!(texts::features(&page("works", "")).len(), 1);
    assert_eq!(texts::features(&page("nearly", "x")).len(), 1);
    assert_eq!(
        texts::features(&file(
            "docs/reference/features.md",
            "| API-01 | a | not yet | |\n| API-01 | b | not yet | |"
        ))
        .len(),
        1
    );
}

#[test]
fn the_summary_of_the_features_counts_their_rows() {
    let complaints = |state: &str| {
        let summary = "| Roadmap | 2 | 1 | 0 | 1 | 0 | 0 |\n| Further ideas (U) | 1 | 0 | 0 | 0 | 1 | 0 |";
        let rows = "| U-01 | a | not yet | |\n| API-01 | b | works | x |";
        let page = format!("{summary}\n{rows}\n| PLC-01 | c | {state} | x |");
        texts::feature_counts(&file("docs/reference/features.md", &page))
    };
    assert!(complaints("partly").is_empty());
    assert_eq!(
        complaints("works"),
        ["docs/reference/features.md: the summary needs the line '| Roadmap | 2 | 2 | 0 | 0 | 0 | 0 |'"]
    );
}

#[test]
fn a_dependency_without_its_line_is_named() {
    let mut tree = file(
        "Cargo.toml",
        "[workspace.dependencies]\nbytes = \"1\"\nstria-base = { path = \"x\" }\n\n[profile.dev]\n",
    );
    tree.extend(file("docs/internals/dependencies.md", "| `crc-fast` | x |"));
    assert_eq!(texts::dependencies(&tree), ["docs/internals/dependencies.md: no line for `bytes`"]);
}

#[test]
fn a_package_from_elsewhere_is_named() {
    let lock = "name = \"a\"\nsource = \"registry+https://github.com/rust-lang/crates.io-index\"\n";
    assert!(texts::locked(&file("Cargo.lock", lock)).is_empty());
    assert_eq!(texts::locked(&file("Cargo.lock", "source = \"git+https://x/y#1\"\n")).len(), 1);
}

#[test]
fn a_crate_that_depends_upwards_is_named() {
    let metadata = r#"{"packages": [
        {"name": "low", "metadata": {"layer": 1}, "dependencies": [{"name": "high", "kind": null}]},
        {"name": "high", "metadata": {"layer": 5}, "dependencies": [{"name": "low", "kind": null}]},
        {"name": "none", "metadata": null, "dependencies": []}
    ]}"#;
    let complaints = crate_layers::check(metadata);
    assert_eq!(complaints.len(), 2, "{complaints:?}");
}

#[test]
fn an_import_from_a_higher_layer_is_named() {
    let metadata = r#"{"packages": [{"manifest_path": "/top/disk/a/Cargo.toml", "metadata": {"module-layers": ["low", "high"]}}]}"#;
    let found = |path: &str, text: &str| {
        let mut tree = file("disk/a/src/low/b.rs", "");
        tree.extend(file("disk/a/src/high/c.rs", "use crate::{high::d, low::b};"));
        tree.extend(file(path, text));
        module_layers::check(metadata, "/top", &tree).len()
    };
    assert_eq!(found("disk/a/src/low/x.rs", "use crate::{error::E, high::{c::C, d::D}, row::R};"), 1);
    assert_eq!(found("disk/a/src/low/x.rs", "fn f() {\n    crate::high::c::f();\n}"), 1);
    assert_eq!(found("disk/a/src/low/x.rs", "use crate::{error::E, low::{b::high, c}};"), 0);
    assert_eq!(
        found("disk/a/src/low/x.rs", "use std::x;\n\n#[cfg(test)]\nmod tests {\n    use crate::high::c;\n}"),
        0
    );
    assert_eq!(
        module_layers::check(metadata, "/top", &file("disk/a/src/low/x.rs", "")).len(),
        1,
        "a layer without files"
    );
}

#[test]
fn wide_comments_and_pronoun_openings_are_reported() {
    let complaints = |text: &str| sources::comments(&file("a.rs", text)).len();
    let wide = "word ".repeat(20);
    assert_eq!(complaints("/// Returns the name.\nfn name() {}"), 0);
    assert_eq!(complaints(&format!("/// {wide}")), 1);
    assert_eq!(complaints(&format!("/// | {wide}\n/// ```\n/// {wide}\n/// ```")), 0);
    assert_eq!(complaints("fn a() {}\n/// What a host knows."), 1);
}

#[test]
fn methods_are_counted_over_all_impl_blocks_of_a_type() {
    let block =
        |count: usize| format!("impl<E: Env> Big<E> {{\n{}}}\n", "    fn a(&self) {}\n".repeat(count));
    let mut tree = file("shards/pg/src/a.rs", &block(20));
    tree.extend(file("shards/pg/src/b.rs", &block(20)));
    assert!(sources::type_sizes(&tree).is_empty());
    tree.extend(file("shards/pg/src/c.rs", &block(1)));
    assert_eq!(sources::type_sizes(&tree), ["shards/pg/: Big has 41 methods, at most 40"]);
}

#[test]
fn broken_links_and_anchors_are_reported() {
    let complaints = |link: &str| {
        let mut tree = file("docs/a/page.md", &format!("# Top\n[text]({link})"));
        tree.extend(file("docs/b.md", "## The `WAL` tail"));
        texts::links(&tree).len()
    };
    for link in ["../b.md", "../b.md#the-wal-tail", "#top", "../a/", "https://example.com/x"] {
        assert_eq!(complaints(link), 0, "{link}");
    }
    for link in ["b.md", "../b.md#tail", "#bottom"] {
        assert_eq!(complaints(link), 1, "{link}");
    }
}

#[test]
fn a_crate_of_the_program_rejects_unlisted_folders_and_many_top_level_files() {
    let metadata = r#"{"packages": [{"manifest_path": "/top/src/a/Cargo.toml", "metadata": {"module-layers": ["low"]}}]}"#;
    let found = |paths: &[&str]| {
        let tree: Vec<_> =
            ["low/a.rs"].iter().chain(paths).flat_map(|path| file(&format!("src/a/{path}"), "")).collect();
        module_layers::check(metadata, "/top", &tree).len()
    };
    assert_eq!(found(&["a.rs", "b.rs", "c.rs"]), 0);
    assert_eq!(found(&["a.rs", "b.rs", "c.rs", "d.rs"]), 1);
    assert_eq!(found(&["other/a.rs", "other/b.rs"]), 1);
}

#[test]
fn lines_count_towards_the_innermost_crate() {
    let mut tree: Vec<_> =
        ["Cargo.toml", "src/a/Cargo.toml"].iter().flat_map(|path| file(path, "")).collect();
    tree.extend(file("src/main.rs", &"x\n".repeat(25_000)));
    tree.extend(file("src/a/src/lib.rs", &"x\n".repeat(25_000)));
    assert!(sources::crate_sizes(&tree).is_empty());
    tree.extend(file("src/a/tests/more.rs", "x\n"));
    assert_eq!(sources::crate_sizes(&tree), ["src/a/Cargo.toml: 25001 lines of Rust, at most 25000"]);
}
