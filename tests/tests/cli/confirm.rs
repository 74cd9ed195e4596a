//! Commands that are about to delete records.

use millrace_client::{Config, Database, SubscribeOptions};
use tests::{Ended, wait_until};

use super::Stage;

const PROMPT: &str = "Continue? [y/N]";

#[test]
fn a_stream_command_counts_its_records_and_a_no_changes_nothing() {
    let (stage, versions) = with_orders(&[]);
    for (version, records) in versions.iter().zip(["1 record", "4 records", "6 records"]) {
        let loss = format!("{records} of orders");
        stage.decline(&format!("stream trim orders --through {version}"), &loss);
        stage.decline(&format!("cursor create orders c --from {version}"), &loss);
    }
    for command in [
        "stream delete orders",
        "stream compact orders",
        "stream retain orders --age 1ms",
        "cursor create orders c --newest",
    ] {
        stage.decline(command, "6 records of orders");
    }
    stage.decline("stream retain orders --bytes 1", "4 records of orders");
    stage.passes("cursor create orders slow");
    stage.passes("cursor create orders fast --newest");
    stage.decline(&format!("cursor advance orders slow {}", versions[1]), "4 records of orders");
    stage.decline("cursor drop orders slow", "6 records of orders");
    stage.decline("pull orders --cursor slow", "6 records of orders");
    stage.decline("pull orders --cursor slow --limit 1", "1 record of orders");
    stage.decline("pull orders --cursor slow --limit 2", "4 records of orders");
    let held = stage.at_terminal(&format!("stream trim orders --through {}", versions[0]), "n");
    assert!(held.with_code(3).stdout.contains("cursor_holds"));
    stage.passes("cursor drop orders fast");
    stage.passes("cursor drop orders slow");
    assert_eq!(stage.values(&["orders"]).len(), 6);
}

#[test]
fn retain_without_options_asks_before_it_removes_the_policy() {
    let (stage, _) = with_orders(&["--retention-seconds", "1"]);
    stage.passes("stream retain orders");
    stage.passes("stream retain orders --age 7d");
    stage.decline("stream retain orders", "removes the policy (keeps at most 7");
    stage.passes("cursor create orders billing");
    stage.passes("pull orders --cursor billing --limit 4");
    stage.decline("stream retain orders", "4 records of orders");
    assert!(stage.at_terminal("stream retain orders", "y").with_code(0).stdout.contains(PROMPT));
    wait_until(|| {
        stage.node.cli(&["stream", "describe", "orders"]).one_json()["first_offset"] == 4
    });
}

#[test]
fn a_script_is_warned_and_yes_is_silent() {
    let (stage, versions) = with_orders(&[]);
    let trim = |index: usize| format!("stream trim orders --through {}", versions[index]);
    let warned = stage.bash(&format!("echo n | millrace {}", trim(0))).with_code(0);
    assert_eq!(warned.stdout, format!("orders begins at offset 1, above v{}\n", versions[0]));
    assert!(warned.stderr.contains("deletes 1 record of orders"), "{warned:?}");
    assert_eq!(stage.bash(&format!("millrace {} --yes", trim(1))).with_code(0).stderr, "");
    assert_eq!(stage.at_terminal(&trim(2), "").code, Some(1));
    assert_eq!(stage.values(&["orders"]).len(), 2);
    stage.passes(&format!("{} --yes", trim(2)));
    stage.passes("append orders a");
    stage.passes("stream delete orders >/dev/null");
}

#[test]
fn the_records_of_a_snapshot_count() {
    let (stage, _) = with_orders(&[]);
    stage.node.cli(&["stream", "compact", "orders"]);
    stage.decline("stream delete orders", "6 records of orders");
    stage.decline("stream retain orders --age 1d", "6 compacted records of orders");
    stage.passes("stream retain orders --age 1d --yes");
    stage.passes("stream retain orders --age 7d");
    stage.node.cli(&["append", "orders", "a"]);
    stage.decline("stream retain orders --age 1ms", "7 records of orders");
}

#[test]
fn the_cursor_of_a_prefix_counts_all_its_streams() {
    let (stage, _) = with_orders(&[]);
    stage.node.cli(&["stream", "create", "offers"]);
    let version = stage.node.cli(&["append", "offers", "a"]).one_json()["version"].clone();
    tests::run(async {
        let db = Database::connect(Config::local(stage.node.directory())).await.unwrap();
        db.subscribe_with("c", &[], SubscribeOptions::new().prefix("o")).await.unwrap();
    });
    stage.decline(&format!("cursor advance __prefix/o c {version}"), "7 records of 2 streams");
    stage.passes("cursor create orders fast --newest");
    stage.decline("cursor drop __prefix/o c", "6 records of orders");
}

#[test]
fn a_table_command_counts_rows() {
    let stage = Stage::new();
    stage.node.cli(&["table", "create", "t"]);
    // More than one page of a scan.
    let puts = String::from_iter((0..5000).map(|key| format!("put t {key} a\n")));
    let _ = stage.txn(&format!("put t 0 old\ncommit\n{puts}")).with_code(0);
    stage.decline("table delete-range t --prefix 499", "deletes 11 rows of t");
    stage.passes("table delete-range t --prefix x");
    stage.decline("table expire t --after 1ms", "5000 rows of t");
    assert!(stage.node.cli(&["table", "expire", "t"]).one_json()["age_ms"].is_null());
    stage.passes("table expire t --after 7d");
    stage.passes("cursor create t c --newest");
    assert_eq!(stage.node.cli(&["table", "scan", "t"]).json().len(), 5000);
}

#[test]
fn an_audit_trim_asks() {
    let (stage, _) = with_orders(&["--audit"]);
    stage.decline("audit trim --all", "records of the audit stream");
    assert_eq!(stage.node.cli(&["stream", "describe", "__audit"]).one_json()["first_offset"], 0);
}

#[test]
fn a_prune_counts_the_records_that_no_later_backup_has() {
    let (stage, versions) = with_orders(&[]);
    let directory = tempfile::tempdir().unwrap();
    let target = directory.path().to_str().unwrap();
    stage.node.cli(&["backup", target]);
    stage.node.cli(&["stream", "trim", "orders", "--through", &versions[1].to_string()]);
    stage.node.cli(&["backup", target]);
    stage.passes(&format!("backup prune {target} --keep 2"));
    let prune = format!("backup prune {target} --keep 1");
    stage.decline(&prune, "removes 1 backup, with 4 records");
    let pruned = stage.bash(&format!("millrace {prune} -o json")).one_json();
    assert_eq!(pruned["removed"], 1);
    assert_eq!(pruned["oldest"]["records"], 2);
}

#[test]
fn a_script_at_a_terminal_is_not_asked_but_a_wrapper_and_a_subshell_are() {
    let (stage, _) = with_orders(&[]);
    let files = r#"echo 'millrace stream delete orders && echo gone' >stream.sh
        echo 'millrace "$@" -o json && echo gone' >wrapper.sh"#;
    let typed = |startup: &str, line: &str| {
        let shell = format!("HISTFILE= script -qec 'bash {startup} --noediting' /dev/null");
        stage.bash(&format!("{files}; printf '%s\\n' '{line}; exit' n | {shell}"))
    };
    let subshell = "(millrace stream delete orders && pwd)";
    for (startup, line) in [
        ("--norc", "bash wrapper.sh stream delete orders"),
        ("--norc", subshell),
        ("--init-file /dev/null", subshell),
    ] {
        let shown = typed(startup, line).with_code(1).stdout;
        assert!(shown.contains(PROMPT), "{line}: {shown}");
    }
    let shown = typed("--norc", "bash stream.sh orders").with_code(0).stdout;
    assert!(shown.contains("deletes_records") && shown.contains("gone"), "{shown}");
}

/// Returns the three versions of `orders`, which have 1, 3 and 2 records.
fn with_orders(options: &[&str]) -> (Stage, [u64; 3]) {
    let stage = Stage::with_options(options);
    stage.node.cli(&["stream", "create", "orders"]);
    let commit = |count| stage.txn(&"append orders a\n".repeat(count)).one_json();
    let versions = [1, 3, 2].map(|count| commit(count)["version"].as_u64().unwrap());
    (stage, versions)
}

impl Stage {
    /// The result's stdout has everything that the terminal shows.
    fn at_terminal(&self, command: &str, reply: &str) -> Ended {
        self.bash(&format!("echo {reply} | script -qec 'millrace {command}' /dev/null"))
    }

    /// Expects a prompt with this loss, and replies no.
    fn decline(&self, command: &str, loss: &str) {
        let retention = || self.bash("millrace cursor list").with_code(0).stdout;
        let before = retention();
        let shown = self.at_terminal(command, "n").with_code(1).stdout;
        assert!(
            shown.contains(&format!(" {loss}")) && shown.contains(PROMPT),
            "{command}: {shown}"
        );
        assert_eq!(retention(), before, "{command}");
    }

    /// Expects success without a prompt.
    fn passes(&self, command: &str) {
        let shown = self.bash(&format!("script -qec 'millrace {command}' /dev/null")).with_code(0);
        assert!(!shown.stdout.contains(PROMPT), "{command}: {shown:?}");
    }
}
