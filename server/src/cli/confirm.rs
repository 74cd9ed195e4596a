//! Says what a command is about to delete: as a prompt at a terminal, and otherwise as a warning.

use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;
use std::{env, fs};

use anyhow::Result;
use clap::{Args, Subcommand};
use cli_support::escape;

use super::Verb;
use super::exit::Failure;

const TERMINAL_COUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// A script continues whatever the count is, so it should not wait long.
const SCRIPT_COUNT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Confirmation {
    /// Does not ask or warn before records are deleted.
    #[arg(long, short)]
    yes: bool,
}

impl Confirmation {
    /// Fails if the user declines. `loss` completes the sentence "This command ...", or is `None` if nothing
    /// will be deleted.
    pub(super) async fn ask(
        self,
        loss: impl Future<Output = Result<Option<String>>>,
    ) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        let is_interactive = is_interactive();
        let timeout = if is_interactive { TERMINAL_COUNT_TIMEOUT } else { SCRIPT_COUNT_TIMEOUT };
        // A deletion must work where a count does not, such as on a damaged stream.
        let loss = match tokio::time::timeout(timeout, Box::pin(loss)).await {
            Ok(Ok(None)) => return Ok(()),
            Ok(Ok(Some(loss))) => loss,
            Ok(Err(error)) => format!("may delete records, but cannot count them ({error:#})"),
            Err(_) => format!("may delete records, but cannot count them within {timeout:?}"),
        };
        let loss = escape::lines(&loss).to_string();
        if !is_interactive {
            tracing::warn!(
                code = "deletes_records",
                "this command {loss}; --yes omits this warning"
            );
            return Ok(());
        }
        // This thread must keep the connections alive.
        tokio::task::spawn_blocking(move || prompt(&loss)).await?
    }
}

/// A script that is started at a terminal inherits it, but must not stop for a prompt.
fn is_interactive() -> bool {
    io::stdin().is_terminal()
        && io::stdout().is_terminal()
        && io::stderr().is_terminal()
        && foreground_job().is_none_or(|job| is_typed(&job))
}

/// Whether the job names this command, perhaps after a wrapper such as `sudo`, or is the user's shell.
fn is_typed(job: &str) -> bool {
    let words = job.split(['\0', ' ']).filter(|word| !word.is_empty());
    let mut operands = words.clone().skip(1).filter(|word| !word.starts_with('-'));
    // Editors start their shells with a startup file, which is no script.
    let has_startup_file = words
        .clone()
        .skip(1)
        .take_while(|word| word.starts_with('-'))
        .any(|option| ["--init-file", "--rcfile"].contains(&option));
    if operands.clone().count() <= usize::from(has_startup_file) {
        return words.take(1).all(|program| program.ends_with("sh"));
    }
    operands.any(|word| Verb::has_subcommand(word) && env::args_os().any(|own| own == word))
}

/// The command line of the foreground job of stdin's terminal. See `proc_pid_stat(5)` for the fields.
fn foreground_job() -> Option<String> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(4);
    let terminal: u64 = fields.next()?.parse().ok()?;
    if terminal != fs::metadata("/proc/self/fd/0").ok()?.rdev() {
        return None;
    }
    let line = fs::read(format!("/proc/{}/cmdline", fields.next()?)).ok()?;
    Some(String::from_utf8_lossy(&line).into_owned())
}

fn prompt(loss: &str) -> Result<()> {
    write!(io::stderr(), "This command {loss}. Continue? [y/N] ")?;
    let mut reply = String::new();
    io::stdin().read_line(&mut reply)?;
    match reply.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::declined("not confirmed, so nothing was deleted").into()),
    }
}
