//! Where results and everything else go: data to stdout, the rest to stderr.

use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::Value;

use crate::escape;

static STDERR_LOGGER: OnceLock<fn(Severity, &str)> = OnceLock::new();

/// The kind of a line on stderr.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Severity {
    /// From [`Output::say`].
    Info,
    /// From [`complain`].
    Error,
}

/// Passes all further lines for stderr to `logger`. Only the first call has an effect.
pub fn log_stderr_with(logger: fn(Severity, &str)) {
    STDERR_LOGGER.get_or_init(|| logger);
}

/// The form of results.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub enum Form {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON value per line.
    Json,
}

/// The form of results, and how to print them.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    form: Form,
}

impl Output {
    /// Prints in this form.
    #[must_use]
    pub const fn new(form: Form) -> Self {
        Self { form }
    }

    /// Whether results are JSON.
    #[must_use]
    pub const fn is_json(self) -> bool {
        matches!(self.form, Form::Json)
    }

    /// Prints one result: the JSON, or what `text` makes of it.
    ///
    /// # Errors
    /// When stdout can't be written, for example since its reader has gone.
    pub fn print(self, json: &Value, text: impl FnOnce() -> String) -> Result<()> {
        self.write_line(&if self.is_json() { json.to_string() } else { text() })
    }

    /// Not generic, so that it is compiled once for all commands.
    fn write_line(self, line: &str) -> Result<()> {
        let line = if self.is_json() { escape::json(line) } else { escape::lines(line) };
        let mut out = io::stdout().lock();
        out.write_all(line.as_bytes())?;
        out.write_all(b"\n")?;
        out.flush()?;
        Ok(())
    }

    /// A line for people, on stderr, and only when results are text.
    pub fn say(self, line: &str) {
        if !self.is_json() {
            write_stderr(Severity::Info, line);
        }
    }
}

/// A line on stderr.
pub fn complain(line: &str) {
    write_stderr(Severity::Error, line);
}

fn write_stderr(severity: Severity, line: &str) {
    if let Some(logger) = STDERR_LOGGER.get() {
        return logger(severity, line);
    }
    // Nobody is left to tell when stderr is gone.
    let _ = writeln!(io::stderr().lock(), "{}", escape::lines(line));
}

/// A progress bar on a terminal, nothing in a pipe. `total` 0 is unknown.
#[must_use]
pub fn progress(what: &'static str, total: u64) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::with_draw_target(
        (total > 0).then_some(total),
        ProgressDrawTarget::stderr_with_hz(10),
    );
    let template = if total > 0 {
        "{msg} [{bar:30}] {pos}/{len} {per_sec} {eta}"
    } else {
        "{msg} {spinner} {pos} {per_sec}"
    };
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar.set_message(what);
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}
