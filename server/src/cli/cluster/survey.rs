//! What all nodes of a cluster say, each asked by itself.
//!
//! ```text
//!  any node --ClusterView--> addresses --one client each--> status of n1, n2, n3, or why there is none
//! ```

use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use serde_json::{Value, json};
use status::{Change, Leadership, Log, Plan, Status};

use crate::cli::connect::{ConnectArgs, block_on};
use crate::cli::exit::Exit;
use crate::cli::output::Output;
use crate::cli::text::{escaped, or_unknown, phase, spaced};

/// How long one node is given to answer.
const NODE_PATIENCE: Duration = Duration::from_secs(2);

/// What all nodes say. The newest epoch is the cluster's, and its leader knows best how it stands.
pub(super) struct Survey {
    nodes: Vec<Surveyed>,
}

/// A node and what it says.
struct Surveyed {
    /// Its name and its address, as the others know them.
    node: String,
    address: String,
    report: Result<Report, String>,
}

struct Report {
    status: Status,
    /// JSON output passes on the keys of the node's release.
    json: Value,
}

/// `node list`.
pub(super) fn list(connect: &ConnectArgs, output: Output) -> Result<Exit> {
    for surveyed in block_on(Survey::take(connect))?.nodes {
        output.print(&surveyed.json(), || surveyed.text())?;
    }
    Ok(Exit::Done)
}

/// `cluster describe`.
pub(super) fn describe(connect: &ConnectArgs, output: Output) -> Result<Exit> {
    let survey = block_on(Survey::take(connect))?;
    output.print(&survey.json(), || survey.text())?;
    Ok(Exit::Done)
}

impl Survey {
    pub(super) async fn take(connect: &ConnectArgs) -> Result<Self> {
        let client = connect.open().await?;
        let view = client.cluster().await?;
        if view.addresses.is_empty() {
            // A node alone.
            let report = Report::new(client.status().await?.parse()?)?;
            let node = report.status.node.clone();
            let alone = Surveyed { node, address: String::new(), report: Ok(report) };
            return Ok(Self { nodes: vec![alone] });
        }
        client.close().await;
        let requests = view.addresses.into_iter().map(async |known| {
            let request = connect.status_of(&known.address, NODE_PATIENCE);
            let report = match tokio::time::timeout(NODE_PATIENCE, request).await {
                Ok(json) => json.and_then(Report::new).map_err(|error| format!("{error:#}")),
                Err(_) => Err(format!("no response within {NODE_PATIENCE:?}")),
            };
            let node = known.node.to_string();
            let report = report.and_then(|report| match report.status.node == node {
                true => Ok(report),
                false => Err(format!("{} has this address now", escaped(&report.status.node))),
            });
            Surveyed { node, address: known.address, report }
        });
        Ok(Self { nodes: join_all(requests).await })
    }

    pub(super) fn epoch(&self) -> Option<u64> {
        self.newest()?.status.epoch
    }

    pub(super) fn plan(&self) -> Option<&Plan> {
        self.newest()?.status.plan.as_ref()
    }

    pub(super) fn leadership(&self) -> Option<&Leadership> {
        self.leading()?.status.recovery.as_ref()
    }

    pub(super) fn reachable(&self) -> Vec<&str> {
        self.nodes.iter().filter(|node| node.report.is_ok()).map(|node| &*node.node).collect()
    }

    pub(super) fn json(&self) -> Value {
        let newest = self.newest().map_or(&Value::Null, |report| &report.json);
        let recovery = self.leading().map_or(&Value::Null, |report| &report.json["recovery"]);
        json!({
            "cluster": newest["cluster"]["name"],
            "epoch": newest["epoch"],
            "serving": newest["serving"],
            "leader": self.leader(),
            "leader_epoch": recovery["epoch"],
            "candidates": recovery["candidates"],
            "phase": recovery["phase"],
            "phase_ms": recovery["since_ms"],
            "waiting_for": recovery["waiting_for"],
            "cause": recovery["cause"],
            "generations": recovery["generations"],
            "members": recovery["members"],
            "change": recovery["change"],
            "warnings": recovery["warnings"],
            "register": self.register_user().map(|report| &report.json["register"]),
            "plan": newest["plan"],
            "nodes": self.nodes.iter().map(Surveyed::json).collect::<Vec<_>>(),
        })
    }

    fn text(&self) -> String {
        let newest = self.newest().map(|report| &report.status);
        let cluster = newest.and_then(|status| Some(&*status.cluster.as_ref()?.name));
        let serving = or_unknown(newest.map(|status| status.serving));
        let phase = match self.leadership() {
            None => "no node reports that it leads".to_owned(),
            Some(state) => phase(state),
        };
        let register = self.register_user().and_then(|report| report.status.register.as_ref());
        let [at, state] =
            register.map_or(["unknown"; 2], |register| [&register.at, &register.state]);
        let replication = or_unknown(self.plan().map(|plan| plan.replication));
        let plan = self.plan().cloned().unwrap_or_default();
        let Leadership { members, change, warnings, .. } =
            self.leadership().cloned().unwrap_or_default();
        let mut lines = vec![
            format!("cluster      {}", cluster.unwrap_or("none: a standalone node")),
            format!("epoch        {}, serving: {serving}", or_unknown(self.epoch())),
            format!("leader       {}: {phase}", or_unknown(self.leader())),
            format!("register     {}, {}", escaped(at), spaced(state)),
            format!("proxies      {}", plan.proxies.join(", ")),
            format!("resolvers    {}", plan.resolvers.join(", ")),
            format!("log servers  {}; {replication} copies", plan.log_servers.join(", ")),
        ];
        for (what, nodes) in [
            ("tables", plan.table_servers),
            ("absent", plan.absent),
            ("drained", members.drained),
            ("removed", members.removed),
        ] {
            if !nodes.is_empty() {
                lines.push(format!("{what:<12} {}", nodes.join(", ")));
            }
        }
        lines.extend(members.seats_waiting.iter().map(|what| format!("replacing    {what}")));
        lines.extend(change.map(|change| format!("changing     {}", change_text(&change))));
        lines.extend(warnings.iter().map(|what| format!("warning      {what}")));
        lines.extend(self.nodes.iter().map(Surveyed::text));
        lines.join("\n")
    }

    fn leader(&self) -> Option<&String> {
        self.leading().map(|report| &report.status.node).or(self.plan().map(|plan| &plan.leader))
    }

    /// Prefers the leader, because nodes that have joined do not use the register.
    fn register_user(&self) -> Option<&Report> {
        self.leading().or(self.newest())
    }

    fn newest(&self) -> Option<&Report> {
        self.nodes.iter().flat_map(|node| &node.report).max_by_key(|report| report.status.epoch)
    }

    fn leading(&self) -> Option<&Report> {
        let reports = self.nodes.iter().flat_map(|node| &node.report);
        let states = reports.filter_map(|report| Some((report, report.status.recovery.as_ref()?)));
        Some(states.filter(|(_, state)| state.is_leading()).max_by_key(|(_, state)| state.epoch)?.0)
    }
}

impl Surveyed {
    const fn state(&self) -> &'static str {
        match &self.report {
            Ok(report) if report.status.serving => "serving",
            Ok(_) => "not_serving",
            Err(_) => "unreachable",
        }
    }

    fn json(&self) -> Value {
        let mut line = json!({"node": self.node, "address": self.address, "state": self.state()});
        match &self.report {
            Ok(Report { status, json }) => {
                for key in ["incarnation", "up_ms", "epoch", "roles", "recovery", "connections"] {
                    line[key] = json[key].clone();
                }
                line["label"] = label(status).into();
                line["log_state"] = status.log.state.as_str().into();
                line["damaged_blocks"] = status.log.damage.damaged.into();
                line["links"] =
                    status.links().iter().map(|link| (&link.node, &*link.state)).collect();
            }
            Err(why) => line["error"] = json!(why),
        }
        line
    }

    fn text(&self) -> String {
        let Self { node, address, .. } = self;
        let head = format!("{node:<6} {address:<22} {:<12}", spaced(self.state()));
        match &self.report {
            Err(why) => format!("{head} {why}"),
            Ok(Report { status, .. }) => {
                let roles = Vec::from_iter(status.roles.iter().map(|role| spaced(role))).join(", ");
                let label = label(status).filter(|label| !label.is_empty());
                let label = label.map(|label| format!("  [{label}]")).unwrap_or_default();
                let alarms = alarms(&status.log);
                format!("{head} epoch {:<5} {roles}{label}{alarms}", or_unknown(status.epoch))
            }
        }
    }
}

impl Report {
    fn new(json: Value) -> Result<Self> {
        // From text, so that this crate compiles no second deserializer.
        Ok(Self { status: Status::parse(&json.to_string())?, json })
    }
}

/// One line about a change in progress.
pub(super) fn change_text(Change { log_servers, replication, progress, .. }: &Change) -> String {
    format!("to {} with replication {replication}: {progress}", log_servers.join(", "))
}

fn label(status: &Status) -> Option<&str> {
    status.cluster.as_ref()?.label.as_deref()
}

/// What somebody has to do something about.
fn alarms(log: &Log) -> String {
    let damaged = Some(log.damage.damaged).filter(|count| *count > 0);
    let damaged = damaged.map(|count| format!("  {count} DAMAGED BLOCKS")).unwrap_or_default();
    let full = if log.state == "full" { "  DISK FULL" } else { "" };
    format!("{damaged}{full}")
}
