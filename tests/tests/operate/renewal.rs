//! Certificates are revoked and renewed, and no process gets a signal.

use std::fs;

use client::PullFrom;
use common::{Code, Version};
use tests::{run, wait_until};

use crate::operate::deployment::Deployment;
use crate::operate::reload::connect;

#[test]
fn a_revoked_reader_is_told_why_and_continues_with_a_renewed_certificate() {
    let deployment = Deployment::init(1, &[]);
    let mut node = deployment.serve("node-1", &[]);
    node.serving();
    let renew =
        || drop(deployment.cli(&["certificate", "client", "admin", "--renew"]).with_code(0));
    run(async {
        let client = connect(&deployment).await;
        let stream = client.create_stream("s").await.unwrap();
        let from = PullFrom::after(vec![stream], Version::ZERO);
        let mut reader = client.handle().reader(from).await.unwrap();
        // The open connection has the first certificate, and the file the second.
        renew();
        assert_eq!(revoke(&deployment, &deployment.path("clients/admin/client.pem")), 2);
        let error = loop {
            if let Err(error) = reader.next(Version::ZERO).await {
                break error;
            }
        };
        assert_eq!(error.code(), Code::NotVouched);
        assert!(error.to_string().contains("Revoked"), "{error}");

        renew();
        let version = client.read_version().await.unwrap();
        while reader.next(version).await.unwrap().through < version {}
    });
    assert_eq!(
        node.stderr().matches(r#"a certificate for "admin""#).count(),
        2,
        "{}",
        node.stderr()
    );
}

#[test]
fn a_principal_is_revoked_with_all_its_keys_and_a_node_that_lacks_the_list_is_reported() {
    let deployment = Deployment::init(2, &[]);
    let _nodes = ["node-1", "node-2"].map(|name| deployment.serve(name, &[]));
    for _key in 0..2 {
        let _ = deployment.cli(&["certificate", "client", "shop"]).with_code(0);
        fs::remove_dir_all(deployment.path("clients/shop")).unwrap();
    }
    let _ = deployment.cli(&["certificate", "revoke", "--principal=shoop"]).with_code(2);
    let health = || deployment.status(&deployment.addresses[0])["health"].clone();
    wait_until(|| health()["verdict"] == "healthy");
    assert_eq!(revoke(&deployment, "--principal=shop"), 2);
    wait_until(|| health().to_string().contains("client_ca differs"));
    fs::copy(deployment.path("tls/client-ca.pem"), deployment.path("node-2/tls/client-ca.pem"))
        .unwrap();
    wait_until(|| health()["verdict"] == "healthy");
}

/// Gives the list to the first node, and returns its length.
fn revoke(deployment: &Deployment, what: &str) -> u64 {
    let ended = deployment.cli(&["certificate", "revoke", what]).with_code(0);
    fs::copy(deployment.path("tls/client-ca.pem"), deployment.path("node-1/tls/client-ca.pem"))
        .unwrap();
    ended.json()[0]["revoked"].as_u64().unwrap()
}
