//! SIGHUP, TLS for HTTP, and the expiry of certificates.

use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;

use client::async_client::Client;
use client::discovery::Location;
use serde_json::Value;
use tests::{HANG, millrace, millrace_with_stdin, run, wait_until};

use crate::operate::deployment::{Deployment, Process, get, https, tls_stream, unused_address};

const DAY_SECONDS: i64 = 86_400;

/// A standalone node without a policy, with the certificates of a deployment's first node.
fn standalone(deployment: &Deployment, options: &[&str]) -> Process {
    let address = &deployment.addresses[0];
    let http = https(address);
    let config = format!(
        "dir = 'data'\nlisten = '{address}'\nhttp = '{http}'\nhttp_tls = true\n\
        tls_cert = 'tls/node.pem'\ntls_key = 'tls/node.key'\ntls_client_ca = 'tls/client-ca.pem'\n"
    );
    fs::write(deployment.path("node-1/millrace.toml"), config).unwrap();
    deployment.serve("node-1", options)
}

/// Other CAs for a deployment of one node.
fn successor(of: &Deployment) -> Deployment {
    let mut next = Deployment::init(1, &[]);
    next.addresses.clone_from(&of.addresses);
    fs::copy(of.path("cluster.toml"), next.path("cluster.toml")).unwrap();
    let _ = next.cli(&["certificate", "node", &of.addresses[0], "--renew"]).with_code(0);
    for path in ["millrace-client.toml", "clients/admin/millrace-client.toml"] {
        fs::copy(of.path(path), next.path(path)).unwrap();
    }
    next
}

fn install(from: &Deployment, to: &Deployment, node: &str, files: &[&str]) {
    for file in files {
        let path = format!("{node}/tls/{file}");
        fs::copy(from.path(&path), to.path(&path)).unwrap();
    }
}

pub(crate) async fn connect(deployment: &Deployment) -> Client {
    let location = Location { directory: Some(deployment.path("").into()), ..Location::default() };
    location.connect(HANG, |_| {}).await.unwrap()
}

fn status(deployment: &Deployment, node: usize) -> Value {
    let stream = deployment.tcp(&https(&deployment.addresses[node - 1]), Some("admin"));
    serde_json::from_str(get(stream, "/status").unwrap().split_once("\r\n\r\n").unwrap().1).unwrap()
}

pub(crate) fn exchange(stream: &mut (impl Read + Write), frame: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat())?;
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    stream.read_exact(&mut vec![0; u32::from_be_bytes(length) as usize])
}

/// ApiVersions v0, without a client id.
pub(crate) const API_VERSIONS: &[u8] = b"\0\x12\0\0\0\0\0\x01\xff\xff";

/// SaslHandshake v0, then the bare token of PLAIN.
pub(crate) fn log_in<S: Read + Write>(mut stream: S, user: &str) -> io::Result<S> {
    exchange(&mut stream, b"\0\x11\0\0\0\0\0\x01\xff\xff\0\x05PLAIN")?;
    exchange(&mut stream, format!("\0{user}\0password").as_bytes())?;
    Ok(stream)
}

#[test]
fn new_certificates_and_users_apply_to_new_connections_and_valid_open_ones_stay() {
    let old = Deployment::init(1, &[]);
    let (new, address, users) = (successor(&old), &old.addresses[0], old.path("users"));
    let user = |verb, name| {
        let _ = millrace_with_stdin(&["kafka", "user", verb, name, "--file", &users], "password\n")
            .with_code(0);
    };
    user("add", "before");
    user("add", "kept");
    let listen = address.replace(":17070", ":0");
    let mut node = standalone(&old, &["--kafka", &listen, "--kafka-tls", "--kafka-users", &users]);
    let kafka = node.serving()["kafka"].as_str().unwrap().to_owned();
    let mut open_kafka = log_in(old.tcp(&kafka, Some("admin")), "kept").unwrap();

    install(&new, &old, "node-1", &["node.pem", "node.key"]);
    let both = [&old, &new].map(|of| fs::read(of.path("tls/client-ca.pem")).unwrap()).concat();
    fs::write(old.path("node-1/tls/client-ca.pem"), both).unwrap();
    user("remove", "before");
    user("add", "after");
    run(async {
        let open = connect(&old).await;
        // The client's task must keep running, or its connection would time out.
        node.hang_up();
        while !node.stderr().contains("part=\"kafka_users\"") {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        // The old CA no longer verifies the node, so only the open connection can do this.
        open.create_stream("orders").await.unwrap();
    });
    exchange(&mut open_kafka, API_VERSIONS).unwrap();

    let _ = new.cli(&["append", "orders", "x"]).with_code(0);
    let _ = old.cli(&["status", "--connect-seconds", "1"]).with_code(4);
    assert_eq!(status(&new, 1)["reload"], serde_json::json!({"count": 1, "errors": []}));
    assert!(get(old.tcp(&https(address), None), "/livez").is_err());
    assert!(log_in(new.tcp(&kafka, Some("admin")), "after").is_ok());
    assert!(log_in(new.tcp(&kafka, Some("admin")), "before").is_err());
    install(&new, &old, "node-1", &["client-ca.pem"]);
    node.reload();
    wait_until(|| exchange(&mut open_kafka, API_VERSIONS).is_err());
    let (ca, old_client) = (new.path("tls/ca.pem"), old.path("clients/admin"));
    let stream = tls_stream(&kafka, Path::new(&ca), Some(Path::new(&old_client)));
    assert!(log_in(stream, "after").is_err());
}

#[test]
fn a_bad_file_keeps_the_old_state_and_is_reported() {
    let deployment = Deployment::init(1, &[]);
    let other = Deployment::init(1, &[]);
    let mut node = standalone(&deployment, &[]);
    node.serving();
    let read =
        |of: &Deployment, file: &str| fs::read(of.path(&format!("node-1/tls/{file}"))).unwrap();
    for (file, bytes, expected) in [
        ("node.key", read(&other, "node.key"), "KeyMismatch"),
        ("node.pem", read(&deployment, "node.pem")[..200].to_vec(), "node.pem"),
        ("client-ca.pem", Vec::new(), "client-ca.pem: the file contains no certificate"),
    ] {
        let (path, intact) =
            (deployment.path(&format!("node-1/tls/{file}")), read(&deployment, file));
        fs::write(&path, bytes).unwrap();
        node.reload();
        let errors = status(&deployment, 1)["reload"]["errors"].to_string();
        assert!(errors.contains(expected), "{errors}");
        wait_until(|| node.stderr().contains(expected));
        let _ = deployment.cli(&["stream", "list"]).with_code(0);
        // As an editor on Windows would save it.
        let intact = String::from_utf8(intact).unwrap().replace('\n', "\r\n");
        fs::write(&path, format!("\u{feff}{intact}")).unwrap();
    }
    node.reload();
    assert_eq!(status(&deployment, 1)["reload"]["errors"], serde_json::json!([]));

    fs::write(deployment.path("node-1/millrace.toml"), "dir = 'elsewhere'").unwrap();
    node.reload();
    let errors = status(&deployment, 1)["reload"]["errors"].to_string();
    assert!(errors.contains("restart the node"), "{errors}");
}

#[test]
fn sighup_does_not_end_a_node_that_is_starting() {
    let directory = tempfile::tempdir().unwrap();
    let pipe = directory.path().join("node.toml");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let mut node = Process::spawn(&["--config", pipe.to_str().unwrap()], &[]);
    // Opening returns once the node reads its configuration.
    let mut config = fs::OpenOptions::new().write(true).open(&pipe).unwrap();
    node.hang_up();
    config.write_all(b"dir = 'data'\nlisten = '127.0.0.1:0'").unwrap();
    drop(config);
    node.serving();
    wait_until(|| node.stderr().contains("reloaded"));
    let _ = millrace(&["status", "--dir", directory.path().join("data").to_str().unwrap()])
        .with_code(0);
}

#[test]
fn https_takes_no_certificate_or_a_trusted_one() {
    let (deployment, foreign) = (Deployment::init(1, &[]), Deployment::init(1, &[]));
    let address = &deployment.addresses[0];
    let mut node = standalone(&deployment, &[]);
    node.serving();
    for client in [None, Some("admin")] {
        assert!(
            get(deployment.tcp(&https(address), client), "/livez")
                .unwrap()
                .starts_with("HTTP/1.1 200")
        );
    }
    let (ca, stranger) = (deployment.path("tls/ca.pem"), foreign.path("clients/admin"));
    assert!(
        get(tls_stream(address, Path::new(&ca), Some(Path::new(&stranger))), "/livez").is_err()
    );
    let plain = get(TcpStream::connect(address).unwrap(), "/livez");
    assert!(!plain.unwrap_or_default().contains("HTTP"));
}

#[test]
fn expiry_shows_in_log_status_and_metrics_until_the_certificate_is_renewed() {
    let deployment = Deployment::init(1, &["--days", "3"]);
    let address = &deployment.addresses[0];
    let mut node = standalone(&deployment, &[]);
    node.serving();
    let days_left = || {
        let status = status(&deployment, 1);
        let days = |of: &Value| {
            assert!(of["not_after"].as_str().unwrap().ends_with('Z'), "{of}");
            format!(
                "{} {}",
                of["name"],
                (of["expires_in_seconds"].as_i64().unwrap() - 1) / DAY_SECONDS
            )
        };
        Vec::from_iter(status["certificates"].as_array().unwrap().iter().map(days))
    };
    assert_eq!(days_left(), ["\"node\" 2", "\"client_ca\" 3652"]);
    assert_eq!(node.stderr().matches("certificate_expiring").count(), 1, "{}", node.stderr());
    let metrics = get(deployment.tcp(&https(address), Some("admin")), "/metrics").unwrap();
    assert!(
        metrics.contains("millrace_certificate_expires_in_seconds{name=\"node\"} 25"),
        "{metrics}"
    );

    let _ =
        deployment.cli(&["certificate", "node", address, "--renew", "--days", "90"]).with_code(0);
    node.reload();
    assert_eq!(days_left()[0], "\"node\" 89");
}

#[test]
fn a_cluster_changes_its_cas_without_a_restart() {
    let mut old = Deployment::init(1, &[]);
    let mut new = successor(&old);
    let address = unused_address();
    let standby = format!("join-{}", address.replace(':', "-"));
    for deployment in [&mut old, &mut new] {
        let _ = deployment.cli(&["certificate", "node", &address]).with_code(0);
        deployment.addresses.push(address.clone());
    }
    let serve = |name| {
        let mut node = old.serve(name, &["--retention-seconds", "1"]);
        node.serving();
        node
    };
    let (first, second) = (serve("node-1"), serve(&standby));
    let _ = old.cli(&["stream", "create", "orders"]).with_code(0);

    // No file of a refused set applies, not even the intact CA of the clients.
    install(&new, &old, "node-1", &["node.pem", "node.key", "client-ca.pem"]);
    first.reload();
    let errors = status(&old, 1)["reload"]["errors"].to_string();
    assert!(errors.contains("peers would refuse it"), "{errors}");
    let _ = old.cli(&["append", "orders", "x"]).with_code(0);

    for (name, node) in [("node-1", &first), (&standby, &second)] {
        install(&new, &old, name, &["node.pem", "node.key", "ca.pem", "client-ca.pem"]);
        node.reload();
    }
    let _ = new.cli(&["append", "orders", "y"]).with_code(0);

    // The standby must accept a new link, and its own client must dial a node that never knew the old CA.
    drop(first);
    let first = serve("node-1");
    let is_linked = |status: Value| status["cluster"]["nodes"][0]["state"] == "up";
    wait_until(|| is_linked(status(&new, 1)));
    let passes = || status(&new, 2)["retention"]["passes"].as_u64().unwrap();
    let before = passes();
    wait_until(|| passes() > before + 1);
    assert_eq!(new.cli(&["pull", "orders"]).with_code(0).json().len(), 2);

    // The first node dials the link, and must do so with what it has reloaded.
    let third = successor(&new);
    let _ = third.cli(&["certificate", "node", &address]).with_code(0);
    drop(second);
    for name in ["node-1", &standby] {
        install(&third, &old, name, &["node.pem", "node.key", "ca.pem", "client-ca.pem"]);
    }
    first.reload();
    let _second = serve(&standby);
    wait_until(|| is_linked(status(&third, 2)));
}
