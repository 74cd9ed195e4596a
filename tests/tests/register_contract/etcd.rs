//! The register in etcd.

use std::path::Path;

use bytes::Bytes;
use common::register::{REGISTER_BYTES_MAX, RegisterOutcome};
use millrace::register::{Register, RegisterOptions, RegisterTls};
use tests::{RegisterServer, run};

use super::servers::{HASTY_MS, PATIENT_MS, is_refused, keeps_the_contract, open, options};
use super::{cas, read, read_patiently, written};

#[test]
#[cfg_attr(not(feature = "etcd"), ignore = "needs etcd")]
fn etcd_keeps_the_contract() {
    let mut server = RegisterServer::etcd();
    run(keeps_the_contract(&mut server));
}

#[test]
#[cfg_attr(not(feature = "etcd"), ignore = "needs etcd")]
fn a_write_to_a_full_etcd_is_indeterminate_and_its_probe_fails() {
    let server = RegisterServer::etcd_with_quota(1 << 20);
    run(async {
        let mut register = open(&server, "full", PATIENT_MS);
        read_patiently(&mut register).await;
        assert!(matches!(register.probe().await, RegisterOutcome::Value(..)));
        let value = vec![7; REGISTER_BYTES_MAX];
        for revision in 0..1000 {
            match cas(&mut register, revision, &value).await {
                RegisterOutcome::Indeterminate(what) if what.contains("space exceeded") => {
                    let fails =
                        async || format!("{:?}", register.probe().await).contains("space exceeded");
                    tests::eventually("the probe fails", fails).await;
                    return;
                }
                other => assert_eq!(other, written(revision + 1)),
            }
        }
        panic!("the quota was never reached");
    });
}

/// The client library builds only with protoc.
#[cfg(feature = "etcd")]
async fn require_password(server: &RegisterServer, password: &str) {
    use etcd_client::{Certificate, Client, ConnectOptions, Identity, TlsOptions};

    let files = server.tls().expect("it has TLS");
    let identity = files.identity.as_ref().expect("it shows a certificate");
    let read = |path: &Path| std::fs::read(path).unwrap();
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(read(&files.ca)))
        .identity(Identity::from_pem(read(&identity.certificate), read(&identity.key)));
    let endpoint = format!("https://127.0.0.1:{}", server.port());
    let mut admin =
        Client::connect([endpoint], Some(ConnectOptions::new().with_tls(tls))).await.unwrap();
    admin.user_add("root", password, None).await.unwrap();
    admin.user_grant_role("root", "root").await.unwrap();
    admin.auth_enable().await.unwrap();
}

#[test]
#[cfg_attr(not(feature = "etcd"), ignore = "needs etcd")]
fn etcd_is_verified_and_asks_for_a_password_and_a_certificate() {
    let server = RegisterServer::etcd_with_tls();
    run(async {
        let open = options(&server, server.port(), "tls", PATIENT_MS);
        let mut register = Register::open(&open, Path::new("")).unwrap();
        assert_eq!(read_patiently(&mut register).await, (0, Bytes::new()));
        assert_eq!(cas(&mut register, 0, b"one").await, written(1));
        #[cfg(feature = "etcd")]
        require_password(&server, "hunter2").await;

        let with = |password: &str, limit_ms: u64| {
            let url = server.url_at(server.port()).replace("etcd://", "etcd://root@");
            let url = format!("{url}&timeout_ms={limit_ms}");
            let password = Some(password.to_owned().into());
            RegisterOptions { url: url.parse().unwrap(), password, ..open.clone() }
        };
        let right = with("hunter2", PATIENT_MS);
        assert_eq!(read(&mut Register::open(&right, Path::new("")).unwrap()).await.0, 1);
        assert!(is_refused(&with("swordfish", 10 * HASTY_MS), "swordfish").await);
        let right = with("hunter2", HASTY_MS);
        let plain = RegisterOptions { tls: None, ..right.clone() };
        assert!(is_refused(&plain, "hunter2").await);
        let files = right.tls.clone().unwrap();
        let tls = Some(RegisterTls { identity: None, ..files.clone() });
        assert!(is_refused(&RegisterOptions { tls, ..right.clone() }, "hunter2").await);
        let directory = tempfile::tempdir().unwrap();
        common::transport::tls::Development::open(directory.path(), &[]).unwrap();
        let tls = Some(RegisterTls { ca: directory.path().join("ca.pem"), ..files });
        assert!(is_refused(&RegisterOptions { tls, ..right }, "hunter2").await);
    });
}
