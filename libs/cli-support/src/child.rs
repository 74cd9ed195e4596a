//! A node of our own in a process of its own, so that it can be killed.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{REGISTER_VARIABLE, SERVE_VARIABLE_PREFIX};

/// A running `millrace serve`.
pub struct ChildNode {
    directory: PathBuf,
    address: String,
    options: Vec<String>,
    child: Child,
}

impl ChildNode {
    /// Starts a node on a free port and waits until it serves.
    pub fn start(directory: &Path) -> Result<Self> {
        Self::start_with(directory, Vec::new())
    }

    /// The same with further options of `serve`.
    pub fn start_with(directory: &Path, options: Vec<String>) -> Result<Self> {
        let (child, address) = spawn(directory, "127.0.0.1:0", &options)?;
        Ok(Self { directory: directory.to_owned(), address, options, child })
    }

    /// Kills the node as a power switch would the process, and starts it again where it was.
    pub fn kill_and_restart(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        (self.child, self.address) = spawn(&self.directory, &self.address, &self.options)?;
        Ok(())
    }

    /// Ends the node in good order, and starts it again where it was.
    pub fn stop_and_restart(&mut self) -> Result<()> {
        self.terminate()?;
        (self.child, self.address) = spawn(&self.directory, &self.address, &self.options)?;
        Ok(())
    }

    /// Ends the node in good order.
    pub fn stop(mut self) -> Result<()> {
        self.terminate()
    }

    fn terminate(&mut self) -> Result<()> {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
        let status = self.child.wait()?;
        ensure!(status.success(), "the node exited with {status}");
        Ok(())
    }

    /// The process' number.
    pub fn id(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for ChildNode {
    fn drop(&mut self) {
        // Whatever went wrong: nothing of ours goes on running.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// `millrace serve -o json`, without the settings that the environment holds for another node.
pub(crate) fn serve_command() -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["serve", "-o", "json"]).env_remove(REGISTER_VARIABLE);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with(SERVE_VARIABLE_PREFIX) {
            command.env_remove(name);
        }
    }
    Ok(command)
}

fn spawn(directory: &Path, listen: &str, options: &[String]) -> Result<(Child, String)> {
    let mut child = serve_command()?
        // It shares this process's stderr.
        .args(["--log", "warn"])
        // A node outlives SIGHUP, so it must notice by itself when this process is gone.
        .args(["--stop-with-stdin", "--listen", listen, "--dir"])
        .arg(directory)
        .args(options)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("starting the node")?;
    let stdout = child.stdout.take().context("the node has no stdout pipe")?;
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line)?;
    if line.is_empty() {
        let status = child.wait()?;
        anyhow::bail!("the node did not start: {status}");
    }
    let ready: Value = serde_json::from_str(&line)?;
    let address =
        ready["serving"].as_str().context("the node did not report its address")?.to_owned();
    Ok((child, address))
}
