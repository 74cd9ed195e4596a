//! Disks, registers and addresses of other clusters, and the commands for deliberate copies and moves.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tempfile::TempDir;
use tests::{Cluster, Ended, Roles, Site, TINY_FILES, copy, millrace};

const ALL: [u64; 3] = [1, 2, 3];

#[test]
fn a_node_on_the_disk_of_another_cluster_halts_and_the_others_go_on() {
    // n2 learns it from the register, and n3, which has none, from the leader.
    let roles = Roles { leaders: vec![1, 2], ..Roles::all(3) };
    let mut production = Rig::new(roles.clone(), None).with_record("production");
    let mut staging = Rig::new(roles, None).with_record("staging");
    let ids = [production.id(1), staging.id(1)];
    assert_ne!(ids[0], ids[1]);
    staging.kill_all();
    for node in [2, 3] {
        production.nodes.kill(node);
        let log = production.nodes.node_directory(node).join("log");
        fs::rename(&log, log.with_extension("own")).unwrap();
        copy(&staging.nodes.node_directory(node).join("log"), &log);
        let halted = production.run(node).with_code(5);
        for word in ["foreign_log", &ids[0], &ids[1]] {
            assert!(halted.stderr.contains(word), "{halted:?}");
        }
        production.append("later");
        fs::remove_dir_all(&log).unwrap();
        fs::rename(log.with_extension("own"), log).unwrap();
        production.start(&[node]);
    }
    assert_eq!(production.values(), ["production", "later", "later"]);

    production.kill_all();
    let mixed = [production.nodes.node_directory(1), staging.nodes.node_directory(2)];
    assert_refused(production.offline("recover", &mixed), "foreign_log");
    assert_refused(production.offline("recover", &staging.directories()), "identity_clash");
}

#[test]
fn a_joined_node_is_not_displaced_by_a_foreign_disk_or_by_its_own_copy() {
    let [mut production, mut staging] = ["production", "staging"].map(|value| {
        let mut rig = Rig::new(Roles::all(3), None).with_record(value);
        rig.nodes.start_joining(4);
        rig.nodes.wait_until_serving(4);
        rig.nodes.kill(4);
        rig
    });
    staging.kill_all();
    let copied = production.root.path().join("copy");
    copy(&production.nodes.node_directory(4), &copied);
    production.nodes.start_joining(4);
    production.ready(4);
    let leader = production.nodes.leader(1);
    production.nodes.wait_for(leader, "it hears n4", |status| {
        status["connectivity"]["unreachable"] == json!([])
    });
    let options = production.nodes.join_options(5);
    let options = Vec::from_iter(options.iter().map(String::as_str));
    for (disk, code) in
        [(staging.nodes.node_directory(4), "wrong_cluster"), (copied, "identity_clash")]
    {
        fs::rename(disk, production.nodes.node_directory(5)).unwrap();
        assert_refused(production.nodes.run_to_end(5, &options), code);
        fs::remove_dir_all(production.nodes.node_directory(5)).unwrap();
    }
    let status = production.ready(1);
    assert_eq!(status["cluster"]["nodes"].as_array().unwrap().len(), 3);
    assert_eq!(Cluster::link(&status, 4)["address"], production.nodes.address(4));
}

#[test]
fn a_foreign_disk_does_not_become_a_member_where_a_policy_hides_the_status() {
    let mut staging = Rig::new(Roles::all(3), None).with_record("staging");
    staging.nodes.start_joining(4);
    staging.nodes.wait_until_serving(4);
    staging.nodes.kill(4);
    staging.kill_all();
    let mut production = Rig::new(Roles::all(3), None);
    let policy = production.root.path().join("policy.toml");
    fs::write(&policy, "[principals.anonymous]\ncluster_admin = true").unwrap();
    for node in ALL {
        let options = ["--policy", text(&policy), "--hold-feature-level=4"];
        production.nodes.start_with_more(node, &options);
    }
    for node in ALL {
        let has_id = |status: &Value| status["identity"]["cluster_id"].is_string();
        production.nodes.wait_for(node, "it has an id", has_id);
    }
    fs::rename(staging.nodes.node_directory(4), production.nodes.node_directory(4)).unwrap();
    let options = production.nodes.join_options(4);
    let options = Vec::from_iter(options.iter().map(String::as_str));
    assert_refused(production.nodes.run_to_end(4, &options), "wrong_cluster");
    assert_eq!(production.nodes.cli(&["node", "list"]).json().len(), 3);
}

#[test]
fn a_node_whose_address_was_taken_is_neither_listed_as_serving_nor_missed_after_a_rebuild() {
    let mut rig = Rig::new(Roles::all(3), None).with_record("one");
    let joined = rig.nodes.node_directory(4);
    rig.nodes.start_joining(4);
    rig.nodes.wait_until_serving(4);
    rig.nodes.kill(4);
    fs::remove_dir_all(&joined).unwrap();
    rig.nodes.start_joining(4);
    assert_eq!(rig.ready(4)["node"], "n5");
    assert_eq!(rig.nodes.cli(&["node", "list"]).json()[3]["state"], "unreachable");

    rig.kill_all();
    rig.nodes.kill(4);
    fs::remove_file(rig.register()).unwrap();
    let _ = rig.offline("recover", &[&rig.directories()[..], &[joined]].concat()).with_code(0);
    // Alone, it starts with the nodes that it remembers.
    rig.nodes.start_joining(4);
    rig.nodes.wait_for(4, "it runs", |status| status["node"] == "n5");
    rig.start(&ALL);
    rig.ready(4);
    rig.nodes.wait_for(1, "no link is broken", |status| {
        ["unreachable", "broken_links"].iter().all(|key| status["connectivity"][key] == json!([]))
    });
}

#[test]
fn a_copy_with_the_register_of_the_original_is_refused_by_every_command() {
    let mut production = Rig::new(Roles::all(3), None).with_record("one");
    production.kill_all();
    let staging = production.copied(Some(&production.register()));
    let before = fs::read(production.register()).unwrap();
    ALL.into_iter().for_each(|node| assert_refused(staging.run(node), "cluster_copy"));
    assert_refused(staging.offline("recover", &staging.directories()), "cluster_copy");
    assert_refused(staging.offline("fork", &staging.directories()), "fork_register");
    assert!(fs::read(production.register()).unwrap() == before, "the register has changed");

    production.start(&ALL);
    assert_refused(staging.offline("move", &[]), "move_running");
    production.append("two");
    assert_eq!(production.values(), ["one", "two"]);
}

#[test]
fn a_fork_never_owns_the_archive_of_its_original_and_can_transfer_its_own() {
    let mut production = Rig::new(Roles::all(3), None).with_record("shared");
    let locations = ["old", "new"].map(|name| production.root.path().join(name));
    let [old, new] = locations.each_ref().map(|path| text(path));
    production.kill_all();
    production.start_with_archive(old);
    production.append_and_archive();
    production.kill_all();
    let mut staging = production.copied(None);
    let _ = staging.offline("fork", &staging.directories()).with_code(0);
    staging.start_with_archive(old);
    staging.transfer(old);
    // An error after the restart is newer than the transfer.
    staging.kill_all();
    staging.start_with_archive(old);
    staging.wait_for_problem("cannot be transferred");
    staging.kill_all();

    let _ = millrace(&["archive", "fork", old, new]).with_code(0);
    staging.start_with_archive(new);
    staging.append_and_archive();
    staging.kill_all();
    fs::remove_file(staging.register()).unwrap();
    let _ = staging.offline("recover", &staging.directories()).with_code(0);
    staging.start_with_archive(new);
    staging.transfer(new);
    staging.append_and_archive();
    staging.kill_all();
    production.start_with_archive(old);
    production.transfer(old);
    production.append_and_archive();
}

#[test]
fn a_forked_copy_is_a_new_cluster_also_if_its_directories_are_on_several_hosts() {
    let mut production = Rig::new(Roles::all(3), None).with_record("shared");
    let original = production.id(1);
    production.kill_all();
    let mut staging = production.copied(None);
    assert_refused(staging.run(1), "cluster_copy");
    fs::write(staging.nodes.definition(), staging.nodes.definition_text("staging", "tls")).unwrap();

    let [first, second, remote] = staging.directories();
    let summary = staging.root.path().join("summary");
    let summarize = ["cluster", "recover", "--dry-run", "-o=json", "--dir", text(&remote)];
    fs::write(&summary, format!("\u{feff}{}", millrace(&summarize).with_code(0).stdout)).unwrap();
    let report = staging.offline("fork", &[first, second, summary]).with_code(0).one_json();
    let repeated = staging.offline("fork", &[remote]).with_code(0).one_json();
    assert_eq!(report["cluster_id"], repeated["cluster_id"]);

    staging.start(&ALL);
    assert_eq!(report["cluster_id"], staging.id(3));
    assert_ne!(staging.id(3), original);
    staging.append("own");
    assert_eq!(staging.values(), ["shared", "own"]);
    assert_refused(staging.offline("fork", &production.directories()), "fork_register");

    staging.kill_all();
    for rig in [production, staging] {
        fs::remove_file(rig.register()).unwrap();
        let _ = rig.offline("recover", &rig.directories()).with_code(0);
        assert_refused(rig.offline("fork", &rig.directories()), "fork_register");
    }
}

#[test]
fn one_node_moves_by_itself_and_all_nodes_with_a_command() {
    let mut old = Rig::new(Roles::all(3), None).with_record("one");
    let id = old.id(1);
    old.kill_all();
    let mut new = old.copied(Some(&old.register()));
    let moved = new.offline("move", &[]).with_code(0).one_json();
    assert_eq!(moved["moved"], json!(["n1", "n2", "n3"]));
    assert_refused(old.run(1), "cluster_copy");
    new.start(&ALL);

    new.kill_all();
    new.nodes.change_address(1);
    new.start(&ALL);
    new.append("two");
    assert_eq!((new.id(1), new.values()), (id, vec![json!("one"), json!("two")]));
}

#[test]
fn serving_nodes_report_the_register_of_another_cluster_and_leave_it_alone() {
    let production = Rig::new(Roles::all(3), None).with_record("one");
    let mut other = Rig::new(Roles::all(3), None).with_record("other");
    other.kill_all();
    let foreign = fs::read(other.register()).unwrap();
    fs::rename(other.register(), production.register()).unwrap();
    for node in ALL {
        let status = production.nodes.wait_for(node, "it refuses", |status| {
            status["identity"]["register_refusal"].is_string()
        });
        assert!(status["health"]["problems"].to_string().contains("register_refused"));
        assert_eq!(status["health"]["tolerates"]["nodes"], 0);
    }
    assert!(fs::read(production.register()).unwrap() == foreign, "the register has changed");
}

#[test]
fn a_register_that_is_rebuilt_without_one_node_keeps_the_id_and_the_settings() {
    let mut rig = Rig::new(Roles { replication: 3, ..Roles::all(3) }, None).with_record("one");
    let configure = ["cluster", "configure", "--min-replicas=2", "--resolvers=2"];
    let _ = rig.nodes.cli(&configure).with_code(0);
    let identity = |status: Value| {
        let resolvers = status["plan"]["resolvers"].as_array().unwrap().len();
        (status["identity"].clone(), status["plan"]["min_replicas"].clone(), resolvers)
    };
    let before = identity(rig.ready(2));
    rig.kill_all();
    fs::remove_file(rig.register()).unwrap();
    let _ = rig.offline("recover --accept-loss", &rig.directories()[1..]).with_code(0);
    rig.start(&[2, 3]);
    assert_eq!(identity(rig.ready(2)), before);
    rig.nodes.kill(3);
    rig.nodes.wait_for(2, "it refuses commits", |status| status["replica_shortage"].is_string());
}

#[test]
fn the_feature_level_waits_for_a_node_that_holds_it_even_while_that_is_stopped() {
    let mut rig = Rig::new(Roles { leaders: vec![1], ..Roles::all(3) }, None);
    rig.nodes.start_with_more(3, &["--hold-feature-level=4"]);
    rig.start(&[1, 2]);
    let assert_level = |rig: &Rig, obstacles: &[&str], level: u64, format: &str| {
        rig.nodes.wait_for(1, "the level", |status| {
            status["identity"]["feature_level_waits_for"] == json!(obstacles)
                && status["identity"]["feature_level"] == level
        });
        let identity = fs::read_to_string(rig.nodes.node_directory(1).join("identity")).unwrap();
        assert_eq!(identity.lines().next(), Some(format));
    };
    assert_level(&rig, &["n3 holds it at 4"], 4, "millrace 1");
    rig.nodes.kill(3);
    assert_level(&rig, &["n3 is not running"], 4, "millrace 1");
    rig.start(&[3]);
    assert_level(&rig, &[], 5, "millrace 2");

    rig.nodes.kill(3);
    rig.nodes.start_with_more(3, &["--hold-feature-level=4"]);
    rig.wait_for_problem("n3 holds feature level 4, but the cluster has 5");
}

#[test]
fn a_shorter_grace_period_applies_only_once_all_nodes_have_it() {
    // n1 has the first proxy, so it archives.
    let mut rig = Rig::new(Roles::all(3), None);
    let archive = rig.root.path().join("archive");
    let start = |rig: &mut Rig, node, grace| {
        let options = ["--archive-interval=100ms", "--retention-seconds=1", "--archive"];
        let more = [text(&archive), "--archive-purge-interval", grace];
        rig.nodes.start_with_more(node, &[options, more].concat());
    };
    [(1, "100ms"), (2, "100ms"), (3, "7d")]
        .into_iter()
        .for_each(|(node, grace)| start(&mut rig, node, grace));
    rig.wait_for_problem("604800000 on n3, the cluster's record");
    let _ = rig.nodes.cli(&["stream", "create", "s"]).with_code(0);
    let version = rig.append("deleted");
    let archived = |status: &Value, key: &str| status["archive"][key].as_u64().unwrap();
    rig.nodes.wait_for(1, "it is archived", |status| archived(status, "version") >= version);
    let _ = rig.nodes.cli(&["stream", "trim", "s", &format!("--through={version}")]).with_code(0);

    rig.nodes.kill(3);
    rig.wait_for_problem("604800000 on the cluster's record");
    let first = archived(&rig.ready(1), "manifest");
    rig.nodes.wait_for(1, "many short periods", |status| archived(status, "manifest") > first + 20);
    let restore = || {
        let target = tempfile::tempdir().unwrap();
        let to = format!("--to-version={version}");
        millrace(&["restore", text(&archive), &to, "--dir", text(target.path())])
    };
    let _ = restore().with_code(0);
    start(&mut rig, 3, "100ms");
    tests::wait_until(|| {
        // A restore holds the archive, so the purge needs time between two.
        let last = archived(&rig.ready(1), "manifest");
        rig.nodes.wait_for(1, "a purge", |status| archived(status, "manifest") > last + 5);
        restore().stderr.contains("restore_gap")
    });
}

/// A cluster with the stream `s`.
struct Rig {
    nodes: Cluster,
    root: TempDir,
}

impl Rig {
    fn new(roles: Roles, register: Option<&Path>) -> Self {
        let root = tempfile::tempdir().unwrap();
        let mut site = Site::loopback(root.path(), roles.nodes);
        site.options = TINY_FILES.iter().map(|option| (*option).to_owned()).collect();
        site.register = register.map_or(site.register, |path| format!("file://{}", text(path)));
        Self { nodes: Cluster::at(root.path(), roles, site), root }
    }

    fn with_record(mut self, value: &str) -> Self {
        self.start(&ALL);
        let _ = self.nodes.cli(&["stream", "create", "s"]).with_code(0);
        self.append(value);
        self
    }

    /// The same data at other addresses, with another CA.
    fn copied(&self, register: Option<&Path>) -> Self {
        let other = Self::new(Roles::all(3), register);
        self.directories().iter().zip(other.directories()).for_each(|(from, to)| copy(from, &to));
        other
    }

    fn start(&mut self, nodes: &[u64]) {
        nodes.iter().for_each(|node| self.nodes.start(*node));
        nodes.iter().for_each(|node| drop(self.ready(*node)));
    }

    fn start_with_archive(&mut self, location: &str) {
        let options = ["--archive", location, "--archive-interval=200ms"];
        ALL.into_iter().for_each(|node| self.nodes.start_with_more(node, &options));
        ALL.into_iter().for_each(|node| drop(self.ready(node)));
    }

    fn append_and_archive(&self) {
        let version = Some(self.append("archived"));
        self.nodes.wait_for(1, "it is archived", |status| {
            status["archive"]["version"].as_u64() >= version
        });
    }

    fn transfer(&self, location: &str) {
        let id = self.ready(1)["archive"]["directory_id"].take();
        let _ =
            millrace(&["archive", "transfer", location, "--to", id.as_str().unwrap()]).with_code(0);
    }

    fn kill_all(&mut self) {
        ALL.into_iter().for_each(|node| self.nodes.freeze(node));
        ALL.into_iter().for_each(|node| self.nodes.kill(node));
    }

    fn ready(&self, node: u64) -> Value {
        self.nodes.wait_for(node, "it is ready", |status| status["ready"] == true)
    }

    fn wait_for_problem(&self, what: &str) {
        self.nodes
            .wait_for(1, what, |status| status["health"]["problems"].to_string().contains(what));
    }

    fn id(&self, node: u64) -> String {
        self.ready(node)["identity"]["cluster_id"].as_str().unwrap().to_owned()
    }

    fn run(&self, node: u64) -> Ended {
        self.nodes.run_to_end(node, &["--cluster", text(&self.nodes.definition())])
    }

    fn offline(&self, command: &str, directories: &[PathBuf]) -> Ended {
        let definition = self.nodes.definition();
        let mut arguments = Vec::from_iter(["cluster"].into_iter().chain(command.split(' ')));
        arguments.extend(["-o=json", "--cluster", text(&definition)]);
        arguments.extend(directories.iter().flat_map(|directory| ["--dir", text(directory)]));
        millrace(&arguments)
    }

    fn append(&self, value: &str) -> u64 {
        self.nodes.cli(&["append", "s", value]).with_code(0).one_json()["version"].as_u64().unwrap()
    }

    fn values(&self) -> Vec<Value> {
        let records = self.nodes.cli(&["pull", "s"]).with_code(0).json();
        records.iter().map(|record| record["value"].clone()).collect()
    }

    fn directories(&self) -> [PathBuf; 3] {
        ALL.map(|node| self.nodes.node_directory(node))
    }

    fn register(&self) -> PathBuf {
        self.root.path().join("register")
    }
}

#[track_caller]
fn assert_refused(ended: Ended, code: &str) {
    assert!(ended.code == Some(3) && ended.stderr.contains(code), "{ended:?}");
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}
