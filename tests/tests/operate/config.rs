//! Options of `serve` from the file and the environment, and the format of its log.

use std::fs;

use serde_json::Value;
use tempfile::TempDir;
use tests::millrace;

use crate::operate::deployment::Process;

const LISTEN: [&str; 2] = ["--listen", "127.0.0.1:0"];

fn config_file(text: &str) -> (TempDir, String) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("node.toml");
    fs::write(&path, text).unwrap();
    (directory, path.to_str().unwrap().to_owned())
}

#[test]
fn a_flag_overrides_a_variable_which_overrides_the_file() {
    let (directory, path) = config_file(
        "\u{feff}dir = 'data'\r\nlisten = '127.0.0.2:0'\r\nhttp = '127.0.0.2:0'\r\nhttp-tls = true\r\n\
        kafka = '127.0.0.2:0'\r\ntls_dev_name = ['a.example', 'b.example']\r\n",
    );
    let variables = [
        ("MILLRACE_SERVE_CONFIG", path.as_str()),
        ("MILLRACE_SERVE_LISTEN", "127.0.0.3:0"),
        ("MILLRACE_SERVE_HTTP", "127.0.0.3:0"),
        ("MILLRACE_SERVE_HTTP_TLS", "false"),
        ("MILLRACE_SERVE_KAFKA", ""),
        // These belong to client commands.
        ("MILLRACE_DIR", "/nonexistent"),
        ("MILLRACE_TLS_CA", "/nonexistent"),
        ("MILLRACE_CONNECT", "127.0.0.1:1"),
    ];
    let mut node = Process::spawn(&["--listen", "127.0.0.4:0"], &variables);
    let ready = node.serving();
    let host = |key: &str| ready[key].as_str().unwrap().split_once(':').unwrap().0;
    assert_eq!(["serving", "http", "kafka"].map(host), ["127.0.0.4", "127.0.0.3", "127.0.0.2"]);
    let plain = std::net::TcpStream::connect(ready["http"].as_str().unwrap()).unwrap();
    assert!(crate::operate::deployment::get(plain, "/livez").unwrap().ends_with("ok\n"));
    let data = directory.path().join("data");
    let _ = millrace(&["status", "--tls-name", "b.example", "--dir", data.to_str().unwrap()])
        .with_code(0);
    assert!(!node.stderr().contains("setting_ignored"), "{}", node.stderr());
}

#[test]
fn knobs_merge_by_name() {
    let (_directory, path) =
        config_file("dir = 'data'\n[knobs]\nleader_beat_ms = 7001\nleader_silence_ms = 1\n");
    let refusal = |flags: &[&str], variable| {
        let args = [&["--config", &path], flags].concat();
        Process::spawn(&args, &[("MILLRACE_SERVE_KNOB", variable)]).refusal()
    };
    for (flags, variable, expected) in [
        (&[][..], "", "leader_silence_ms (1)"),
        (&[], "watch_ms=60, leader_silence_ms=2", "leader_silence_ms (2)"),
        (&["--knob", "leader_silence_ms=3"], "leader_silence_ms=2", "leader_silence_ms (3)"),
    ] {
        let said = refusal(flags, variable);
        assert!(said.contains(expected) && said.contains("14002"), "{said}");
    }
}

#[test]
fn every_option_is_a_key_and_a_variable() {
    let mut root = millrace::cli::command();
    root.build();
    let options = root.find_subcommand("serve").unwrap().get_arguments();
    let keys = options.map(|option| option.get_long().unwrap().replace('-', "_"));
    let keys: Vec<String> = keys.filter(|key| key != "help" && key != "config").collect();
    assert!(keys.len() > 35, "{keys:?}");
    for key in &keys {
        let (_directory, path) = config_file(&format!("{key} = 2040-01-01"));
        let said = millrace(&["serve", "--config", &path]).with_code(2).stderr;
        assert!(said.contains(&format!("{key} cannot be a TOML datetime")), "{said}");
    }
    let names: Vec<String> =
        keys.iter().map(|key| format!("MILLRACE_SERVE_{}", key.to_uppercase())).collect();
    let variables: Vec<_> = names.iter().map(|name| (name.as_str(), "")).collect();
    let said = Process::spawn(&["--dir", "data", "--quota-bytes", "1"], &variables).refusal();
    assert!(said.contains("--quota-bytes (1)") && !said.contains("setting_ignored"), "{said}");
}

#[test]
fn a_mistake_is_refused_with_its_origin() {
    for (text, expected) in [
        ("lisen = '127.0.0.1:0'", "config_key: FILE: unknown key \"lisen\""),
        ("config = 'other.toml'", "config_key: FILE: unknown key \"config\""),
        ("segment_bytes = 4096", "a knob belongs in the [knobs] table"),
        ("[knobs]\nverify = true", "options belong above the [knobs] table"),
        ("[knobs]\nwatch_ms = -1", "watch_ms (-1) must be a non-negative integer"),
        ("quota_bytes = 1\nquota-bytes = 2", "two keys set --quota-bytes"),
        ("quota_bytes = '1G'", "config_value: FILE: quota_bytes (\"1G\") is invalid"),
        ("engine = 'fast'", "engine (\"fast\") must be one of ring, plain"),
        ("verify = 'yes'", "verify (\"yes\") must be one of true, false"),
        ("dir = ''", "dir (\"\") must be non-empty text"),
        ("http = ['127.0.0.1:0']", "http cannot be a TOML array"),
        ("\nregister = postgres://u:secret@db", "config_file: FILE: line 2"),
        ("http_tls = true", "note: --http-tls is set by `http_tls` in FILE"),
    ] {
        let (_directory, path) = config_file(text);
        let said = Process::spawn(&["--dir", "data", "--config", &path], &[]).refusal();
        assert!(
            said.contains(&expected.replace("FILE", &path)) && !said.contains("secret"),
            "{said}"
        );
    }
    let said = Process::spawn(&["--dir", "data"], &[("MILLRACE_SERVE_NODE", "two")]).refusal();
    assert!(said.contains("config_value: MILLRACE_SERVE_NODE (\"two\") is invalid"), "{said}");
}

#[test]
fn the_older_register_variable_overrides_the_file() {
    let (_directory, path) = config_file("dir = 'data'\nregister = 'file'");
    let said = Process::spawn(&["--config", &path], &[("MILLRACE_REGISTER", "nonsense")]).refusal();
    assert!(said.contains("register_url"), "{said}");
}

#[test]
fn settings_without_effect_are_logged_as_json_and_the_node_starts() {
    let (directory, path) =
        config_file("dir = 'data'\nlog_format = 'json'\n[knobs]\nclient_timeout_ms = 900");
    common::transport::tls::Development::open(&directory.path().join("data/tls"), &[]).unwrap();
    let options = ["--config", &path, "--cluster-name", "blue", "--tls-dev-name", "new.example"];
    let variables = [("MILLRACE_SERVE_LISEN", "x"), ("MILLRACE_QUOTA_BYTES", "1")];
    let mut node = Process::spawn(&[&LISTEN[..], &options].concat(), &variables);
    node.serving();
    tests::wait_until(|| node.stderr().contains("recovery_finished"));
    let log = node.stderr();
    let lines = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    let events: Vec<Value> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
    let ignored = events.iter().filter(|event| event["code"] == "setting_ignored");
    let mut ignored: Vec<&str> = ignored
        .map(|event| event["message"].as_str().unwrap().split_once(" has no effect").unwrap().0)
        .collect();
    ignored.sort_unstable();
    let expected = [
        "--cluster-name",
        "--tls-dev-name \"new.example\"",
        "MILLRACE_QUOTA_BYTES",
        "MILLRACE_SERVE_LISEN",
        "the knob client_timeout_ms",
    ];
    assert_eq!(ignored, expected);
}

#[test]
fn a_fatal_error_is_json_too_whatever_the_filter() {
    let args = ["--dir", "data", "--quota-bytes", "1", "--log-format", "json", "--log", "off"];
    let event: Value = serde_json::from_str(&Process::spawn(&args, &[]).refusal()).unwrap();
    assert_eq!(event["level"], "ERROR");
    assert!(event["message"].as_str().unwrap().contains("--quota-bytes (1)"), "{event}");
}
