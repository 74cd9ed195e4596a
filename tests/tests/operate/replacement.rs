//! Hosts, volumes and the register are replaced under a running cluster.

use std::fs;

use tests::wait_until;

use crate::operate::deployment::{Deployment, Process, unused_address};

#[test]
fn all_hosts_are_replaced_and_the_new_ones_survive_an_emptied_volume_and_a_full_restart() {
    let deployment = Deployment::init(3, &["--api-port", "17080"]);
    let mut nodes = start(&deployment);
    let addresses = [(); 3].map(|()| unused_address());
    let serve = |index: usize| deployment.serve(&directory(&addresses[index]), &[]);
    for (index, address) in addresses.iter().enumerate() {
        let old = (index + 1).to_string();
        let _ =
            deployment.cli(&["certificate", "node", &format!("{address}=rack {old}")]).with_code(0);
        let mut new = serve(index);
        assert_eq!(new.serving()["api"], address.replace(":17070", ":17080"));
        let _ = deployment.cli(&["node", "remove", &old, "--wait", "60"]).with_code(0);
        nodes[index] = new;
    }

    let [first, second, third] = nodes;
    drop(first);
    fs::remove_dir_all(deployment.path(&format!("{}/data", directory(&addresses[0])))).unwrap();
    let first = serve(0);
    wait_until(|| deployment.status(&addresses[0])["ready"] == true);
    drop(second);
    let _ = deployment.cli(&["append", "s", "second"]).with_code(0);

    drop((first, third));
    let _nodes = [0, 1, 2].map(serve);
    wait_until(|| {
        let health = &deployment.status(&addresses[1])["health"];
        health["verdict"] == "healthy" && health["tolerates"]["nodes"] == 1
    });
    assert_eq!(deployment.cli(&["pull", "s"]).with_code(0).json().len(), 2);
}

#[test]
fn a_new_node_with_another_name_or_register_in_its_cluster_file_is_refused() {
    let deployment = Deployment::init(3, &[]);
    let _nodes = start(&deployment);
    let address = unused_address();
    let _ = deployment.cli(&["certificate", "node", &address]).with_code(0);
    let path = |file| deployment.path(&format!("{}/{file}", directory(&address)));
    let text = fs::read_to_string(path("cluster.toml")).unwrap();
    for (right, wrong, code) in [
        ("cluster = \"", "cluster = \"x", "wrong_cluster"),
        ("/register\"", "/other\"", "cluster_conflict"),
    ] {
        assert!(text.contains(right), "{text}");
        fs::write(path("cluster.toml"), text.replace(right, wrong)).unwrap();
        let node = deployment.serve(&directory(&address), &[]);
        wait_until(|| node.stderr().contains(code));
    }
    fs::write(path("cluster.toml"), text).unwrap();
    let _node = deployment.serve(&directory(&address), &[]);
    wait_until(|| deployment.status(&address)["ready"] == true);
}

#[test]
fn a_register_that_goes_back_is_repaired_before_the_next_failure() {
    let deployment = Deployment::init(3, &[]);
    let [first, second, third] = start(&deployment);
    let register = deployment.path("../register");
    let old = fs::read(&register).unwrap();
    drop(third);
    let _ = deployment.cli(&["append", "s", "second"]).with_code(0);
    let third = deployment.serve("node-3", &[]);
    wait_until(|| deployment.status(&deployment.addresses[2])["ready"] == true);
    fs::write(&register, old).unwrap();
    wait_until(|| {
        [&first, &second, &third].iter().any(|node| node.stderr().contains("register_repaired"))
    });
    drop(first);
    let _ = deployment.cli(&["append", "s", "third"]).with_code(0);
    assert_eq!(deployment.cli(&["pull", "s"]).with_code(0).json().len(), 3);
}

#[test]
fn a_new_node_inherits_settings_files_and_names_and_a_renewal_keeps_the_names() {
    let options = ["--kafka-port", "19092", "--archive", "s3://b/p", "--extra-name", "lb.example"];
    let deployment = Deployment::init(1, &options);
    let config = deployment.path("node-1/millrace.toml");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(config, format!("kafka_users = 'users'\n{text}watch_ms = 70\n")).unwrap();
    fs::write(deployment.path("node-1/users"), "# none").unwrap();
    let address = deployment.addresses[0].replace(":17070", ":17071");
    let _ = deployment.cli(&["certificate", "node", &address]).with_code(0);
    let _ = deployment.cli(&["certificate", "node", &address, "--renew"]).with_code(0);

    let path = |file| deployment.path(&format!("{}/{file}", directory(&address)));
    let text = fs::read_to_string(path("millrace.toml")).unwrap();
    for part in [":19093", "s3://b/p", "either", "watch_ms = 70"] {
        assert!(text.contains(part), "{part} is not in {text}");
    }
    assert_eq!(fs::read(path("users")).unwrap(), b"# none");
    let chain = common::transport::tls::certificates(path("tls/node.pem").as_ref()).unwrap();
    rustls::client::verify_server_name(
        &(&chain[0]).try_into().unwrap(),
        &"lb.example".try_into().unwrap(),
    )
    .unwrap();
}

fn start(deployment: &Deployment) -> [Process; 3] {
    let nodes = ["node-1", "node-2", "node-3"].map(|name| deployment.serve(name, &[]));
    wait_until(|| {
        deployment.addresses.iter().all(|address| deployment.status(address)["ready"] == true)
    });
    let _ = deployment.cli(&["stream", "create", "s"]).with_code(0);
    let _ = deployment.cli(&["append", "s", "first"]).with_code(0);
    nodes
}

fn directory(address: &str) -> String {
    format!("join-{}", address.replace(':', "-"))
}
