//! The dependency directions, read from `cargo metadata`.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use serde_json::Value;

/// Every crate and what it may depend on within the workspace.
const ALLOWED: &[(&str, &[&str])] = &[
    ("common", &[]),
    // The verifier shares no code with the resolver, not even through `common`.
    ("audit", &[]),
    ("sequencer", &["common"]),
    ("resolver", &["common"]),
    ("logserver", &["common"]),
    ("proxy", &["common"]),
    ("client", &["common"]),
    ("millrace-client", &["common", "client"]),
    ("api", &["common", "client", "millrace-client"]),
    ("tables", &["common", "client", "millrace-client"]),
    ("millrace-python", &["millrace-client"]),
    ("millrace-sim", &["common", "sim"]),
    ("db-connect", &["common", "cli-support"]),
    ("ingest", &["common", "client", "db-connect"]),
    ("archive", &["common", "client"]),
    ("backup", &["common", "client", "archive"]),
    ("kafka", &["common", "client"]),
    ("kafka-listener", &["common", "client", "kafka"]),
    ("node", &["common", "sequencer", "resolver", "logserver", "proxy"]),
    (
        "sim",
        &[
            "archive",
            "backup",
            "common",
            "node",
            "client",
            "sequencer",
            "logserver",
            "kafka",
            "millrace-client",
            "audit",
            "api",
            "tables",
        ],
    ),
    ("cli-support", &["common", "client"]),
    ("millrace-examples", &["millrace-client"]),
    ("bench", &["common", "client", "cli-support", "resolver", "millrace-client"]),
    (
        "millrace-host",
        &[
            "archive",
            "backup",
            "common",
            "node",
            "client",
            "sequencer",
            "logserver",
            "cli-support",
            "audit",
            "db-connect",
            "kafka",
            "kafka-listener",
            "millrace-client",
            "api",
            "tables",
        ],
    ),
    ("millrace-recover", &["common", "logserver", "cli-support", "millrace-host"]),
    (
        "millrace",
        &[
            "archive",
            "common",
            "node",
            "client",
            "sequencer",
            "logserver",
            "cli-support",
            "audit",
            "backup",
            "bench",
            "db-connect",
            "ingest",
            "kafka",
            "kafka-listener",
            "millrace-client",
            "millrace-host",
            "millrace-recover",
        ],
    ),
];

/// What no machine crate may reach, at any depth, in the features that the simulator uses.
const BANNED_FOR_MACHINES: &[&str] = &["tokio", "quinn", "rustls", "rand"];

fn cargo(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO")).args(args).current_dir("..").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn edges() -> BTreeMap<String, BTreeSet<String>> {
    let metadata: Value =
        serde_json::from_str(&cargo(&["metadata", "--format-version", "1", "--no-deps"])).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    let names: BTreeSet<&str> =
        packages.iter().map(|package| package["name"].as_str().unwrap()).collect();
    packages
        .iter()
        .map(|package| {
            let wanted = package["dependencies"].as_array().unwrap().iter();
            let inside = wanted
                .filter(|dependency| dependency["kind"].is_null())
                .map(|dependency| dependency["name"].as_str().unwrap())
                .filter(|name| names.contains(name));
            (package["name"].as_str().unwrap().to_owned(), inside.map(str::to_owned).collect())
        })
        .collect()
}

#[test]
fn roles_meet_only_in_common() {
    let edges = edges();
    for (name, allowed) in ALLOWED {
        let found = &edges[*name];
        let extra: Vec<&String> =
            found.iter().filter(|other| !allowed.contains(&other.as_str())).collect();
        assert!(extra.is_empty(), "{name} may not depend on {extra:?}");
    }
}

#[test]
fn the_verifier_includes_no_source_from_outside_its_crate() {
    for file in std::fs::read_dir("../libs/audit/src").unwrap() {
        let path = file.unwrap().path();
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(!text.contains("#[path") && !text.contains("include!"), "{}", path.display());
    }
}

#[test]
fn machines_can_not_reach_a_clock_a_runtime_or_a_socket() {
    for name in ["common", "sequencer", "resolver", "proxy", "node", "kafka", "sim"] {
        let tree = cargo(&["tree", "-p", name, "-e", "normal", "--prefix", "none", "--offline"]);
        let crates: BTreeSet<&str> =
            tree.lines().filter_map(|line| line.split(' ').next()).collect();
        let found: Vec<&&str> =
            BANNED_FOR_MACHINES.iter().filter(|banned| crates.contains(**banned)).collect();
        assert!(found.is_empty(), "{name} reaches {found:?}");
    }
}
