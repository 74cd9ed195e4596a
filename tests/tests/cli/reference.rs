//! Generates the reference pages from the code, and fails when the committed pages differ.

use std::{env, fs};

use clap::{Arg, Command};
use common::{Code, Knobs};

use super::shell::bash;

const BEGIN: &str = "<!-- BEGIN GENERATED: see tests/tests/cli/reference.rs -->\n";
const END: &str = "<!-- END GENERATED -->\n";
const REGENERATE: &str = "MILLRACE_UPDATE_DOCS=1 cargo xtask test pages_are_current";
/// Options that the page lists once: those that the named commands have in common.
const SHARED_OPTIONS: [(&str, &[&str]); 5] = [
    ("Connection", &["status"]),
    ("Register", &["serve", "cluster adopt", "inspect register"]),
    ("Source", &["ingest postgres", "ingest mysql"]),
    ("S3", &["backup", "backup list", "restore"]),
    ("Benchmark", &["bench append", "bench pull", "bench fanout"]),
];

#[test]
fn pages_are_current() {
    for (name, generated) in [("cli", commands()), ("knobs", knobs()), ("errors", codes())] {
        let path = format!("{}/../docs/src/{name}.md", env!("CARGO_MANIFEST_DIR"));
        let page = fs::read_to_string(&path).unwrap();
        let (before, after) = (page.split_once(BEGIN).unwrap().0, page.split_once(END).unwrap().1);
        let current = format!("{before}{BEGIN}{generated}\n{END}{after}");
        if env::var_os("MILLRACE_UPDATE_DOCS").is_some() {
            fs::write(path, current).unwrap();
        } else {
            assert!(page == current, "docs/src/{name}.md is stale; run\n    {REGENERATE}");
        }
    }
}

#[test]
fn completions_and_man_pages_cover_subcommands() {
    let script = bash("millrace generate completions bash >script; bash -n script; cat script");
    assert!(script.with_code(0).stdout.contains("--from-json"));
    let page = bash("millrace generate man pages; cat pages/millrace-cursor-create.1");
    assert!(page.with_code(0).stdout.contains(r"\-\-newest"));
}

fn commands() -> String {
    let mut root = millrace::cli::command().disable_help_subcommand(true);
    root.build();
    let mut page = "\n## Exit codes\n\n| Code | Meaning |\n|---|---|\n".to_owned();
    let help = root.get_after_help().unwrap().to_string();
    for line in help.split_once("Exit codes:\n").unwrap().1.lines() {
        let (code, meaning) = line.trim().split_once(' ').unwrap();
        page += &format!("| {code} | {} |\n", meaning.trim());
    }
    page += &format!("\n## Global options\n{}", table(root.get_arguments().map(row).collect()));
    let mut groups: Vec<(&str, Vec<String>)> = Vec::new();
    for (title, commands) in SHARED_OPTIONS {
        let mut rows = common_rows(&root, commands);
        rows.retain(|row| groups.iter().all(|(_, earlier)| !earlier.contains(row)));
        assert!(!rows.is_empty(), "{commands:?} share no option");
        groups.push((title, rows));
    }
    page.extend(
        groups.iter().map(|(title, rows)| format!("\n## {title} options\n{}", table(rows.clone()))),
    );
    page.extend(root.get_subcommands().map(|command| section(command, "##", &groups)));
    page
}

fn common_rows(root: &Command, commands: &[&str]) -> Vec<String> {
    let find =
        |path: &str| path.split(' ').fold(root, |outer, name| outer.find_subcommand(name).unwrap());
    let mut rows = own_rows(find(commands[0]));
    rows.retain(|row| commands.iter().all(|path| own_rows(find(path)).contains(row)));
    rows
}

fn section(command: &Command, level: &str, groups: &[(&str, Vec<String>)]) -> String {
    let (name, about) = (command.get_bin_name().unwrap(), command.get_about().unwrap());
    let mut text = format!("\n{level} {name}\n\n{about}.\n");
    text.extend(command.get_visible_aliases().map(|alias| format!("Alias: `{alias}`.\n")));
    let inner: String =
        command.get_subcommands().map(|inner| section(inner, "###", groups)).collect();
    let mut rows = own_rows(command);
    if command.has_subcommands() && rows.is_empty() {
        return text + &inner;
    }
    for (title, shared) in groups {
        if shared.iter().all(|row| rows.contains(row)) {
            rows.retain(|row| !shared.contains(row));
            let anchor = title.to_lowercase();
            let name = if *title == "S3" { title } else { anchor.as_str() };
            text += &format!("Takes the [{name} options](#{anchor}-options).\n");
        }
    }
    let (usage, examples) = (command.clone().render_usage(), command.get_after_help().unwrap());
    format!("{text}\n```text\n{usage}\n\n{examples}\n```\n{}{inner}", table(rows))
}

fn own_rows(command: &Command) -> Vec<String> {
    let is_own = |arg: &&Arg| !arg.is_global_set() && !arg.is_hide_set() && arg.get_id() != "help";
    command.get_arguments().filter(is_own).map(row).collect()
}

fn table(rows: Vec<String>) -> String {
    if rows.is_empty() {
        return String::new();
    }
    format!("\n| Argument | Meaning |\n|---|---|\n{}", rows.concat())
}

fn row(arg: &Arg) -> String {
    let mut parts = vec![arg.get_help().unwrap_or_else(|| panic!("{arg} has no help")).to_string()];
    parts.extend(arg.get_possible_values().iter().map(|value| match value.get_help() {
        Some(help) => format!("`{}`: {help}", value.get_name()),
        None => format!("`{}`", value.get_name()),
    }));
    let defaults: Vec<_> =
        arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    let default = defaults.join(",");
    if arg.get_action().takes_values() && !default.is_empty() {
        parts.push(format!("Default: `{default}`"));
    }
    parts.extend(arg.get_env().map(|name| format!("Environment: `{}`", name.display())));
    let aliases = arg.get_visible_aliases().unwrap_or_default();
    parts.extend(aliases.iter().map(|alias| format!("Alias: `--{alias}`")));
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    format!("| `{short}{arg}` | {}. |\n", parts.join(". ").replace('|', r"\|"))
}

fn knobs() -> String {
    let mut page = String::new();
    for group in Knobs::REFERENCE.iter().map(|knob| knob.group) {
        let heading = format!("\n## {group}\n\n| Knob | Default | Meaning |\n|---|---|---|\n");
        if page.contains(&heading) {
            continue;
        }
        page += &heading;
        for knob in Knobs::REFERENCE.iter().filter(|knob| knob.group == group) {
            let mut default = knob.default.to_string();
            if knob.name.contains("bytes")
                && knob.default > 0
                && knob.default.is_multiple_of(1 << 20)
            {
                default += &format!(" ({} MiB)", knob.default >> 20);
            }
            page += &format!("| `{}` | {default} | {} |\n", knob.name, knob.description);
        }
    }
    page
}

fn codes() -> String {
    let mut page = "\n| Number | Name | Class | Cause and remedy |\n|---|---|---|---|\n".to_owned();
    for code in Code::ALL {
        let (number, name, class) = (code.number(), code.name(), code.class());
        page += &format!("| {number} | `{name}` | {class:?} | {} |\n", code.description());
    }
    page
}
