//! Keeps private words out of names and comments. The glossary has the terms to use.

use std::collections::BTreeSet;
use std::path::Path;

use crate::tidy::check;

/// Each word, and the term that replaces it.
const REPLACED: [(&str, &str); 17] = [
    ("chapter", "stream summary"),
    ("condense", "compact"),
    ("door", "admission control"),
    ("errand", "operation"),
    ("face", "async client"),
    ("filed", "indexed on disk"),
    ("heir", "replacement"),
    ("keeper", "retention enforcer"),
    ("leaf", "index page"),
    ("mend", "repair"),
    ("plant", "injected bug"),
    ("question", "request"),
    ("recall", "reload"),
    ("rotten", "corrupt"),
    ("seat", "placement slot"),
    ("sift", "filter"),
    ("wound", "corrupt block"),
];
const ENDINGS: [&str; 7] = ["", "s", "d", "ed", "r", "er", "ing"];
/// Released fields, variants and knobs, which cannot have aliases. Aliases are in the files `released.rs`.
const RELEASED: &str = "seat seats seats_waiting plants mends mended condensed condense_ms mend_retry_ms \
    mend_wait_ms Condensed Recondensed Mended MendAlone MendAwaited MendElsewhere MendNotNeeded MendRolled \
    MendUncompared MendedFromTail HeirReplaced SeatByNumber SeatInherited SeatOverdue SegmentCondensed \
    SegmentFiled SiftTooMuch";

#[test]
fn names_and_comments_use_the_manuals_words() {
    check(findings);
}

#[test]
fn the_check_finds_words_in_names_and_comments_only() {
    let count = |text| findings(Path::new("logserver/src/lib.rs"), text).len();
    for text in
        ["fn begin_mend()", "struct LeafEntry", "const HEIRS_MAX", "let a = '\"'; // \"a door"]
    {
        assert_eq!(count(text), 1, "{text}");
    }
    for text in
        ["fn amend(their: Interface)", "plan.seats", r#"f("a \" mend")"#, "/// feature `face`"]
    {
        assert_eq!(count(text), 0, "{text}");
    }
}

fn findings(path: &Path, text: &str) -> Vec<String> {
    if path.ends_with("released.rs") {
        return Vec::new();
    }
    // Certificate chains have leaves too, and wound-wait is a known scheme.
    let is_log_server = path.iter().any(|folder| folder == "logserver");
    let applies = |word: &str| is_log_server || !["leaf", "wound"].contains(&word);
    let text = names_and_comments(text);
    let names = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let mut found = Vec::new();
    let names = BTreeSet::from_iter(names);
    for name in names.difference(&RELEASED.split(' ').collect()) {
        for part in parts(name) {
            let matches =
                |word: &str| part.strip_prefix(word).is_some_and(|end| ENDINGS.contains(&end));
            let replaced = REPLACED.iter().find(|(word, _)| matches(word) && applies(word));
            found
                .extend(replaced.map(|(word, term)| format!("{name}: say {term:?}, not {word:?}")));
        }
    }
    found
}

/// The text without string literals, and without what comments quote in backticks.
fn names_and_comments(mut text: &str) -> String {
    let mut kept = String::new();
    while let Some(at) = text.find(['"', '/']) {
        let (before, rest) = text.split_at(at);
        kept += before;
        kept.push(' ');
        let hashes = "#".repeat(before.len() - before.trim_end_matches('#').len());
        let length = if rest.starts_with("//") {
            let line = rest.lines().next().unwrap();
            kept.extend(line.split('`').step_by(2).flat_map(|prose| [prose, " "]));
            line.len()
        } else if rest.starts_with('/')
            || before.trim_end_matches('\\').ends_with('\'') && rest.starts_with("\"'")
        {
            1
        } else if before.trim_end_matches('#').ends_with('r') {
            rest[1..].find(&format!("\"{hashes}")).unwrap() + 2
        } else {
            string_length(rest)
        };
        text = &rest[length..];
    }
    kept + text
}

/// The bytes of the string literal at the start of `text`.
fn string_length(text: &str) -> usize {
    let mut length = 1;
    while text.as_bytes()[length] != b'"' {
        length += if text.as_bytes()[length] == b'\\' { 2 } else { 1 };
    }
    length + 1
}

/// The lower-case words of a name in snake case or camel case.
fn parts(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    for (previous, next) in std::iter::once('_').chain(name.chars()).zip(name.chars()) {
        if previous.is_ascii_lowercase() && next.is_ascii_uppercase() {
            spaced.push('_');
        }
        spaced.push(next.to_ascii_lowercase());
    }
    spaced.split('_').map(str::to_owned).collect()
}
