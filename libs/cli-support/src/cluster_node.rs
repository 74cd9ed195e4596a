//! Starts and stops the processes of a local cluster.

use std::fs::OpenOptions;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::mpsc;

use crate::child::serve_command;
use crate::layout::{DEFINITION_FILE, log_file, node_directory};
use crate::output::complain;

/// How long nodes are given to stop.
const STOP_PATIENCE: Duration = Duration::from_secs(15);

/// A node of ours.
pub struct Running {
    /// The node id.
    pub id: u64,
    /// The process.
    pub child: Child,
    /// The exit status, once the process has been reaped.
    pub ended: Option<ExitStatus>,
}

/// Starts a node, which tells its id when it serves.
///
/// # Errors
/// When there is no process for it.
pub fn start(
    knobs: &[String],
    directory: &Path,
    id: u64,
    lines: mpsc::UnboundedSender<u64>,
) -> Result<Running> {
    start_with(knobs, &[], directory, id, lines)
}

/// As [`start`], with further arguments for `millrace serve`.
///
/// # Errors
/// If the process cannot be started.
pub fn start_with(
    knobs: &[String],
    arguments: &[String],
    directory: &Path,
    id: u64,
    lines: mpsc::UnboundedSender<u64>,
) -> Result<Running> {
    let log = OpenOptions::new().create(true).append(true).open(log_file(directory, id))?;
    let mut command = serve_command()?;
    command
        .args(["--log", "warn,millrace=info", "--stop-with-stdin"])
        .arg("--cluster")
        .arg(directory.join(DEFINITION_FILE))
        .args(["--node", &id.to_string(), "--dir"])
        .arg(node_directory(directory, id))
        .args(arguments)
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(log);
    for knob in knobs {
        command.args(["--knob", knob]);
    }
    let mut child = command.spawn().context("starting a node")?;
    let stdout = child.stdout.take().context("the node has no stdout pipe")?;
    std::thread::Builder::new().name(format!("node {id}")).spawn(move || {
        let mut line = String::new();
        let read = BufReader::new(stdout).read_line(&mut line);
        if read.is_ok() && !line.is_empty() {
            // Nobody waits any more when this process is about to end.
            let _ = lines.send(id);
        }
    })?;
    Ok(Running { id, child, ended: None })
}

/// Asks every child to stop, and ends those that do not.
///
/// # Errors
/// When a child can't be waited for.
pub async fn stop(running: &mut [Running]) -> Result<()> {
    for node in running.iter_mut().filter(|node| node.ended.is_none()) {
        // It may just have ended: it is ours until it is waited for, so its pid is nobody else's.
        let _ = kill_process(Pid::from_child(&node.child), Signal::TERM);
    }
    let deadline = Instant::now() + STOP_PATIENCE;
    for node in running.iter_mut().filter(|node| node.ended.is_none()) {
        loop {
            if let Some(status) = node.child.try_wait()? {
                node.ended = Some(status);
                break;
            }
            if Instant::now() > deadline {
                complain(&format!("millrace: node {} did not stop in time; killing it", node.id));
                node.child.kill()?;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    Ok(())
}
