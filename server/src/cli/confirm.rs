//! Says what a command is about to delete: as a prompt at a terminal, and otherwise as a warning.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use cli_support::escape;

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
        let is_terminal =
            io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal();
        let timeout = if is_terminal { TERMINAL_COUNT_TIMEOUT } else { SCRIPT_COUNT_TIMEOUT };
        // A deletion must work where a count does not, such as on a damaged stream.
        let loss = match tokio::time::timeout(timeout, Box::pin(loss)).await {
            Ok(Ok(None)) => return Ok(()),
            Ok(Ok(Some(loss))) => loss,
            Ok(Err(error)) => format!("may delete records, but cannot count them ({error:#})"),
            Err(_) => format!("may delete records, but cannot count them within {timeout:?}"),
        };
        let loss = escape::lines(&loss).to_string();
        if !is_terminal {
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

fn prompt(loss: &str) -> Result<()> {
    write!(io::stderr(), "This command {loss}. Continue? [y/N] ")?;
    let mut reply = String::new();
    io::stdin().read_line(&mut reply)?;
    match reply.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::declined("not confirmed, so nothing was deleted").into()),
    }
}
