//! The policy on several nodes: each judges by itself, and only nodes' certificates make nodes.

use client::Client;
use common::Code;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, SanType};
use tests::{Cluster, Roles, run, wait_until};

use super::native_cells::{commit, pull};
use super::rig::Files;
use crate::operate::deployment::{Deployment, unused_address};

const POLICY: &str =
    "[principals.app]\nadmin = ['app.*']\n\n[principals.chief]\ncluster_admin = true";

#[test]
fn every_node_enforces_it_and_no_client_passes_for_a_node() {
    let files = Files::new(POLICY);
    // The log servers have no proxy, so nothing on their nodes follows the catalog.
    let roles = Roles {
        leaders: vec![1],
        proxies: vec![1],
        log_servers: vec![2, 3],
        replication: 2,
        ..Roles::all(3)
    };
    let mut cluster = Cluster::new(files.root(), roles);
    let (definition, policy) = (files.path("cluster.toml"), files.path("policy.toml"));
    let (clients, nodes) = (files.path("clients.pem"), files.path("tls/ca.pem"));
    let options = |identity: &str, client_ca: &str| {
        let [certificate, key] = ["pem", "key"].map(|end| files.path(&format!("{identity}.{end}")));
        let identity =
            ["--tls-cert", &certificate, "--tls-key", &key, "--tls-client-ca", client_ca];
        Vec::from_iter(
            [&["--cluster", &definition, "--policy", &policy], &identity[..]]
                .concat()
                .into_iter()
                .map(str::to_owned),
        )
    };
    let shared = cluster.run_to_end(1, &borrowed(&options("tls/node-1", &nodes))).with_code(2);
    assert!(shared.stderr.contains("also signs nodes"), "{shared:?}");
    for id in 1..=3 {
        cluster.start_with(id, &borrowed(&options(&format!("tls/node-{id}"), &clients)));
    }
    (1..=3).for_each(|id| cluster.wait_until_serving(id));

    let connect = async |cluster: &Cluster, name| {
        let mut options = cluster.client_options();
        options.tls.identity = Some(files.identity(name));
        Client::connect(cluster.addresses(), options).await.unwrap()
    };
    run(async {
        let (app, chief) = (connect(&cluster, "app").await, connect(&cluster, "chief").await);
        for round in 0..10 {
            let own = app.create_stream(&format!("app.{round}")).await.unwrap();
            commit(&app, |new| new.append(own, "x")).await.unwrap();
            pull(&app, &[own]).await.unwrap();
            let other = chief.create_stream(&format!("other.{round}")).await.unwrap();
            assert_eq!(pull(&app, &[other]).await.unwrap_err().code(), Code::PermissionDenied);
        }
    });

    // From the clients' CA: a node's name, and the common name of a cluster admin.
    files.sign(&files.clients, "chief", &["node-3", "node-4"]);
    let rest = ["--policy", &policy, "--tls-client-ca", &clients].map(str::to_owned);
    let genuine = [&cluster.join_options(4)[..], &rest].concat();
    let forged = genuine.iter().take(genuine.len() - rest.len());
    let forged = Vec::from_iter(forged.map(|option| option.replace("tls/node-4", "chief")));
    let ended = cluster.run_to_end(4, &borrowed(&forged)).with_code(3);
    assert!(ended.stderr.contains("may not join"), "{ended:?}");
    cluster.start_with(4, &borrowed(&genuine));
    cluster.wait_until_serving(4);
    run(async {
        let joined = connect(&cluster, "tls/node-4").await;
        pull(&joined, &[joined.create_stream("of-a-node").await.unwrap()]).await.unwrap();
    });

    cluster.stop(3);
    let [certificate, key] = ["chief.pem", "chief.key"].map(|file| files.path(file));
    cluster
        .start_with(3, &["--cluster", &definition, "--tls-cert", &certificate, "--tls-key", &key]);
    wait_until(|| cluster.stderr(1).contains("as a node"));
}

#[test]
fn of_the_nodes_ca_only_a_server_certificate_for_a_member_has_full_access() {
    let (files, deployment) = (Files::new(""), Deployment::init(1, &[]));
    let prepend = |file: &str, text: &str| {
        let path = deployment.path(&format!("node-1/{file}"));
        std::fs::write(&path, format!("{text}\n{}", std::fs::read_to_string(&path).unwrap()))
            .unwrap();
    };
    prepend("tls/ca.pem", &files.nodes.pem());
    prepend("policy.toml", "may_join = ['log-*']");
    let mut node = deployment.serve("node-1", &[]);
    node.serving();
    let named = |name: &str| CertificateParams::new([name.to_owned()]).unwrap();
    let member = named("node-1.millrace.invalid");
    let (mut client, mut mail) = (member.clone(), member.clone());
    client.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    mail.subject_alt_names = vec![SanType::Rfc822Name("ann@example.com".try_into().unwrap())];
    for (params, denied) in [
        (member, None),
        (named("web.example.com"), Some("joining node")),
        (client, Some("anonymous")),
        (mail, Some("anonymous")),
    ] {
        files.sign_with(&files.nodes, "peer", params);
        let [certificate, key] = ["peer.pem", "peer.key"].map(|file| files.path(file));
        let ended =
            deployment.cli(&["stream", "list", "--tls-cert", &certificate, "--tls-key", &key]);
        let ended = ended.with_code(denied.map_or(0, |_| 3));
        assert!(ended.stderr.contains(denied.unwrap_or_default()), "{ended:?}");
    }
    let address = unused_address();
    let _ = deployment.cli(&["certificate", "node", &address]).with_code(0);
    let joining = deployment.serve(&format!("join-{}", address.replace(':', "-")), &[]);
    wait_until(|| joining.stderr().contains("may not join the cluster as"));
}

#[test]
fn nodes_with_different_policies_warn() {
    let deployment = Deployment::init(2, &[]);
    let mut nodes = ["node-1", "node-2"].map(|name| deployment.serve(name, &[]));
    nodes.iter_mut().for_each(|node| drop(node.serving()));
    std::fs::write(deployment.path("node-2/policy.toml"), POLICY).unwrap();
    nodes[1].reload();
    wait_until(|| nodes.iter().all(|node| node.stderr().contains("policy_differs")));
}

fn borrowed(options: &[String]) -> Vec<&str> {
    options.iter().map(String::as_str).collect()
}
