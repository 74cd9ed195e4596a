//! `millrace cluster recover`: rebuilds the register from the logs, or accepts a loss. All nodes are stopped.
//!
//! ```text
//! input    lock and summarize each directory
//! layout   who holds which streams
//! verdict  keep the register, rebuild it, set forked logs aside, or salvage
//! switch   write new logs and swap them in; the register is written last
//! ```

pub(super) mod adopt;
mod boundary;
mod input;
mod layout;
mod report;
mod switch;
mod verdict;

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use common::register::{RegisterOp, RegisterOutcome, RegisterState};
use common::{NodeId, Version};
use logserver::salvage::Salvage;
use tokio::runtime::Runtime;

use self::boundary::Boundary;
use self::input::Inputs;
use self::layout::Layout;
use self::report::{Action, Report};
use self::verdict::Verdict;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::Output;
use crate::cli::register::RegisterArgs;
use crate::definition::Definition;
use crate::register::{
    Register, RegisterError, RegisterOptions, RegisterSetupError, RegisterUrl, ReplaceError,
    corruption, replace,
};

/// Which cluster, and what may be changed.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  millrace cluster recover --dir ./data --dry-run\n  \
    millrace cluster recover --cluster cluster.toml --dir n1 --dir n2 --dir n3.json\n\n\
    Stop all nodes first.")]
pub(crate) struct RecoverArgs {
    /// A node's data directory, or a file with the output of `--dry-run -o json` for one. Repeat it for
    /// every node. NODE=DIR names the node of a directory that has lost its identity file.
    #[arg(long = "dir", value_name = "DIR", required = true)]
    dirs: Vec<PathBuf>,
    /// The cluster's configuration, as for `serve`. Omit it for a single node.
    #[arg(long, value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// Reports what would be done or refused, and changes nothing.
    #[arg(long)]
    dry_run: bool,
    /// Continues even if acknowledged records are lost. Replaced logs are kept as log.damaged-N.
    #[arg(long)]
    accept_loss: bool,
    /// States that node NEW has replaced log server OLD, if the register no longer says so. Oldest first.
    #[arg(long = "replaced", value_name = "OLD=NEW", value_parser = replacement, requires = "cluster")]
    replacements: Vec<(NodeId, NodeId)>,
    /// States that a `cluster configure` had not finished, so logs may hold additional streams.
    #[arg(long, requires = "cluster")]
    unfinished_change: bool,
    #[command(flatten)]
    register: RegisterArgs,
}

/// Runs the command.
pub(super) fn run(args: &RecoverArgs, output: Output) -> Result<Exit> {
    let definition = args.cluster.as_deref().map(Definition::read).transpose();
    let definition = definition.map_err(|error| Failure::usage(error.to_string()))?;
    let options = match &definition {
        Some(definition) => args.register.options_of(definition)?,
        None => args.register.options()?,
    };
    let mut inputs = Inputs::read(&args.dirs)?;
    let mut report = Report::new(args.dry_run, &inputs);
    match recover(args, definition.as_ref(), &options, &mut inputs, &mut report) {
        // The summary of one directory is useful although that directory alone is not enough.
        Err(error) if args.dry_run && error.is::<Failure>() => report.refuse(error.to_string()),
        result => result?,
    }
    output.print(&serde_json::to_value(&report)?, || report.text())?;
    Ok(Exit::Done)
}

fn recover(
    args: &RecoverArgs,
    definition: Option<&Definition>,
    options: &RegisterOptions,
    inputs: &mut Inputs,
    report: &mut Report,
) -> Result<()> {
    inputs.check_cluster(definition)?;
    let home = match options.url {
        RegisterUrl::File => inputs.local(inputs.logs[0].id())?.directory.clone(),
        _ => PathBuf::new(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let stored = read_register(&runtime, options, &home)?;
    if switch::is_interrupted(inputs) {
        if args.dry_run || !args.accept_loss {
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
    let layout = Layout::establish(definition, &old, is_current, &inputs.logs, args)?;
    let verdict = Verdict::of(&layout, &old, is_current, &inputs.logs);
    report.incomplete.clone_from(&verdict.incomplete);
    report.risk.clone_from(&verdict.risk);
    if let Some(risk) = verdict.risk.as_ref().filter(|_| !args.accept_loss) {
        let remedy = match verdict.end {
            Some(_) if is_current => {
                "The histories cannot be merged; --accept-loss keeps the cluster's"
            }
            _ => "Supply or restore these logs, or preview the loss with --accept-loss --dry-run",
        };
        let what = format!("recover_loss: {risk}: {}. {remedy}", verdict.incomplete.join("; "));
        return Err(Failure::corrupt(what).into());
    }
    let state = match verdict.end {
        Some(_) if is_current => return set_aside(args, inputs, &verdict.forked, report),
        Some(end) => {
            report.action = Action::RebuildRegister;
            verdict.register(&layout, verdict.generation, end)
        }
        None => {
            limit_to_boundaries(inputs, &old, &verdict.forked);
            let Some(end) = salvage(args, inputs, &layout, &verdict, report)? else {
                return Ok(());
            };
            verdict.register(&layout, verdict.epoch, end)
        }
    };
    report.epoch = Some(state.epoch.0);
    if !args.dry_run {
        let kept = write_register(&runtime, options, &home, &state)?;
        report.kept.extend(kept.map(|at| at.display().to_string()));
    }
    Ok(())
}

/// Gives the `forked` nodes empty logs, which catch up from the other replicas.
fn set_aside(
    args: &RecoverArgs,
    inputs: &Inputs,
    forked: &[NodeId],
    report: &mut Report,
) -> Result<()> {
    let locals = forked.iter().map(|node| inputs.local(*node)).collect::<Result<Vec<_>, _>>()?;
    for local in locals {
        report.action = Action::SetAside;
        if !args.dry_run {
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
    args: &RecoverArgs,
    inputs: &Inputs,
    layout: &Layout,
    verdict: &Verdict,
    report: &mut Report,
) -> Result<Option<Version>> {
    let targets = layout.log_servers.iter().map(|node| inputs.local(*node));
    let targets = targets.collect::<Result<Vec<_>, _>>()?;
    layout.check_no_copy_in_progress(&inputs.logs)?;
    let surveys: Vec<_> = inputs.locals.values().map(|local| &local.survey).collect();
    let plan = Salvage::plan(&surveys)?;
    report.salvage(&plan, &surveys);
    if args.dry_run {
        return Ok(None);
    }
    let (end, kept) = switch::replace_logs(&targets, |targets| {
        plan.write(targets, verdict.epoch, verdict.committed, |stream| layout.holders(stream))
    })?;
    report.kept.extend(kept);
    Ok(Some(end))
}

/// `None` if the register is corrupt. Creates no file.
fn read_register(
    runtime: &Runtime,
    options: &RegisterOptions,
    home: &Path,
) -> Result<Option<RegisterState>> {
    let file = match &options.url {
        RegisterUrl::File => Some(home.join("register")),
        RegisterUrl::SharedFile(path) => Some(path.clone()),
        _ => None,
    };
    if let Some(file) = file
        && (!file.try_exists()? || file.metadata()?.len() == 0)
    {
        return Ok(Some(RegisterState::empty()));
    }
    let read = async { Ok(Register::open(options, home)?.apply(RegisterOp::Read).await) };
    match runtime.block_on(read) {
        Err(RegisterSetupError::File(RegisterError::Corrupt { .. })) => Ok(None),
        Err(error) => Err(error.into()),
        Ok(outcome) if corruption(&outcome).is_some() => Ok(None),
        Ok(RegisterOutcome::Value(_, bytes)) => match RegisterState::decode(&bytes) {
            Err(what) if RegisterState::has_newer_format(&bytes) => {
                Err(Failure::refused(format!("unknown_format: {what}")).into())
            }
            decoded => Ok(decoded.ok()),
        },
        Ok(RegisterOutcome::Unavailable(what) | RegisterOutcome::Indeterminate(what)) => {
            Err(Failure::unavailable(format!("register_unavailable: {what}")).into())
        }
        Ok(other) => anyhow::bail!("a read of the register returned {other:?}"),
    }
}

/// Where the previous file was kept, if there was one.
fn write_register(
    runtime: &Runtime,
    options: &RegisterOptions,
    home: &Path,
    state: &RegisterState,
) -> Result<Option<PathBuf>> {
    match runtime.block_on(replace(options, home, state.encode())) {
        Ok(replaced) => Ok(replaced.kept),
        Err(ReplaceError::Setup(error)) => Err(error.into()),
        Err(error) => Err(Failure::unavailable(error.to_string()).into()),
    }
}

fn replacement(text: &str) -> Result<(NodeId, NodeId), String> {
    let (old, new) = text.split_once('=').ok_or("expected OLD=NEW, such as 2=5")?;
    Ok((NodeId(super::node_id(old)?), NodeId(super::node_id(new)?)))
}
