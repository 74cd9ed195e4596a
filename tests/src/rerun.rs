//! Runs one test of the current executable again, under another program.

use std::env;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

/// Appends the command line of `test` to `wrapper`, and runs it.
///
/// # Panics
/// Unless exactly one test ran and passed. The harness itself succeeds when a name matches nothing.
#[expect(clippy::print_stdout, reason = "passes on the test's output")]
pub fn rerun(wrapper: &mut Command, test: &str) {
    wrapper.arg(env::current_exe().unwrap());
    wrapper.args(["--exact", test, "--nocapture", "--include-ignored"]);
    let mut child = wrapper.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let summary = lines.find(|line| {
        println!("{line}");
        line.starts_with("test result: ")
    });
    let status = child.wait().unwrap();
    assert!(status.success(), "{test}: {status}");
    assert!(summary.is_some_and(|line| line.contains(" 1 passed;")), "{test} did not run");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "renamed did not run")]
    fn a_name_that_matches_no_test_fails() {
        rerun(&mut Command::new("env"), "renamed");
    }
}
