//! Each check belongs to a level of `scripts/checks.txt`. `scripts/test` covers all tests that are not
//! ignored.

use std::fs;

use crate::tidy::check;

/// The scripts that check nothing themselves.
const TOOLS: &[&str] = &[
    "archive-figures",
    "make-release",
    "package",
    "release",
    "release-commit",
    "rustdoc-json",
    "setup",
    "upgrade-fixture",
    "verify",
    "version",
    "xtask",
];
/// How the reason of an ignored test begins if it is no check.
const NO_CHECKS: &[&str] = &["writes to tests/data", "fails on purpose"];

#[test]
fn every_script_is_a_tool_or_has_a_level() {
    let mut names = file_names("../scripts");
    names.retain(|name| !name.contains('.') && !TOOLS.contains(&name.as_str()));
    assert_listed(names.iter().map(|name| format!("scripts/{name}")));
}

#[test]
fn every_check_against_another_program_has_a_level() {
    let names = file_names("../interop/checks");
    let modules = names.iter().filter_map(|name| name.strip_suffix(".py"));
    // `scripts/alerts` starts that one.
    let checks = modules.filter(|name| !["__init__", "alerts"].contains(name));
    assert_listed(checks.map(|name| format!("scripts/interop {name}")));
}

#[test]
fn every_ignored_test_is_listed_or_names_a_script_that_is() {
    let attribute = ["#[", "ignore"].concat();
    check(|_, text| {
        let tests = text.split(&attribute).skip(1).filter_map(|test| {
            let (reason, rest) = test.split_once(']')?;
            let reason = reason.trim_matches([' ', '=', '"']);
            let name = rest.split_once("fn ")?.1.split_once('(')?.0;
            let script = reason.split(' ').find(|word| word.starts_with("scripts/"));
            let is_check = !NO_CHECKS.iter().any(|start| reason.starts_with(start));
            (is_check && !is_listed(script.unwrap_or(name))).then_some(name)
        });
        tests.map(|name| format!("{name} is in no level")).collect()
    });
}

#[test]
fn ci_runs_every_group_of_the_first_two_levels() {
    let script = fs::read_to_string("../.ci/run").unwrap();
    let code = script.lines().filter_map(|line| line.split('#').next());
    let calls = code.filter_map(|line| line.split_once("bash scripts/verify "));
    let groups = Vec::from_iter(calls.flat_map(|(_, groups)| groups.split([' ', ';'])));
    for row in rows() {
        let is_run = match row[0].as_str() {
            "test" => script.contains(&format!("bash {}\n", row[2..].join(" "))),
            "ci" => groups.contains(&row[1].as_str()),
            level => level == "full",
        };
        assert!(is_run, "nothing runs {row:?}");
    }
}

fn assert_listed(commands: impl Iterator<Item = String>) {
    let (listed, missing): (Vec<_>, Vec<_>) = commands.partition(|command| is_listed(command));
    assert!(missing.is_empty() && !listed.is_empty(), "add {missing:?} to scripts/checks.txt");
}

fn is_listed(command: &str) -> bool {
    let words = Vec::from_iter(command.split(' '));
    rows().iter().any(|row| row[2..].windows(words.len()).any(|part| part == words))
}

fn rows() -> Vec<Vec<String>> {
    let text = fs::read_to_string("../scripts/checks.txt").unwrap();
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split_whitespace().map(str::to_owned).collect()).collect()
}

fn file_names(folder: &str) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}
