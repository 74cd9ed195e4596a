//! The log on stderr: its filter and its format.

use std::io::Write;

use clap::{Args, ValueEnum};
use cli_support::escape;
use cli_support::output::{Severity, log_stderr_with};
use millrace_host::stderr::{self, Stderr};
use tracing_subscriber::EnvFilter;

const FILTER: &str = "warn";
const SERVE_FILTER: &str = "warn,millrace::events=info";
/// The target of a command's own messages in a JSON log. As in text, no filter hides them.
const MESSAGES: &str = "millrace::messages";

/// Modules that have moved since a release, whose filters keep working.
const MOVED_TARGETS: [(&str, &str); 10] = [
    ("millrace::host::keeper", "millrace::host::enforcer"),
    ("millrace::member", "millrace_host::member"),
    ("millrace::access", "millrace_host::access"),
    ("millrace::health", "millrace_host::health"),
    ("millrace::host", "millrace_host::host"),
    ("millrace::http", "millrace_host::http"),
    ("millrace::register", "millrace_host::register"),
    ("millrace_host::host::nodes", "millrace_host::host::shell::nodes"),
    ("client::face", "client::async_client"),
    ("common::quic", "common::transport"),
];

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON object per line.
    Json,
}

#[derive(Args, Debug)]
pub(super) struct LogArgs {
    /// Log filter for stderr, such as warn, info or millrace=debug (default: warn; for `serve`,
    /// warn,millrace::events=info).
    #[arg(long, global = true, value_name = "FILTER")]
    log: Option<String>,
    /// Format of stderr.
    #[arg(long, global = true, value_enum, value_name = "FORMAT", default_value_t = LogFormat::Text)]
    log_format: LogFormat,
}

impl LogArgs {
    pub(super) fn init(&self, is_serve: bool) {
        let filter = self.log.as_deref().unwrap_or(if is_serve { SERVE_FILTER } else { FILTER });
        let filter = with_current_targets(filter);
        if is_serve {
            stderr::start_queue();
        }
        let logger = tracing_subscriber::fmt().with_writer(|| Stderr).with_ansi(false);
        // After a hangup stderr may be gone, and reporting that on stderr would panic.
        let logger = logger.log_internal_errors(false);
        match self.log_format {
            LogFormat::Text => {
                logger.with_env_filter(parse_filter(&filter)).init();
                log_stderr_with(|_, line| {
                    let _stderr_closed =
                        Stderr.write_all(format!("{}\n", escape::lines(line)).as_bytes());
                });
            }
            LogFormat::Json => {
                let filter = parse_filter(&format!("{filter},{MESSAGES}=info"));
                logger.json().flatten_event(true).with_env_filter(filter).init();
                log_stderr_with(|severity, line| match severity {
                    Severity::Info => tracing::info!(target: MESSAGES, "{line}"),
                    Severity::Error => tracing::error!(target: MESSAGES, "{line}"),
                });
            }
        }
    }
}

fn parse_filter(filter: &str) -> EnvFilter {
    if filter.contains("lsm_tree") {
        return EnvFilter::new(filter);
    }
    // lsm-tree logs a cancelled merge as an error. The node logs a real failure as `table_cache`.
    let merges = "lsm_tree::compaction::worker=off".parse().expect("the directive is valid");
    EnvFilter::new(filter).add_directive(merges)
}

fn with_current_targets(filter: &str) -> String {
    MOVED_TARGETS.iter().fold(filter.to_owned(), |filter, (old, new)| filter.replace(old, new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_may_name_a_module_by_its_released_path() {
        let filter =
            with_current_targets("warn,millrace::host::report=debug,millrace::events=info");
        assert_eq!(filter, "warn,millrace_host::host::report=debug,millrace::events=info");
    }

    #[test]
    fn only_the_errors_of_merges_are_hidden_unless_the_filter_names_them() {
        assert_eq!(parse_filter("").to_string(), "lsm_tree::compaction::worker=off,error");
        assert_eq!(parse_filter("lsm_tree=debug").to_string(), "lsm_tree=debug");
    }
}
