//! `cluster init` and `certificate`: from nothing to a secured cluster.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use common::transport::tls::{Voucher, certificates};
use tests::millrace;

use crate::operate::deployment::{Deployment, get, https, unused_address};

/// Every file's contents and mode, by its path.
fn tree(directory: &Path) -> BTreeMap<PathBuf, (Vec<u8>, u32)> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.append(&mut tree(&path));
        } else {
            let mode = path.metadata().unwrap().permissions().mode() & 0o777;
            files.insert(path.clone(), (fs::read(&path).unwrap(), mode));
        }
    }
    files
}

#[test]
fn three_nodes_and_a_joining_one_run_from_their_own_directories() {
    let deployment = Deployment::init(3, &["--name", "blue"]);
    let hosts = tempfile::tempdir().unwrap();
    // Nothing outside a node's directory is within reach of its relative paths.
    let move_and_serve = |from: &str, name: &str| {
        let to = hosts.path().join(name);
        fs::rename(deployment.path(from), &to).unwrap();
        deployment.serve(to.to_str().unwrap(), &[])
    };
    let mut nodes = ["node-1", "node-2", "node-3"].map(|name| move_and_serve(name, name));
    for (node, address) in nodes.iter_mut().zip(&deployment.addresses) {
        assert_eq!(node.serving()["serving"], **address);
        assert!(!node.stderr().contains("setting_ignored"), "{}", node.stderr());
    }
    let _ = deployment.cli(&["stream", "create", "orders"]).with_code(0);
    let _ = deployment.cli_in("clients/admin", &["append", "orders", "first"]).with_code(0);

    let address = unused_address();
    let spec = format!("{address}=rack 4");
    let issued = deployment.cli(&["certificate", "node", &spec]).with_code(0).one_json();
    let mut joining = move_and_serve(issued["dir"].as_str().unwrap(), "joining");
    assert_eq!(joining.serving()["serving"], *address);
    let listed = deployment.cli(&["node", "list"]).with_code(0).stdout;
    assert!(listed.contains("rack 4") && listed.contains(&address), "{listed}");
    assert_eq!(deployment.cli(&["pull", "orders"]).with_code(0).json().len(), 1);
}

#[test]
fn one_node_refuses_a_client_until_the_policy_names_it() {
    let deployment = Deployment::init(1, &["--kafka-port", "17092"]);
    let address = &deployment.addresses[0];
    let mut node = deployment.serve("node-1", &[]);
    assert_eq!(node.serving()["kafka"], address.replace(":17070", ":17092"));
    let _ = deployment.cli(&["stream", "create", "orders"]).with_code(0);
    let _ = deployment.cli(&["certificate", "client", "shop"]).with_code(0);
    let append = || deployment.cli_in("clients/shop", &["append", "orders", "x"]);
    assert!(append().with_code(3).stderr.contains("permission_denied"));
    let ca = deployment.path("tls/ca.pem");
    let _ = millrace(&["status", "--connect", address, "--tls-ca", &ca, "--connect-seconds", "1"])
        .with_code(4);
    assert!(
        get(deployment.tcp(&https(address), None), "/readyz").unwrap().starts_with("HTTP/1.1 ")
    );

    let policy = deployment.path("node-1/policy.toml");
    let granted = fs::read_to_string(&policy).unwrap() + "[principals.shop]\nwrite = ['orders']\n";
    for text in [granted.as_str(), "[principals"] {
        fs::write(&policy, text).unwrap();
        node.reload();
        let _ = append().with_code(0);
    }
    tests::wait_until(|| node.stderr().contains("bad_policy"));

    let certificate = deployment.path("clients/shop/client.pem");
    let before = fs::read(&certificate).unwrap();
    let _ = deployment.cli(&["certificate", "client", "shop", "--renew"]).with_code(0);
    assert_ne!(fs::read(&certificate).unwrap(), before);
    let _ = append().with_code(0);
}

#[test]
fn keys_are_private_and_no_client_certificate_makes_a_node() {
    let deployment = Deployment::init(2, &[]);
    let name = "node-1.millrace.invalid";
    let _ = deployment.cli(&["certificate", "client", name]).with_code(0);
    let files = tree(deployment.path("").as_ref());
    let keys = files
        .iter()
        .filter(|(_, (bytes, _))| String::from_utf8_lossy(bytes).contains("PRIVATE KEY"));
    let keys: BTreeMap<&Vec<u8>, u32> = keys.map(|(_, (bytes, mode))| (bytes, *mode)).collect();
    // Two CAs, two nodes and two clients, and no copy of any.
    assert_eq!(Vec::from_iter(keys.values().copied()), [0o600; 6]);
    assert_eq!(files.values().filter(|(bytes, _)| keys.contains_key(bytes)).count(), 6);

    let voucher = Voucher::open(deployment.path("node-2/tls/ca.pem").as_ref()).unwrap();
    let is_node_1 = |path: &str| {
        voucher.vouch(&certificates(deployment.path(path).as_ref()).unwrap(), name).is_ok()
    };
    let holders =
        ["node-1/tls/node.pem", "node-2/tls/node.pem", &format!("clients/{name}/client.pem")];
    assert_eq!(holders.map(is_node_1), [true, false, false]);
}

#[test]
fn a_mistake_is_refused_and_nothing_is_written_or_overwritten() {
    let deployment = Deployment::init(1, &[]);
    let root = PathBuf::from(deployment.path(".."));
    let before = tree(&root);
    let node = format!("certificate node {}", deployment.addresses[0]);
    for (directory, command, expected) in [
        ("", "cluster init --register file:///r a:1", "directory_exists"),
        ("", "certificate client admin", "use --renew"),
        ("", &node, "use --renew"),
        ("", &format!("{node}=other"), "has the label \"rack 1\""),
        ("", "certificate client nobody --renew", "certificate_key"),
        ("", "certificate client ../tls", "a name has 1 to 64"),
        ("", "certificate client a --days 0", "--days"),
        ("node-1", "certificate client a", "certificate_ca"),
        ("new", "cluster init --register file:///r a:1 b:1", "a file register serves one host"),
        ("new", "cluster init --register file a:1", "cluster_register"),
        ("new", "cluster init --register postgres://db/log a:1 a:1", "cluster_node_address"),
        (
            "new",
            "cluster init --register postgres://db/log a:1 --replication 2",
            "cluster_replication",
        ),
        (
            "new",
            "cluster init --register file:///r a:1 a:2 --data-dir /d",
            "cannot share --data-dir",
        ),
        ("new", "cluster init --register file:///r a:1 --kafka-port 1", "kafka_address"),
        ("new", "cluster init --register file:///r a:1 --kafka-port 1001", "kafka_address"),
        ("new", "cluster init --register file:///r a:1 a:1001", "listen_address"),
        ("new", "cluster init --register file:///r a:65000", "listen_address"),
        ("new", "cluster init --register file:///r a", "expected HOST:PORT"),
        ("new", "cluster init --register file:///r ../a:1", "expected HOST:PORT"),
        ("new", "cluster init --register file:///r 0.0.0.0:1", "at which others reach"),
    ] {
        let said =
            deployment.cli_in(directory, &Vec::from_iter(command.split(' '))).with_code(2).stderr;
        assert!(said.contains(expected), "{command}: {said}");
    }
    assert_eq!(tree(&root), before);
}

#[test]
fn the_registers_password_reaches_nodes_but_not_clients() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("password"), "secret\n").unwrap();
    let (blue, password) = (path("blue"), path("password"));
    let register = ["--register", "postgres://db/log", "--register-password-file", &password];
    let _ = millrace(&[&["cluster", "init", "--dir", &blue, "log1:7070"], &register[..]].concat())
        .with_code(0);
    let _ = millrace(&["certificate", "node", "[::1]:7070", "--dir", &blue]).with_code(0);
    let files =
        tree(blue.as_ref()).into_iter().filter(|(_, file)| *file == (b"secret\n".to_vec(), 0o600));
    let expected = [
        "blue/join---1-7070/register/password",
        "blue/node-1/register/password",
        "blue/register/password",
    ]
    .map(|name| PathBuf::from(path(name)));
    assert_eq!(Vec::from_iter(files.map(|(path, _)| path)), expected);
    // `serve` accepts the file, and looks for the password where it was copied.
    fs::remove_file(&expected[1]).unwrap();
    let config = path("blue/node-1/millrace.toml");
    let said = millrace(&["serve", "--config", &config]).with_code(2).stderr;
    assert!(said.contains(&format!("register_password: {}", expected[1].display())), "{said}");
}
