//! The rules that hold for all commands.

use clap::{Arg, Command, FromArgMatches};

use super::*;

/// Returns every command that has no subcommands or works without one, with the words that call it.
fn commands() -> Vec<(String, Command)> {
    fn collect(words: &str, command: &Command, found: &mut Vec<(String, Command)>) {
        if !command.is_subcommand_required_set() {
            found.push((words.trim_start().to_owned(), command.clone()));
        }
        for child in command.get_subcommands().filter(|it| it.get_name() != "help" && !it.is_hide_set()) {
            collect(&format!("{words} {}", child.get_name()), child, found);
        }
    }
    let (mut root, mut found) = (command(), Vec::new());
    root.build();
    collect("", &root, &mut found);
    found
}

fn has_flag(command: &Command, name: &str) -> bool {
    command.get_arguments().any(|flag| flag.get_long() == Some(name))
}

#[test]
fn every_command_that_reports_has_json() {
    let without_json = commands().into_iter().filter(|(_, command)| !has_flag(command, "json"));
    // These write files or logs, and report nothing.
    assert_eq!(
        Vec::from_iter(without_json.map(|(words, _)| words)),
        ["tools profile cpu", "tools profile diff", "tools completions", "tools manual", "serve"]
    );
}

#[test]
fn every_command_that_destroys_asks_for_confirmation() {
    const DESTRUCTIVE: [&str; 7] = ["remove", "delete", "destroy", "discard", "give up", "format ", "lost"];
    let is_unconfirmed = |command: &Command| {
        let about = command.get_about().expect("it has help").to_string().to_lowercase();
        DESTRUCTIVE.iter().any(|word| about.contains(word) || command.get_name() == *word)
            && !has_flag(command, "yes")
            && !has_flag(command, "accept-loss")
    };
    let unconfirmed = commands().into_iter().filter(|(_, command)| is_unconfirmed(command));
    let harmless = [
        ("bucket compact", "it removes only objects that are deleted already"),
        ("group leave", "`join` undoes it"),
        ("quota remove", "`set` undoes it"),
        ("drive add", "the drive must be empty"),
        ("drive remove", "the data is moved first"),
        ("drive replace", "the drive must be empty"),
        ("cluster remove-node", "the data is moved first"),
        ("cluster hold", "it pauses deletions"),
        ("tier remove", "the tier must be empty"),
        ("bench delete", "it deletes its own objects"),
        ("bench mixed", "it deletes its own objects"),
        ("tools devices", "it only reads"),
    ];
    let harmless = harmless.iter().map(|(words, _)| *words);
    assert_eq!(Vec::from_iter(unconfirmed.map(|(words, _)| words)), Vec::from_iter(harmless));
}

#[test]
fn commands_use_the_same_verbs() {
    let has_synonym = |words: &String| {
        let synonyms = ["create", "put", "new", "set", "delete", "rm", "ls", "status", "get", "info"];
        words.rsplit_once(' ').is_some_and(|(noun, verb)| noun != "bench" && synonyms.contains(&verb))
    };
    // These change a value, or describe a single thing. Snapshots have the verbs of other storage
    // systems, and accept ours as aliases.
    assert_eq!(
        Vec::from_iter(commands().into_iter().map(|(words, _)| words).filter(has_synonym)),
        [
            "snapshot create",
            "snapshot delete",
            "history status",
            "quota set",
            "drive record get",
            "drive record set",
            "cluster status",
            "cluster set",
            "cluster plan set",
            "cluster upgrade status",
            "tools info"
        ]
    );
}

/// A subcommand's argument would hide an option of the same id, and its value be read as that.
#[test]
fn no_argument_is_taken_for_a_server_option() {
    for (words, command) in commands().iter().filter(|(_, command)| has_flag(command, "listen")) {
        for option in stria_config::table::OPTIONS {
            let found = command.get_arguments().find(|flag| flag.get_id() == option.name);
            assert_eq!(found.and_then(Arg::get_long), Some(option.name), "{words}");
        }
    }
}

#[test]
fn alternative_spellings_are_accepted() {
    for line in [
        "user --json --data directory list",
        "ledger verify --vkey key --proof file",
        "bucket changes follow bucket",
        "snapshot add bucket name",
        "snapshot remove bucket name",
        "history list",
        "scrub --shallow --maintenance-share 5",
        "cluster nodes --cores 1",
        "cluster plan add-node --node-weight 2",
        "drive remove --id 257",
        "drive remove --node 257",
    ] {
        let matches = command().try_get_matches_from(["stria"].into_iter().chain(line.split(' ')));
        let task = matches.and_then(|matches| Task::from_arg_matches(&matches));
        assert!(task.is_ok(), "{line}: {}", task.err().expect("it has failed"));
    }
}

#[test]
fn options_for_tests_exist_but_are_not_documented() {
    let texts = [serve().render_long_help().to_string(), stria_config::markdown()];
    assert!(texts.iter().all(|text| text.contains("--select-workers")));
    for name in ["clock-offset-ms", "lifecycle-day-seconds"] {
        assert!(has_flag(&serve(), name), "{name}");
        assert!(texts.iter().all(|text| !text.contains(name)), "{name}");
    }
}

#[test]
fn foreign_flags_get_a_suggestion() {
    let text = |args: &[&str]| {
        let error = command().try_get_matches_from(args).expect_err("is refused");
        advise(error, args[1..].iter().map(ToString::to_string)).to_string()
    };
    for (args, wanted) in [
        (&["stria", "serve", "--port", "9000"][..], "'--listen 127.0.0.1:9000'"),
        (&["stria", "serve", "--port"], "'--listen 127.0.0.1:9000'"),
        (&["stria", "tools", "info", "/srv/stria"], "'--data /srv/stria'"),
        (&["stria", "serve", "--lisen", "x"], "'--listen'"),
    ] {
        let text = text(args);
        assert!(text.contains(wanted) && !text.contains("preset"), "{args:?}: {text}");
    }
}
