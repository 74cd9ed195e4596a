//! `millrace cluster reused-offsets`, and the check for commands that take an offset.

use anyhow::Result;
use clap::{Args, ValueEnum};
use client::Client;
use common::catalog::ReusedOffsets;
use common::internal::Selector;
use common::{Code, Offset, StreamId};
use serde_json::json;

use crate::cli::connect::{ConnectArgs, block_on};
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, complain};

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  millrace cluster reused-offsets refuse --dir ./data\n\n\
    After a restore or salvage, new records get the native offsets of lost ones. Until you\n\
    choose, a pull or trim at such an offset only warns.")]
pub(crate) struct ReusedOffsetsArgs {
    /// What to do with reused offsets.
    #[arg(value_enum)]
    choice: Choice,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Choice {
    /// They fail; choose it before clients start.
    Refuse,
    /// They work; choose it once no reader stores the offset of a lost record.
    Allow,
}

pub(super) fn run(args: &ReusedOffsetsArgs, output: Output) -> Result<Exit> {
    let (chosen, other, state) = match args.choice {
        Choice::Refuse => (ReusedOffsets::Refuse, ReusedOffsets::Allow, "refused"),
        Choice::Allow => (ReusedOffsets::Allow, ReusedOffsets::Refuse, "allowed"),
    };
    block_on(async {
        let client = args.connect.open().await?;
        let session = client.handle();
        let found = session.catalog(move |catalog| {
            let fork = catalog.forks().last()?;
            Some((chosen.stream_name(fork), catalog.find(&other.stream_name(fork))))
        });
        let (name, replaced) = found.await?.ok_or_else(not_restored)?;
        session.ensure_internal(name).await?;
        if let Some(replaced) = replaced {
            session.delete_internal(vec![replaced]).await?;
        }
        client.close().await;
        output
            .print(&json!({"reused_offsets": state}), || format!("reused offsets are {state}"))?;
        Ok(Exit::Done)
    })
}

pub(super) fn not_restored() -> Failure {
    Failure::refused("not_restored: the cluster has no restore or salvage on record")
}

pub(crate) async fn check_offset(client: &Client, stream: StreamId, offset: Offset) -> Result<()> {
    let warning = match client.handle().look_up(Selector::for_offsets_of(stream).into()).await {
        // Below its minimum, a cluster still serves reads by stream id, but no current catalog.
        Err(error) if error.code() == Code::NotEnoughReplicas => None,
        found => found?.check_offset(stream, offset)?,
    };
    if let Some(warning) = warning {
        complain(&format!("millrace: warning: {warning}"));
    }
    Ok(())
}
