//! What a node says at start about its policy, or about having none.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use tests::{Node, SMALL_FILES, binary};

use super::rig::Files;

#[test]
fn a_policy_that_cannot_take_effect_is_refused() {
    for (policy, expected) in [
        ("", "no [principals.NAME]"),
        ("[principals.a]\nraed = ['x']", "line 2: unknown field `raed`"),
        ("[principals.a]\nread = ['x']", "no client can authenticate as \"a\""),
    ] {
        let ended = Files::new(policy).try_start(&[]).unwrap_err().with_code(2);
        assert!(
            ended.stderr.contains("bad_policy") && ended.stderr.contains(expected),
            "{ended:?}"
        );
    }
    let files = Files::new("");
    let missing = Node::try_start(&files.root().join("data"), &["--policy", &files.path("none")]);
    assert!(missing.unwrap_err().with_code(2).stderr.contains("bad_policy"));
}

/// The directory is a file, so the node ends after its warnings and before it binds any address.
#[test]
fn without_a_policy_each_listener_beyond_loopback_gets_a_warning() {
    let files = Files::new("[principals.anonymous]");
    let warnings = |host: &str, more: &[&str]| {
        let at = format!("{host}:0");
        let mut child = Command::new(binary())
            .args(["serve", "--dir", &files.path("node.pem"), "--listen", &at, "--http", &at])
            .args(["--kafka", &at, "--kafka-advertise", "127.0.0.1:1"])
            .args([SMALL_FILES, more].concat())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let count = lines.filter(|line| line.as_ref().unwrap().contains("no_policy")).count();
        assert!(!child.wait().unwrap().success());
        count
    };
    assert_eq!(warnings("0.0.0.0", &[]), 3);
    assert_eq!(warnings("127.0.0.1", &[]), 0);
    assert_eq!(warnings("0.0.0.0", &["--policy", &files.path("policy.toml")]), 0);
}
