//! Reports for people, and options with units.

use crate::cli::Stage;

#[test]
fn reports_show_no_json_and_no_names_from_the_source() {
    let stage = Stage::with_streams(&["a", "empty"]);
    stage.node.cli(&["append", "a", "one"]);
    stage.node.cli(&["cursor", "create", "a", "engine"]);
    stage.node.cli(&["stream", "retain", "empty", "--bytes", &u64::MAX.to_string()]);
    let inspect = ["segments", "streams"].map(|what| format!(r#"inspect {what} "$MILLRACE_DIR""#));
    let others =
        ["status", "cluster describe", "cursor list", "stream describe a"].map(str::to_owned);
    for command in others.iter().chain(&inspect) {
        let text = stage.bash(&format!("millrace {command}")).with_code(0).stdout;
        assert!(!text.is_empty(), "{command}");
        for raw in ["\"", "{", "null", "18446744073709551615", "InlineFdatasync", "Dsync"] {
            assert!(!text.contains(raw), "{command} shows {raw}:\n{text}");
        }
    }
}

#[test]
fn a_benchmark_without_clients_is_a_usage_error() {
    let refused = super::shell::bash("millrace bench append --clients 1,0").with_code(2);
    assert!(refused.stderr.contains("--clients"), "{}", refused.stderr);
}

#[test]
fn sizes_and_times_have_units() {
    let stage = Stage::with_streams(&["a"]);
    let text = stage.bash("millrace stream retain a --bytes 10GB --age 36h").with_code(0).stdout;
    assert_eq!(text, "a keeps at most 1d 12h and 10 GB\n");
    assert_eq!(stage.node.cli(&["cursor", "list"]).one_json()["policy_bytes"], 10_000_000_000_u64);
    let _ = stage.node.try_cli(&["stream", "retain", "a", "--bytes", "10G"]).with_code(2);

    let records = r#"{"value":"old","event_time_us":1}\n{"value":"new"}\n"#;
    let _ = stage.bash(&format!("printf '{records}' | millrace append a --from-json")).with_code(0);
    assert_eq!(stage.values(&["a", "--since", "1h"]), ["new"]);
    assert_eq!(stage.values(&["a", "--until", "1h"]), ["old"]);
}

#[test]
fn a_pull_starts_at_an_offset_or_before_the_end() {
    let stage = Stage::with_streams(&["a", "empty"]);
    let first = stage.txn("append a 0\nappend a 1").one_json()["version"].to_string();
    let _ = stage.txn("append a 2\nappend a 3\nappend a 4").with_code(0);
    let all = ["0", "1", "2", "3", "4"];
    for start in 0..=5 {
        assert_eq!(stage.values(&["a", "--offset", &start.to_string()]), all[start..]);
        assert_eq!(stage.values(&["a", "--last", &(5 - start).to_string()]), all[start..]);
    }
    assert_eq!(stage.values(&["a", "--offset", "3", "--limit", "1"]), ["3"]);
    assert!(stage.values(&["empty", "--last", "3"]).is_empty());

    stage.node.cli(&["stream", "trim", "a", "--through", &first]);
    assert_eq!(stage.values(&["a", "--last", "9"]), all[2..]);
    for (arguments, code, cause) in
        [(["a", "--offset=1"], 3, "is trimmed"), (["a", "--offset=6"], 2, "beyond the end")]
    {
        let stderr =
            stage.node.try_cli(&["pull", arguments[0], arguments[1]]).with_code(code).stderr;
        assert!(stderr.contains(cause), "{stderr}");
    }
    let several = stage.node.try_cli(&["pull", "a", "empty", "--last", "1"]).with_code(2);
    assert!(several.stderr.contains("one stream"), "{several:?}");
}

#[test]
fn events_are_appended_at_an_offset_and_read_backwards() {
    let stage = Stage::with_streams(&["a"]);
    assert!(stage.values(&["a", "--reverse"]).is_empty());
    stage.node.cli(&["append", "a", "0", "1", "--expected-offset=0"]);
    let late = stage.node.try_cli(&["append", "a", "x", "--expected-offset=1"]).with_code(1);
    assert!(late.stderr.contains("the next offset is 2"), "{late:?}");
    assert_eq!(
        stage.node.cli(&["append", "a", "2", "--expected-offset=2"]).one_json()["offset"],
        2
    );
    assert_eq!(stage.values(&["a", "--reverse"]), ["2", "1", "0"]);
    assert_eq!(stage.values(&["a", "--reverse", "--offset=1", "--limit=1"]), ["1"]);
}

#[test]
fn only_tables_are_listed_as_tables() {
    let stage = Stage::with_streams(&["a"]);
    let created = stage.node.cli(&["table", "create", "t"]).one_json();
    assert_eq!(stage.node.cli(&["table", "list"]).json(), [created]);
}

#[test]
fn the_version_names_the_release_and_its_source() {
    let version = tests::millrace(&["--version"]).with_code(0).stdout;
    assert!(
        version.starts_with(concat!("millrace ", env!("CARGO_PKG_VERSION"), " (")),
        "{version}"
    );
}
