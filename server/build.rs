//! Puts the commit into `millrace --version`.

use std::path::Path;
use std::process::Command;

fn main() {
    let commit = git(&["rev-parse", "--short", "HEAD"]);
    // Following HEAD in debug builds would rebuild every test after each commit.
    let is_debug = std::env::var("PROFILE").is_ok_and(|profile| profile == "debug");
    let source = match commit {
        None => "unknown commit".to_owned(),
        Some(commit) if is_debug => format!("debug build of {commit} or later"),
        Some(commit) => commit,
    };
    println!("cargo::rustc-env=MILLRACE_SOURCE={source}");
    println!("cargo::rerun-if-changed=build.rs");
    for file in ["HEAD", "logs/HEAD"].into_iter().filter(|_| !is_debug) {
        let path = git(&["rev-parse", "--git-path", file]);
        if let Some(path) = path.filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}

/// Git's output, if this source is tracked. An unpacked archive may lie inside another repository.
fn git(arguments: &[&str]) -> Option<String> {
    let run = |arguments: &[&str]| {
        let output = Command::new("git").args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    run(&["ls-files", "--error-unmatch", "Cargo.toml"]).and_then(|_| run(arguments))
}
