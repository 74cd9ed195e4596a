//! The routes of `--http`, and its logins.

use std::net::TcpStream;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine};
use common::Version;
use tests::wait_until;

use super::matrix::Row;
use super::rig::{Files, Login, PASSWORD, Rig, Socket};

pub(super) fn check(row: &mut Row<'_>, rig: &Rig, commit: Version) {
    let name = row.name;
    let ask = |path: &str| {
        let login = (rig.login == Login::Password).then_some((name, PASSWORD));
        let mut response = (503, String::new());
        // On a busy host, a read of the page may time out.
        wait_until(|| {
            response = get(rig.tls(rig.node.http(), rig.certified(name)), path, login);
            response.0 != 503
        });
        response
    };
    wait_until(|| ask("/readyz").0 == 200);
    for (path, allowed, outcome) in [
        ("/livez", "CMAWROIS", 200),
        ("/readyz", "CMAWROIS", 200),
        ("/status", "CM", 200),
        ("/metrics", "CM", 200),
        ("/", "CMAWROI", 200),
        ("/api/overview", "CM", 200),
        ("/api/streams", "CMAWROI", 200),
        ("/api/consumers", "CMAWROI", 200),
        ("/api/records?stream=a.log", "CAR", 200),
        ("/api/records?stream=b.none&stream=a.log", "C", 400),
        ("/api/records?stream=__kafka/state", "C", 404),
        ("/api/rows?stream=a.rows", "CAR", 200),
        ("/api/commit?version=1", "CMAWROI", 200),
        ("/livez/../status", "C", 404),
        ("/unknown", "C", 404),
    ] {
        let (status, response) = ask(path);
        let is_denied = status == 403 && response.contains(r#""code":"permission_denied""#);
        assert!(is_denied || status == outcome, "{name} x {path}: {response}");
        row.cell(path, allowed, !is_denied);
    }
    row.cell(
        "see a commit",
        "CAR",
        ask(&format!("/api/commit?version={}", commit.0)).1.contains("a.rows"),
    );
    row.cell("see a stream in the list", "CMAWR", ask("/api/streams").1.contains("a.log"));
}

#[test]
fn a_password_must_be_right_and_travel_over_tls() {
    let policy = "[principals.chief]\ncluster_admin = true";
    let rig = Rig::start(Login::Password, policy, &["chief"]);
    for login in [None, Some(("chief", "wrong")), Some(("nobody", PASSWORD)), Some(("", ""))] {
        let (status, response) = get(rig.tls(rig.node.http(), None), "/status", login);
        assert!(status == 401 && response.contains("www-authenticate: Basic"), "{response}");
    }
    assert!(!rig.node.stderr().contains("wrong"), "{}", rig.node.stderr());

    let (files, users) = (Files::new(policy), rig.files.path("users"));
    let options = ["--http", "127.0.0.1:0", "--kafka", "127.0.0.1:0", "--kafka-users", &users];
    let plain = files.try_start(&options).unwrap();
    let ask = |path, login| get(TcpStream::connect(plain.http()).unwrap(), path, login);
    let (status, response) = ask("/status", Some(("chief", PASSWORD)));
    assert!(status == 403 && response.contains("without --http-tls"), "{response}");
    assert_eq!([ask("/status", None).0, ask("/livez", None).0], [403, 200]);
}

/// The status code and the whole response.
pub(super) fn get(
    mut socket: impl Socket,
    path: &str,
    login: Option<(&str, &str)>,
) -> (u16, String) {
    let login = authorization(login);
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{login}\r\n");
    socket.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    (response.split(' ').nth(1).unwrap().parse().unwrap(), response)
}

pub(super) fn authorization(login: Option<(&str, &str)>) -> String {
    let header = login.map(|(user, password)| {
        format!("Authorization: Basic {}\r\n", BASE64.encode(format!("{user}:{password}")))
    });
    header.unwrap_or_default()
}
