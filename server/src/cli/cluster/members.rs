//! `millrace node drain|restore|remove`: decisions about a node, and waiting for what comes of them.
//!
//! ```text
//!  client --ChangeMember--> leader: in the register --MemberChanged--> decided
//!         --status of all--> the leader's plan without the node ------> passed on
//! ```

use std::time::{Duration, Instant};

use anyhow::Result;
use common::NodeId;
use common::membership::MemberChange;
use serde_json::json;

use super::survey::Survey;
use super::{MemberArgs, risks};
use crate::cli::connect::block_on;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, complain};

/// Between two looks at the cluster.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(200);

/// `node drain`, `node restore`, `node remove`.
pub(super) fn change(args: &MemberArgs, change: MemberChange, output: Output) -> Result<Exit> {
    block_on(async {
        let node = NodeId(args.node);
        let client = args.connect.open().await?;
        let warnings = match change {
            MemberChange::Restore => Vec::new(),
            _ => {
                let seen = Survey::take(&args.connect).await?;
                let plan = seen.plan().cloned().unwrap_or_default();
                let leader = seen.leadership().cloned().unwrap_or_default();
                let level = client.handle().feature_level().await?;
                risks::of_leaving(&plan, &leader, level, &seen.reachable(), &node.to_string())
            }
        };
        client.change_member(node, change).await?;
        client.close().await;
        warnings.iter().for_each(|warning| complain(&format!("millrace: warning: {warning}")));
        let mut seats = Vec::new();
        if args.wait > 0 && change != MemberChange::Restore {
            seats = wait_for_replacement(args, node).await?;
        }
        let line = json!({
            "node": node.to_string(),
            "change": change.word(),
            "decided": true,
            "seat_passed_on": args.wait > 0 && change != MemberChange::Restore,
            "log_servers": seats,
            "warnings": warnings,
        });
        output.print(&line, || {
            let outcome =
                if seats.is_empty() { "" } else { ", and no stream needs its log any more" };
            format!("{node}: {} is decided{outcome}", change.word())
        })?;
        Ok(Exit::Done)
    })
}

/// Until the node is no log server of the live epoch, present or absent: who is then.
async fn wait_for_replacement(args: &MemberArgs, node: NodeId) -> Result<Vec<String>> {
    let deadline = Instant::now() + Duration::from_secs(args.wait);
    let name = node.to_string();
    loop {
        let seen = Survey::take(&args.connect).await;
        if let Ok(Some(plan)) = seen.as_ref().map(Survey::plan)
            && !plan.log_servers.is_empty()
            && !plan.slots().any(|slot| *slot == name)
        {
            return Ok(plan.log_servers.clone());
        }
        if Instant::now() >= deadline {
            let waits = match seen {
                Ok(seen) => seen.leadership().map_or_else(
                    || "there is no leader".to_owned(),
                    |leader| leader.members.seats_waiting.join("; "),
                ),
                Err(error) => format!("{error:#}"),
            };
            let what =
                format!("{node} has not been replaced within --wait ({} s): {waits}", args.wait);
            return Err(Failure::unavailable(what).into());
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
