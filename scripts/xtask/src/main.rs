//! `cargo xtask` lists the scripts, each with the first sentence of its header. `cargo xtask NAME` runs one.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a tool for developers")]

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::{env, fs, io};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

fn main() -> io::Result<ExitCode> {
    let tasks = tasks()?;
    let mut arguments = env::args_os().skip(1);
    let name = arguments.next().unwrap_or_else(|| "--help".into()).to_string_lossy().into_owned();
    if tasks.contains_key(&name) {
        let mut script = Command::new("bash");
        // Build scripts that watch these variables would run again inside the task.
        for (variable, _) in env::vars_os() {
            let is_ours =
                |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
            if variable.to_str().is_some_and(is_ours) {
                script.env_remove(variable);
            }
        }
        return Err(script.arg(Path::new(SCRIPTS).join(name)).args(arguments).exec());
    }
    if !["--help", "-h", "help"].contains(&name.as_str()) {
        eprintln!("there is no task {name:?}; `cargo xtask` lists them");
        return Ok(ExitCode::from(2));
    }
    println!(
        "Usage: cargo xtask TASK [ARGUMENT...]    The head of scripts/TASK explains its arguments.\n"
    );
    tasks.iter().for_each(|(name, summary)| println!("  {name:<16} {summary}"));
    Ok(ExitCode::SUCCESS)
}

/// The summary of each script without a file extension, by name.
fn tasks() -> io::Result<BTreeMap<String, String>> {
    let mut tasks = BTreeMap::new();
    for entry in fs::read_dir(SCRIPTS)? {
        let entry = entry?;
        if entry.path().is_file() && entry.path().extension().is_none() {
            let name = entry.file_name().to_string_lossy().into_owned();
            tasks.insert(name, summary(&fs::read_to_string(entry.path())?));
        }
    }
    Ok(tasks)
}

fn summary(script: &str) -> String {
    let header =
        Vec::from_iter(script.lines().skip(1).map_while(|line| line.strip_prefix("# "))).join(" ");
    header.split(". ").next().unwrap_or_default().trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_task_has_a_summary() {
        let tasks = super::tasks().expect("the scripts are readable");
        assert_eq!(tasks["test"], "Runs the tests that this host supports");
        assert!(tasks.values().all(|summary| summary.len() > 20), "{tasks:?}");
    }
}
