//! A node's verdict on its cluster.

use serde::{Deserialize, Serialize};

use crate::object::objects;

objects! {
    struct Health {
        verdict: Verdict,
        summary: String,
        tolerates: Tolerance,
        problems: Vec<Problem>,
        nodes: Vec<NodeHealth>,
    }

    /// How many more failures of each kind leave the cluster serving.
    #[derive(Copy, PartialEq, Eq)]
    struct Tolerance {
        /// Of any nodes, in the worst case.
        nodes: usize,
        log_servers: usize,
        leader_candidates: usize,
        /// 1 if the register is up and apart from the nodes: a serving epoch does not need it.
        register: usize,
    }

    struct Problem { level: Level, code: String, what: String, action: String }

    struct NodeHealth {
        node: String,
        address: Option<String>,
        label: Option<String>,
        up: bool,
        drained: bool,
        absent: bool,
        roles: Vec<String>,
        /// Null until the node has sent a summary.
        candidate: Option<bool>,
        up_ms: Option<u64>,
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    #[default]
    Healthy,
    Degraded,
    ReadOnly,
    Unavailable,
    /// From a later release.
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// Commits fail or wait.
    Critical,
    /// Redundancy is reduced, or an outage lies ahead.
    Warning,
    /// Does not affect the verdict.
    Notice,
    /// From a later release.
    #[serde(other)]
    #[default]
    Unknown,
}

impl Verdict {
    pub const ALL: [Self; 4] = [Self::Healthy, Self::Degraded, Self::ReadOnly, Self::Unavailable];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::ReadOnly => "read_only",
            Self::Unavailable => "unavailable",
            Self::Unknown => "unknown",
        }
    }
}
