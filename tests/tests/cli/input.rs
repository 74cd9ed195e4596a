//! Input of `append` and `txn`, and configuration files: encodings, limits, pipelining and refusals.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use tests::binary;

use super::shell::bash;
use crate::cli::Stage;

#[test]
fn byte_order_marks_and_line_endings_are_not_data() {
    let stage = Stage::with_streams(&["a"]);
    let script = r"
        printf '\xef\xbb\xbf' | millrace append a
        printf '\xef\xbb\xbftea\r\ncaf\xe9\n\n milk ' | millrace append a
        printf '\xef\xbb\xbf# note\r\nappend a #one\r\ncommit\r\n' | millrace txn";
    assert_eq!(stage.bash(script).with_code(0).stdout.lines().count(), 5);
    assert_eq!(stage.values(&["a"]), ["tea", "caf\u{fffd}", "", " milk ", "#one"]);
    assert_eq!(stage.node.cli(&["pull", "a"]).json()[1]["value_base64"], "Y2Fm6Q==");
}

#[test]
fn refusals_name_the_file_the_line_and_the_cause() {
    let stage = Stage::with_streams(&["a"]);
    let (json, cluster) = ("append a --from-json", "serve --dir n --node 1 --cluster in");
    for (input, command, code, place, cause) in [
        (
            "append a one # first",
            "txn in",
            3,
            "in: line 1",
            "malformed: a comment needs its own line",
        ),
        (r"\nappend a caf\xe9", "txn in", 3, "in: line 2", "UTF-8"),
        (r"# note\rappend a one\r", "txn in", 3, "in: line 1", "not CR"),
        ("append a two words", "txn", 3, "stdin: line 1", "number of arguments"),
        (r"append a x\nwrite b a", "txn", 3, "stdin: line 2", "range_inverted"),
        (r"\x1b[2J", "txn", 3, "stdin: line 1", r"\x1b[2J"),
        (r"\xff\xfea\0", "append a", 3, "stdin: line 1", "UTF-16"),
        (r#"\n{"value":"x","id":1}"#, json, 3, "stdin: line 2", "unknown field `id`"),
        (r#"{"value_base64":"?"}"#, json, 3, "stdin: line 1", "value_base64"),
        (r#"{"op":"delete"}"#, json, 3, "stdin: line 1", "`key`"),
        ("{}", json, 3, "stdin: line 1", "`value`"),
        (r"\n# caf\xe9", cluster, 2, "cluster_file: in: line 2", "UTF-8"),
        (r"\xef\xbb\xbf\r\nsize = 1", cluster, 2, "cluster_syntax: in: line 2", "`size`"),
    ] {
        let ended = stage.bash(&format!("printf '{input}' >in; millrace {command} <in"));
        let error = ended.with_code(code).stderr;
        assert!(error.starts_with(&format!("millrace: {place}: ")), "{error}");
        assert!(error.contains(cause), "{error}");
    }
    assert!(stage.values(&["a"]).is_empty());
}

#[test]
fn an_oversized_line_is_refused_under_a_memory_limit() {
    let stage = Stage::with_streams(&["a"]);
    for (first, command) in
        [("x", "append a"), (r#"{"value":"y"}"#, "append a --from-json"), ("append a z", "txn")]
    {
        let script =
            format!("ulimit -v 300000; echo '{first}' | cat - /dev/zero | millrace {command}");
        let error = stage.bash(&script).with_code(3).stderr;
        assert!(error.contains("stdin: line 2: 202 transaction_too_large"), "{error}");
    }
    let finite = r#"ulimit -v 350000
        { printf '{"value":"'; head -c 130000000 /dev/zero | tr '\0' x; echo '"}'; } |
        millrace append a --from-json"#;
    assert!(stage.bash(finite).with_code(3).stderr.contains("line 1: 202 transaction_too_large"));
    assert_eq!(stage.values(&["a"]), ["x", "y"]);
}

#[test]
fn no_line_commits_after_one_that_the_node_refuses() {
    let stage = Stage::with_streams(&["a"]);
    let ended =
        stage.bash(r"{ seq 50; printf '%0300000d\n' 0; seq 50; } >in; millrace append a <in");
    assert!(ended.stderr.contains("stdin: line 51: 202 transaction_too_large"), "{ended:?}");
    assert_eq!(ended.with_code(3).stdout.lines().count(), 50);
    assert_eq!(stage.values(&["a"]), numbers(50));
}

#[test]
fn pipelined_lines_commit_once_and_in_order_across_a_crash() {
    let mut stage = Stage::with_streams(&["a"]);
    let mut append = Command::new(binary())
        .args(["append", "a", "--dir"])
        .arg(stage.node.directory())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = append.stdin.take().unwrap();
    let mut acks = BufReader::new(append.stdout.take().unwrap()).lines().map(Result::unwrap);
    let lines = numbers(3000);
    writeln!(stdin, "{}", lines[..2000].join("\n")).unwrap();
    // Acknowledgements arrive while stdin is still open.
    let mut seen: Vec<String> = acks.by_ref().take(300).collect();
    stage.node.kill();
    stage.node.start_again();
    writeln!(stdin, "{}", lines[2000..].join("\n")).unwrap();
    drop(stdin);
    seen.extend(acks);
    assert!(append.wait().unwrap().success());
    assert_eq!(stage.values(&["a"]), lines);
    let distinct =
        |end: char| seen.iter().map(|ack| ack.split(end).next()).collect::<BTreeSet<_>>().len();
    assert_eq!((seen.len(), distinct(' ')), (3000, 3000), "one position per line");
    assert!(distinct('.') < 3000, "pipelined commits share versions");
}

#[test]
fn a_client_waits_for_a_node_that_starts_or_restarts_on_another_port() {
    let options = tests::SMALL_FILES.join(" ");
    let script = format!(
        "for stream in a b; do
            millrace stream create $stream --dir n --connect-seconds 60 & client=$!
            millrace serve --dir n --listen 127.0.0.1:0 {options} >&2 &
            wait $client
            kill -9 $!; wait
        done"
    );
    assert_eq!(bash(&script).with_code(0).stdout, "a is s16\nb is s17\n");
}

fn numbers(count: u32) -> Vec<String> {
    (1..=count).map(|number| number.to_string()).collect()
}
