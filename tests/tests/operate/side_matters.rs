//! A node keeps running when its stderr blocks or others fill its file system.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tests::{
    Inside, Network, Node, SMALL_FILES, binary, inside, millrace, millrace_with_stdin, wait_until,
};

use crate::ingest::harness::capture;

#[test]
fn a_blocked_stderr_drops_lines_and_counts_them() {
    let directory = tempfile::tempdir().unwrap();
    let at = ["--dir", directory.path().to_str().unwrap()];
    let mut serve = Command::new(binary());
    serve
        .args(["serve", "--listen", "127.0.0.1:0", "--log", "warn,millrace=trace"])
        .args(at)
        .args(SMALL_FILES);
    let mut node = Killed(serve.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    BufReader::new(node.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let _ = millrace(&[&["stream", "create", "s"][..], &at].concat()).with_code(0);
    wait_until(|| {
        let _ = millrace_with_stdin(&[&["append", "s"][..], &at].concat(), &"x\n".repeat(2000))
            .with_code(0);
        let status = millrace(&[&["status", "-o", "json"][..], &at].concat()).one_json();
        status["counters"]["log_lines_dropped"].as_u64().unwrap() > 0
    });
    let mut lines = BufReader::new(node.0.stderr.take().unwrap()).lines();
    assert!(
        lines.any(|line| line.unwrap().contains("lines were dropped while stderr was blocked"))
    );
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn a_node_starts_on_a_full_file_system_after_a_kill_and_after_a_stop() {
    if inside() == Inside::Done {
        return;
    }
    let (_network, directory) = (Network::new(0), tempfile::tempdir().unwrap());
    let mount = Mount::new(directory.path(), &["-t", "tmpfs", "-o", "size=64m", "small"]);
    let options = [SMALL_FILES, &["--reserve-free-bytes", "4000000"]].concat();
    let mut node = Node::start(&mount.0, &options);
    let _ = node.cli(&["stream", "create", "s"]);
    let _ = node.cli(&["append", "s", "kept"]);
    node.kill();
    mount.fill();
    node.start_again();
    assert_eq!(node.cli(&["pull", "s"]).json().len(), 1);
    node.stop();
    mount.fill();
    assert_eq!(Node::start(&mount.0, &options).cli(&["pull", "s"]).json().len(), 1);
}

#[test]
#[cfg_attr(not(feature = "root"), ignore = "needs root")]
fn an_ingester_waits_while_the_file_system_is_full() {
    if inside() == Inside::Done {
        return;
    }
    let (_network, directory) = (Network::new(0), tempfile::tempdir().unwrap());
    let mount = Mount::new(directory.path(), &["-t", "tmpfs", "-o", "size=64m", "small"]);
    let node = Node::start(&mount.0, &[SMALL_FILES, &["--reserve-free-bytes", "4000000"]].concat());
    let mut ingest = Command::new(binary());
    ingest.args(["ingest", "wal2json", "-", "--dir"]).arg(&mount.0);
    let mut ingester = Killed(ingest.stdin(Stdio::piped()).spawn().unwrap());
    let mut input = ingester.0.stdin.take().unwrap();
    input.write_all(capture([1]).as_bytes()).unwrap();
    wait_until(|| node.cli(&["stream", "list"]).json().iter().any(|of| of["name"] == "public.t"));
    mount.fill();
    let rows = capture(2..=200).replace(r#""n""#, &format!("{:?}", "n".repeat(100_000)));
    std::thread::spawn(move || input.write_all(rows.as_bytes()));
    wait_until(|| node.stderr().contains("disk_full"));
    // Longer than the retries of one request.
    std::thread::sleep(std::time::Duration::from_secs(3));
    fs::remove_file(mount.0.join("other")).unwrap();
    assert!(ingester.0.wait().unwrap().success());
    assert_eq!(node.cli(&["stream", "describe", "public.t"]).one_json()["next_offset"], 200);
}

#[test]
#[cfg_attr(not(feature = "btrfs"), ignore = "needs root and btrfs")]
fn a_node_on_btrfs_waits_for_space_when_a_snapshot_shares_its_segments() {
    if inside() == Inside::Done {
        return;
    }
    let (_network, directory) = (Network::new(0), tempfile::tempdir().unwrap());
    let image = directory.path().join("image");
    File::create(&image).unwrap().set_len(300 << 20).unwrap();
    run("mkfs.btrfs", &["-q", image.to_str().unwrap()]);
    let mount = Mount::new(directory.path(), &["-o", "loop", image.to_str().unwrap()]);
    let node = Node::start(
        &mount.0.join("node"),
        &[SMALL_FILES, &["--reserve-free-bytes", "4000000"]].concat(),
    );
    wait_until(|| node.stderr().contains("copy_on_write_storage"));
    let _ = node.cli(&["stream", "create", "s"]);
    let (from, to) = (mount.0.to_str().unwrap(), mount.0.join("snapshot"));
    run("btrfs", &["-q", "subvolume", "snapshot", from, to.to_str().unwrap()]);
    mount.fill();

    let value = "x".repeat(100_000);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            (0..20).take_while(|_| node.try_cli(&["append", "s", &value]).code == Some(0)).count()
        });
        // Not even the empty batches of an idle proxy find space. The node's stderr is on that disk too.
        wait_until(|| {
            let status = node.cli(&["status"]).json().remove(0);
            status["log"]["state"] == "full" && status["serving"] == false
        });
        fs::remove_file(mount.0.join("other")).unwrap();
        run("btrfs", &["-q", "filesystem", "sync", from]);
        let acknowledged = writer.join().unwrap();
        wait_until(|| node.try_cli(&["append", "s", "last"]).code == Some(0));
        // The append that failed may have committed.
        let count = node.cli(&["pull", "s"]).json().len();
        assert!(
            (acknowledged + 1..=acknowledged + 2).contains(&count),
            "{count} of {acknowledged}"
        );
    });
    node.stop();
}

struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// A file system in the test's own mount namespace.
struct Mount(PathBuf);

impl Mount {
    fn new(parent: &Path, arguments: &[&str]) -> Self {
        let path = parent.join("mount");
        fs::create_dir(&path).unwrap();
        run("mount", &[arguments, &[path.to_str().unwrap()]].concat());
        Self(path)
    }

    /// Writes another file until not a page is left.
    fn fill(&self) {
        let mut other =
            File::options().create(true).append(true).open(self.0.join("other")).unwrap();
        for bytes in [1 << 20, 1 << 20, 4096, 4096] {
            while other.write_all(&vec![1; bytes]).is_ok() {}
            let _full = other.sync_all();
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        run("umount", &["--lazy", self.0.to_str().unwrap()]);
    }
}

fn run(program: &str, arguments: &[&str]) {
    let status = Command::new(program).args(arguments).stdout(Stdio::null()).status().unwrap();
    assert!(status.success(), "{program} {arguments:?}: {status}");
}
