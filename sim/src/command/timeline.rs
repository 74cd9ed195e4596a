//! `replay --html`.

use std::path::Path;

use sim::run::{Clients, Options, Outcome, run_recorded};

use super::{Mode, say};

/// Runs a seed and writes its timeline to `path`.
pub(super) fn draw(
    mode: Mode,
    seed: u64,
    options: &Options,
    path: &Path,
) -> std::io::Result<Outcome> {
    let clients = match mode {
        Mode::Native => Clients::Native,
        Mode::Kafka => Clients::Kafka,
        Mode::Tables => Clients::Tables,
        Mode::Liveness => Clients::Liveness,
        Mode::Archive => Clients::Archive,
        Mode::OldRebuild => Clients::OldRebuild,
        Mode::Operations => Clients::Operations,
        Mode::Retention => Clients::Retention,
        Mode::Load => Clients::Load,
    };
    let (outcome, timeline) = run_recorded(clients, seed, options);
    let failure = outcome.failure.as_ref().map(|of| format!("{}: {}", of.rule, of.detail));
    let title = format!("sim replay {seed}{}", mode.flag());
    std::fs::write(path, timeline.to_html(&title, failure.as_deref()))?;
    say(&format!("timeline: {}", path.display()));
    Ok(outcome)
}
