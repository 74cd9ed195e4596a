//! Backups in S3. Every endpoint, including that of the metadata service, is a server of the test.

use std::io::ErrorKind::WouldBlock;
use std::net::TcpListener;
use std::process::Command;

use tests::{Ended, binary};

use super::assert_refused;

/// Runs `millrace` without the host's AWS and proxy settings, and without CA certificates.
pub(crate) fn millrace(endpoint: &str, key: (&str, &str), args: &[&str]) -> Ended {
    let variables = [("AWS_ACCESS_KEY_ID", key.0), ("AWS_SECRET_ACCESS_KEY", key.1)];
    millrace_with(endpoint, &variables, args)
}

pub(super) fn millrace_with(endpoint: &str, variables: &[(&str, &str)], args: &[&str]) -> Ended {
    let output = Command::new(binary())
        .env_clear()
        .envs(variables.iter().copied().filter(|(_, value)| !value.is_empty()))
        .envs([("AWS_ENDPOINT_URL", endpoint), ("AWS_METADATA_ENDPOINT", endpoint)])
        .env("SSL_CERT_FILE", "/dev/null")
        .args(args)
        .args(["-o", "json"])
        .output()
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Ended { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
}

#[test]
fn without_a_usable_key_no_request_is_sent() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    server.set_nonblocking(true).unwrap();
    let endpoint = format!("http://{}", server.local_addr().unwrap());
    for key in [("", ""), ("key", ""), ("key\r", "secret\r")] {
        let ended = millrace(&endpoint, key, &["backup", "list", "s3://bucket/prefix"]);
        assert_refused(ended, 2, &["backup_credentials", "AWS_ACCESS_KEY_ID"]);
    }
    assert_eq!(server.accept().unwrap_err().kind(), WouldBlock);
}

#[test]
fn https_without_ca_certificates_names_the_package() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("https://{}", server.local_addr().unwrap());
    let ended = millrace(&endpoint, ("key", "secret"), &["backup", "list", "s3://bucket"]);
    assert_refused(ended, 2, &["backup_location", "ca-certificates"]);
}

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs SeaweedFS")]
fn backups_in_a_real_server_are_verified_and_restored() {
    use tests::{RegisterServer, S3_KEY, run};

    use super::{Scratch, append_large, pull};

    let (scratch, server) = (Scratch::new(), RegisterServer::s3());
    let (endpoint, target) = (server.url_at(server.port()), "s3://backups/a b/orders");
    let s3 = |args: &[&str]| millrace(&endpoint, S3_KEY, args);
    let node = scratch.start("old", &[]);
    let back_up = || s3(&["backup", target, "--dir", &scratch.text("old")]);
    node.cli(&["stream", "create", "large"]);
    node.cli(&["stream", "create", "orders"]);
    node.cli(&["append", "orders", "first"]);
    let _ = back_up().with_code(0);
    // More than one object.
    run(async { append_large(&node.client().await, 9).await });
    node.cli(&["append", "orders", "second"]);

    let racing =
        std::thread::scope(|scope| [(); 3].map(|()| scope.spawn(back_up)).map(|it| it.join()));
    let (won, lost): (Vec<_>, Vec<_>) =
        racing.into_iter().map(Result::unwrap).partition(|ended| ended.code == Some(0));
    lost.into_iter().for_each(|ended| assert_refused(ended, 4, &["backup_conflict"]));
    assert_eq!(s3(&["backup", "verify", target]).with_code(0).json().len(), 1 + won.len());
    let restored = s3(&["restore", target, "--dir", &scratch.text("new")]).with_code(0);
    assert_eq!(restored.one_json()["records"], 47);
    assert_eq!(pull(&scratch.start("new", &[]), "orders"), pull(&node, "orders"));

    assert_refused(s3(&["backup", "list", "s3://backups/other"]), 3, &["backup_not_found"]);
    let wrong = millrace(&endpoint, (S3_KEY.0, "wrong"), &["backup", "list", target]);
    assert_refused(wrong, 2, &["backup_credentials"]);
}
