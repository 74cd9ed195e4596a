//! `millrace cluster recover` on the directories of real nodes.

mod cluster;
mod pair;
mod single;

use std::path::Path;

use serde_json::Value;
use tests::{Ended, corrupt, millrace};

fn recover(directories: &[impl AsRef<Path>], options: &[&str]) -> Ended {
    let mut args = vec!["cluster", "recover", "-o", "json"];
    args.extend(directories.iter().flat_map(|path| ["--dir", path.as_ref().to_str().unwrap()]));
    millrace(&[&args, options].concat())
}

#[track_caller]
fn assert_fails(ended: Ended, code: i32, name: &str) {
    assert!(ended.code == Some(code) && ended.stderr.contains(name), "{ended:?}");
}

fn assert_verifies(directory: &Path) {
    let verified = millrace(&["inspect", "verify", directory.to_str().unwrap()]);
    assert_eq!(verified.code, Some(0), "{verified:?}");
}

/// The output of `pull` as `offset:value`.
fn pulled(ended: Ended) -> Vec<String> {
    let lines = ended.with_code(0).json();
    let record = |line: &Value| Some(format!("{}:{}", line["offset"], line["value"].as_str()?));
    lines.iter().filter_map(record).collect()
}

fn stream<'a>(report: &'a Value, name: &str) -> &'a Value {
    let found = report["streams"].as_array().unwrap().iter().find(|of| of["name"] == name);
    found.unwrap_or_else(|| panic!("no {name} in {report}"))
}
