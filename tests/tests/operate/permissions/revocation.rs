//! Open connections end with their credentials.

use std::fs;
use std::io::{Read, Write};
use std::time::{Duration, SystemTime};

use client::Client;
use rcgen::CertificateParams;
use rustls::HandshakeKind;
use tests::{millrace_with_stdin, run, wait_until};

use super::rig::{Files, Login, Rig, tls_with};
use crate::operate::deployment::Deployment;
use crate::operate::reload::{API_VERSIONS, exchange};

const POLICY: &str = "[principals.app]";
/// Long enough to connect on a busy host.
const LIFETIME: Duration = Duration::from_secs(8);

#[test]
fn a_removed_user_and_a_changed_password_lose_their_connections() {
    let names = ["removed", "changed", "kept"];
    let rig = Rig::start(Login::Password, POLICY, &names);
    let [mut removed, mut changed, mut kept] = names.map(|name| rig.kafka(name));
    for (verb, name) in [("remove", "removed"), ("add", "changed")] {
        let args = ["kafka", "user", verb, name, "--file", &rig.files.path("users")];
        let _ = millrace_with_stdin(&args, "new\n").with_code(0);
    }
    rig.node.hang_up();
    assert_eq!([removed.receive(), changed.receive()], [None, None]);
    exchange(&mut kept.0, API_VERSIONS).unwrap();
}

#[test]
fn an_expired_certificate_loses_its_connections() {
    let rig = Rig::start(Login::Certificate, POLICY, &[]);
    let mut params = CertificateParams::default();
    params.not_after = (SystemTime::now() + LIFETIME).into();
    rig.files.sign_with(&rig.files.clients, "app", params);
    loses_every_connection(&rig, || {});
}

#[test]
fn a_certificate_of_a_removed_ca_loses_its_connections() {
    let rig = Rig::start(Login::Certificate, POLICY, &[]);
    loses_every_connection(&rig, || {
        rig.files.write("clients.pem", &Files::new("").clients.pem());
        rig.node.hang_up();
    });
}

fn loses_every_connection(rig: &Rig, invalidate: impl FnOnce()) {
    // A shared configuration resumes sessions if the server offers that.
    let config = rig.tls_config(Some("app"));
    let connect = |address| tls_with(address, config.clone());
    exchange(&mut connect(rig.node.kafka()), API_VERSIONS).unwrap();
    let (mut kafka, mut http) = (connect(rig.node.kafka()), connect(rig.node.http()));
    exchange(&mut kafka, API_VERSIONS).unwrap();
    assert_eq!(kafka.conn.handshake_kind(), Some(HandshakeKind::Full));
    let mut is_http_served = || {
        http.write_all(b"GET /livez HTTP/1.1\r\nHost: node\r\n\r\n").is_ok()
            && http.read(&mut [0; 1024]).is_ok_and(|bytes| bytes > 0)
    };
    assert!(is_http_served());
    run(async {
        let connect = async |transport| {
            let address = format!("{transport}://{}", rig.node.address());
            Client::connect([address], rig.files.connect_options(Some("app"))).await.unwrap()
        };
        let (tcp, quic) = (connect("tcp").await, connect("quic").await);
        invalidate();
        while is_http_served() || rig.node.stderr().matches("certificate_invalid").count() < 4 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(matches!(tokio::join!(tcp.read_version(), quic.read_version()), (Err(_), Err(_))));
    });
    assert!(exchange(&mut kafka, API_VERSIONS).is_err());
    assert!(exchange(&mut connect(rig.node.kafka()), API_VERSIONS).is_err());
}

#[test]
fn revoked_clients_and_nodes_are_cut_off_and_the_others_stay() {
    let (deployment, next) =
        (Deployment::init(3, &["--kafka-port", "19092"]), Deployment::init(1, &[]));
    let mut nodes = ["node-1", "node-2", "node-3"].map(|name| deployment.serve(name, &[]));
    let serving = nodes.each_mut().map(|node| node.serving());
    let connect = |name| {
        let mut socket = deployment.tcp(serving[0]["kafka"].as_str().unwrap(), Some(name));
        exchange(&mut socket, API_VERSIONS).map(|()| socket)
    };
    let mut open = ["first", "second", "kept"].map(|name| {
        let _ = deployment.cli(&["certificate", "client", name]).with_code(0);
        connect(name).unwrap()
    });
    let revoke = |file: String| deployment.cli(&["certificate", "revoke", &file]);
    for (file, count) in [
        ("clients/first/client.pem", 1),
        ("clients/second/client.pem", 2),
        ("clients/second/client.pem", 2),
        ("node-2/tls/node.pem", 1),
    ] {
        assert_eq!(revoke(deployment.path(file)).with_code(0).json()[0]["revoked"], count);
    }
    let foreign = revoke(next.path("clients/admin/client.pem")).with_code(2);
    assert!(foreign.stderr.contains("no CA in"), "{foreign:?}");

    // The revoked node accepts one link and dials the other.
    for id in [1, 3] {
        for file in ["tls/ca.pem", "tls/client-ca.pem"] {
            // As during the replacement of a CA.
            let both = [&deployment, &next].map(|of| fs::read(of.path(file)).unwrap()).concat();
            fs::write(deployment.path(&format!("node-{id}/{file}")), both).unwrap();
        }
        nodes[id - 1].reload();
        wait_until(|| nodes[id - 1].stderr().contains("n2 is unreachable"));
    }
    let mut served = || open.each_mut().map(|socket| exchange(socket, API_VERSIONS).is_ok());
    wait_until(|| served() == [false, false, true]);
    assert!(connect("first").is_err() && connect("kept").is_ok());
}
