//! Offline recovery: rebuilds the register from the logs, or accepts a loss. All nodes are stopped.
//!
//! ```text
//! input    lock and summarize each directory
//! layout   who holds which streams
//! verdict  keep the register, rebuild it, set forked logs aside, or salvage
//! switch   write new logs and swap them in; the register is written last
//! ```
#![forbid(unsafe_code)]

mod adopt;
mod boundary;
mod fork;
mod input;
mod kept;
mod layout;
mod record;
mod register;
mod relocate;
mod report;
mod switch;
mod verdict;

use std::path::PathBuf;

use anyhow::Result;
use cli_support::exit::Failure;
use common::register::RegisterState;
use common::{NodeId, Version};
use logserver::salvage::Salvage;
use logserver::salvage::internal::check_evictions;
use millrace_host::definition::Definition;
use millrace_host::register::{RegisterOptions, RegisterUrl};

pub use self::adopt::adopt;
use self::boundary::Boundary;
#[doc(hidden)]
pub use self::fork::fork;
use self::input::Inputs;
use self::layout::Layout;
use self::register::{read_register, write_register};
#[doc(hidden)]
pub use self::relocate::relocate;
use self::report::Action;
pub use self::report::Report;
use self::verdict::Verdict;

/// What the operator has stated and allowed.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// Data directories or summary files, each as `PATH` or `NODE=PATH`.
    pub dirs: Vec<PathBuf>,
    /// Changes nothing, and puts a refusal into the report.
    pub dry_run: bool,
    /// Continues even if acknowledged records are lost.
    pub accept_loss: bool,
    /// Each log server and its replacement, oldest first.
    pub replacements: Vec<(NodeId, NodeId)>,
    /// A reconfiguration had not finished, so logs may hold additional streams.
    pub unfinished_change: bool,
    /// After a salvage, Kafka offsets continue without a gap.
    pub reuse_kafka_offsets: bool,
    /// The directories are earlier copies, such as disk snapshots. They are salvaged even if they are intact.
    pub rolled_back: bool,
    /// That of the cluster file. It applies if neither the register nor a log has one.
    pub min_replicas: Option<u8>,
}

/// Whether a rebuilt register is that of the same cluster, or of a new one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Recover,
    Fork,
}

/// Recovers a cluster, or a single node if there is no `definition`.
///
/// # Errors
/// A [`Failure`] if the logs cannot be recovered as `options` allow; any other error is one of I/O.
pub fn recover(
    options: &Options,
    definition: Option<&Definition>,
    register: &RegisterOptions,
) -> Result<Report> {
    reported(options, |inputs, report| {
        inputs.check_cluster(definition)?;
        rebuild(options, Purpose::Recover, definition, register, inputs, report).map(drop)
    })
}

fn reported(
    options: &Options,
    run: impl FnOnce(&mut Inputs, &mut Report) -> Result<()>,
) -> Result<Report> {
    let mut inputs = Inputs::read(&options.dirs)?;
    let mut report = Report::new(options.dry_run, &inputs);
    match run(&mut inputs, &mut report) {
        // The summary of one directory is useful although that directory alone is not enough.
        Err(error) if options.dry_run && error.is::<Failure>() => report.refuse(error.to_string()),
        result => result?,
    }
    Ok(report)
}

/// Returns the new value of the register, if there is one.
fn rebuild(
    options: &Options,
    purpose: Purpose,
    definition: Option<&Definition>,
    register: &RegisterOptions,
    inputs: &mut Inputs,
    report: &mut Report,
) -> Result<Option<RegisterState>> {
    let home = match register.url {
        RegisterUrl::File => inputs.local(inputs.logs[0].id())?.directory.clone(),
        _ => PathBuf::new(),
    };
    let stored = read_register(register, &home)?;
    let copy = record::newest_copy(&inputs.logs)?;
    stored.iter().try_for_each(|stored| record::check_owner(stored, copy.as_ref(), definition))?;
    if switch::is_interrupted(inputs) {
        if options.dry_run || !(options.accept_loss || options.rolled_back) {
            let what = "recover_interrupted: a salvage has replaced only some of the logs; \
                repeat it with --accept-loss and without --dry-run";
            return Err(Failure::corrupt(what).into());
        }
        report.kept = switch::resume(inputs)?;
    }
    let old = stored.clone().unwrap_or_else(RegisterState::empty);
    let is_current = stored.is_some() && verdict::is_current(&old, &inputs.logs);
    report.register = match &stored {
        None => "corrupt",
        Some(_) if is_current => "current",
        Some(state) if state.generations.is_empty() => "empty",
        Some(_) => "outdated",
    };
    let layout_from = |state: &RegisterState| {
        Layout::establish(
            definition,
            &record::completed(state.clone(), copy.as_ref(), options.min_replicas),
            is_current,
            &inputs.logs,
            &options.replacements,
            options.unfinished_change,
        )
    };
    // The logs may have missed the last change, so the cluster file counts if their copy does not fit.
    let usable = copy.as_ref().filter(|_| !is_current && options.replacements.is_empty());
    let from_copy = usable.and_then(|copy| layout_from(&record::with_placement(&old, copy)?).ok());
    let layout = from_copy.map_or_else(|| layout_from(&old), Ok)?;
    if let (Purpose::Fork, Some(definition)) = (purpose, definition) {
        fork::check_listed(&layout.log_servers, definition)?;
    }
    let verdict = Verdict::of(&layout, &old, is_current, &inputs.logs);
    report.incomplete.clone_from(&verdict.incomplete);
    report.risk.clone_from(&verdict.risk);
    if let Some(risk) = verdict.risk.as_ref().filter(|_| !options.accept_loss) {
        let remedy = match verdict.end {
            Some(_) if is_current => {
                "The histories cannot be merged; --accept-loss keeps the cluster's"
            }
            _ if options.rolled_back => {
                "Use copies of the logs and the register from one moment, or add --accept-loss"
            }
            _ => "Supply or restore these logs, or preview the loss with --accept-loss --dry-run",
        };
        let what = format!("recover_loss: {risk}: {}. {remedy}", verdict.incomplete.join("; "));
        return Err(Failure::corrupt(what).into());
    }
    let mut state = match verdict.end.filter(|_| !options.rolled_back) {
        Some(_) if is_current => {
            return set_aside(options, inputs, &verdict.forked, report).map(|()| None);
        }
        Some(end) => {
            report.action = Action::RebuildRegister;
            verdict.register(&layout, verdict.generation, end)
        }
        None => {
            limit_to_boundaries(inputs, &old, &verdict.forked);
            let Some(end) = salvage(options, inputs, &layout, &verdict, report)? else {
                return Ok(None);
            };
            verdict.register(&layout, verdict.epoch, end)
        }
    };
    if let (Purpose::Fork, Some(definition)) = (purpose, definition) {
        fork::make_new(&mut state, definition);
    }
    definition.into_iter().for_each(|definition| record::set_addresses(&mut state, definition));
    report.epoch = Some(state.epoch.0);
    if !options.dry_run {
        let kept = write_register(register, &home, &state)?;
        report.kept.extend(kept.map(|at| at.display().to_string()));
    }
    Ok(Some(state))
}

/// Gives the `forked` nodes empty logs, which catch up from the other replicas.
fn set_aside(
    options: &Options,
    inputs: &Inputs,
    forked: &[NodeId],
    report: &mut Report,
) -> Result<()> {
    let locals = forked.iter().map(|node| inputs.local(*node)).collect::<Result<Vec<_>, _>>()?;
    for local in locals {
        report.action = Action::SetAside;
        if !options.dry_run {
            report.kept.push(switch::set_aside(local)?);
        }
    }
    Ok(())
}

fn limit_to_boundaries(inputs: &mut Inputs, register: &RegisterState, forked: &[NodeId]) {
    for log in &inputs.logs {
        if let Some(boundary) = Boundary::of(register, log)
            && let Some(limit) = boundary.limit(log, forked.contains(&log.id()))
            && let Some(local) = inputs.locals.get_mut(&log.id())
        {
            local.survey.limit_to(limit);
        }
    }
}

/// Returns the last version of the new logs; `None` in a dry run.
fn salvage(
    options: &Options,
    inputs: &Inputs,
    layout: &Layout,
    verdict: &Verdict,
    report: &mut Report,
) -> Result<Option<Version>> {
    let targets = layout.log_servers.iter().map(|node| inputs.local(*node));
    let targets = targets.collect::<Result<Vec<_>, _>>()?;
    layout.check_no_copy_in_progress(&inputs.logs)?;
    let surveys: Vec<_> = inputs.locals.values().map(|local| &local.survey).collect();
    let now = millrace_host::host::wall();
    let mut plan = match options.rolled_back {
        true => Salvage::plan_rollback(&surveys, verdict.end, now)?,
        false => Salvage::plan(&surveys)?,
    };
    check_evictions(&plan, inputs.has_archive(), |stream| {
        layout.holders(stream).iter().map(|node| &inputs.locals[node].survey).collect()
    })?;
    if !options.reuse_kafka_offsets {
        plan.shift_kafka_offsets(now);
    }
    report.salvage(&plan, &surveys);
    if options.dry_run {
        return Ok(None);
    }
    let (end, kept) = switch::replace_logs(&targets, |targets| {
        plan.write(targets, verdict.epoch, verdict.committed, |stream| layout.holders(stream))
    })?;
    report.kept.extend(kept);
    Ok(Some(end))
}
