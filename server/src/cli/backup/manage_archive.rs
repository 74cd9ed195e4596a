//! `millrace archive`, and `backup verify` for an archive.

use std::rc::Rc;

use anyhow::Result;
use archive::internal::{
    Checked, fork_archive, move_archive, needed_locations, transfer_archive, verify_archive,
};
use archive::{ErrorKind, Reader, Runtime};
use backup::Store;
use clap::{Args, Subcommand};
use millrace_host::host::SystemRuntime;
use serde_json::json;

use super::{SourceArgs, with_exit_code};
use crate::cli::confirm::Confirmation;
use crate::cli::connect::block_on;
use crate::cli::exit::Exit;
use crate::cli::output::Output;

#[derive(Subcommand, Debug)]
pub(crate) enum ArchiveVerb {
    /// Moves an archive. Afterwards restart each node with the new location; the cluster copies the objects.
    #[command(after_help = "Example:\n  millrace archive move /mnt/history s3://history/orders")]
    Move(NewArchiveArgs),
    /// Starts an archive for a copied, salvaged or rolled-back cluster. The source keeps its records.
    #[command(
        after_help = "Example:\n  millrace archive fork s3://history/orders s3://history/staging"
    )]
    Fork(NewArchiveArgs),
    /// Gives an archive to a cluster whose data directories were all moved to other disks.
    #[command(
        after_help = "Example:\n  millrace archive transfer s3://history/orders --to 18f5a3c2d4e6b701"
    )]
    Transfer(TransferArgs),
}

#[derive(Args, Debug)]
pub(crate) struct NewArchiveArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// The new location; it must have no archive.
    target: String,
}

#[derive(Args, Debug)]
pub(crate) struct TransferArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// The `archive.directory_id` in the status of any node of the new owner.
    #[arg(long, value_name = "ID", value_parser = directory_id)]
    to: u64,
    #[command(flatten)]
    confirmation: Confirmation,
}

pub(crate) fn run(verb: &ArchiveVerb, output: Output) -> Result<Exit> {
    let runtime: Rc<dyn Runtime> = SystemRuntime::new();
    let result = block_on(async {
        match verb {
            ArchiveVerb::Move(args) => {
                move_archive(&args.source.reader()?, &args.target()?, &runtime).await?;
                args.report(output)
            }
            ArchiveVerb::Fork(args) => {
                let hold = fork_archive(&args.source.reader()?, &args.target()?, &runtime).await?;
                hold.failure.iter().for_each(warn_unheld);
                args.report(output)
            }
            ArchiveVerb::Transfer(TransferArgs { source, to, confirmation }) => {
                let reader = source.reader()?;
                let loss = format!(
                    "takes {} from the cluster that wrote it. If that cluster still exists, it can lose \
                    all its evicted records; a copy needs `millrace archive fork` instead",
                    source.source
                );
                confirmation.ask(async { Ok(Some(loss)) }).await?;
                transfer_archive(&reader, &runtime, *to).await?;
                let owner = format!("{to:016x}");
                output.print(&json!({"archive": source.source, "owner": owner}), || {
                    format!(
                        "{} belongs to the cluster with the directory {owner}. If that is a fork \
                        of its last owner, neither archives until you transfer it back",
                        source.source
                    )
                })
            }
        }
    });
    result.map(|()| Exit::Done).map_err(with_exit_code)
}

/// Lists every object that is missing or damaged. Returns whether the location has an archive.
pub(super) async fn verify(reader: &Reader, output: Output) -> Result<bool> {
    let mut total = Checked::default();
    let mut first_error = None;
    let mut damaged_count = 0;
    let report = |span: Checked| {
        total.objects += span.objects;
        total.bytes += span.bytes;
        for error in span.damage {
            let through = span.through;
            let streams = Checked::streams_of(&error);
            let json = json!({
                "code": error.kind.name(),
                "detail": error.detail,
                "through": through.0,
                "streams": Vec::from_iter(streams.iter().map(|stream| stream.0)),
            });
            let ids = Vec::from_iter(streams.iter().map(ToString::to_string)).join(" ");
            // The exit code must tell the result even if nobody reads stdout.
            let _ = output
                .print(&json, || format!("{error}; it has records through {through} of [{ids}]"));
            damaged_count += 1;
            first_error.get_or_insert(error);
        }
    };
    let version = match verify_archive(reader, report).await {
        Err(error) if error.kind == ErrorKind::NotFound => return Ok(false),
        verified => verified?,
    };
    let Checked { objects, bytes, .. } = total;
    if let Some(error) = first_error {
        return Err(error
            .kind
            .with(format!(
                "{damaged_count} objects are missing or damaged; the first is {}",
                error.detail
            ))
            .into());
    }
    let needed = needed_locations(reader);
    let json = json!({
        "archived_version": version.0,
        "objects": objects,
        "bytes": bytes,
        "depends_on": needed,
    });
    let _ = output.print(&json, || {
        let mut text =
            format!("verified the archive through {version}: {objects} objects, {bytes} bytes");
        text.extend(
            needed.iter().map(|old| format!("\nkeep {old}: its records are not all copied yet")),
        );
        text
    });
    Ok(true)
}

pub(super) fn warn_unheld(error: &archive::Error) {
    tracing::warn!(
        code = "archive_unheld",
        "the source's cluster must stay stopped, or it deletes objects that are needed: {error}"
    );
}

impl NewArchiveArgs {
    fn target(&self) -> Result<Reader> {
        let s3 = self.source.s3.options();
        Ok(Reader::new(Store::create(&self.target, &s3)?.into_bucket(&s3), 0))
    }

    fn report(&self, output: Output) -> Result<()> {
        let Self { source: SourceArgs { source, .. }, target } = self;
        output.print(&json!({"archive": target, "source": source}), || {
            format!(
                "start every node with --archive {target}, and keep {source} until they report \
                `bytes_to_copy` 0"
            )
        })
    }
}

fn directory_id(text: &str) -> Result<u64, String> {
    let id = u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
    id.ok_or_else(|| "expected 16 hexadecimal digits".to_owned())
}
