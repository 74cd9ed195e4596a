//! `millrace generate`: shell completions and man pages.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Command, Subcommand};
use clap_complete::Shell;

use super::exit::Exit;

/// What to generate.
#[derive(Subcommand, Debug)]
pub(crate) enum GenerateVerb {
    /// Prints a shell completion script.
    #[command(after_help = "Example:\n  source <(millrace generate completions bash)")]
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Writes a man page for each command.
    #[command(after_help = "Example:\n  millrace generate man ~/.local/share/man/man1")]
    Man {
        /// Output directory; created if missing.
        directory: PathBuf,
    },
}

/// Runs `generate`.
///
/// # Errors
/// When the output cannot be written.
pub(crate) fn run(verb: &GenerateVerb, mut command: Command) -> Result<Exit> {
    match verb {
        GenerateVerb::Completions { shell } => {
            // The generator panics on a write error, such as a closed pipe.
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut command, "millrace", &mut script);
            std::io::stdout().write_all(&script)?;
        }
        GenerateVerb::Man { directory } => std::fs::create_dir_all(directory)
            .and_then(|()| clap_mangen::generate_to(command, directory))
            .with_context(|| directory.display().to_string())?,
    }
    Ok(Exit::Done)
}
