//! Runs commands as a user would paste them into bash.

use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};

use tests::{Ended, HANG, binary};

use crate::cli::Stage;

/// Stops at the first failure, and ends the script's background jobs on exit.
const PRELUDE: &str = "set -e; PATH=$PWD:$PATH; trap 'kill $(jobs -p) 2>/dev/null || :; wait' EXIT";

/// Runs a script in a temporary directory, with `millrace` on the path.
pub(super) fn bash(script: &str) -> Ended {
    let directory = tempfile::tempdir().unwrap();
    symlink(binary().canonicalize().unwrap(), directory.path().join("millrace")).unwrap();
    let seconds = (3 * HANG).as_secs().to_string();
    let output = Command::new("timeout")
        .args([&seconds, "bash", "-c", &format!("{PRELUDE}\n{script}")])
        .env_remove("MILLRACE_CONNECT")
        .env_remove("MILLRACE_REGISTER")
        .current_dir(directory.path())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|raw| String::from_utf8(raw).unwrap());
    Ended { code: output.status.code(), stdout, stderr }
}

impl Stage {
    pub(super) fn with_streams(names: &[&str]) -> Self {
        let stage = Self::new();
        for name in names {
            stage.node.cli(&["stream", "create", name]);
        }
        stage
    }

    /// Runs a script against this node.
    pub(super) fn bash(&self, script: &str) -> Ended {
        bash(&format!("export MILLRACE_DIR='{}'\n{script}", self.node.directory().display()))
    }

    /// The values that `pull` prints with these arguments.
    pub(super) fn values(&self, args: &[&str]) -> Vec<String> {
        let records = self.node.cli(&[&["pull"], args].concat()).json();
        records.iter().map(|record| record["value"].as_str().unwrap().to_owned()).collect()
    }
}
