//! The environment variables that replay a failure or widen a search.

use core::ops::{Range, RangeInclusive};
use std::collections::BTreeSet;
use std::env;
use std::path::PathBuf;

use sim::harness::FaultId;

const SEED: &str = "MILLRACE_SIM_SEED";
const SEEDS: &str = "MILLRACE_SIM_SEEDS";
const FAULTS: &str = "MILLRACE_SIM_FAULTS";
pub(crate) const HTML: &str = "MILLRACE_SIM_HTML";

pub(crate) struct Environment {
    pub(crate) seed: Option<u64>,
    seeds: Option<Range<u64>>,
    pub(crate) faults: Option<BTreeSet<FaultId>>,
    pub(crate) html: Option<PathBuf>,
}

impl Environment {
    pub(crate) fn read() -> Result<Self, String> {
        let seed = parse(SEED, "a number from 0 to 2^64 - 1", |text| text.parse().ok())?;
        let seeds = parse(SEEDS, "a range that is not empty, such as 0..1000", |text| {
            let (from, to) = text.split_once("..")?;
            Some(from.parse().ok()?..to.parse().ok()?)
                .filter(|range: &Range<u64>| !range.is_empty())
        })?;
        let faults = parse(FAULTS, "none, or a list such as 3,17,messages", |text| match text {
            "none" => Some(BTreeSet::new()),
            _ => text.split(',').map(|id| id.trim().parse().ok()).collect(),
        })?;
        if faults.is_some() && seed.is_none() {
            return Err(format!("{FAULTS} names the faults of one seed: set {SEED} too"));
        }
        let html = env::var_os(HTML).filter(|path| !path.is_empty()).map(PathBuf::from);
        Ok(Self { seed, seeds, faults, html })
    }

    pub(crate) fn seeds(&self, default: &Range<u64>) -> RangeInclusive<u64> {
        match (self.seed, self.seeds.as_ref().unwrap_or(default)) {
            (Some(seed), _) => seed..=seed,
            (None, Range { end: 0, .. }) => RangeInclusive::new(1, 0),
            (None, seeds) => seeds.start..=seeds.end - 1,
        }
    }
}

/// The assignments that replay a run.
pub(crate) fn assignments(seed: u64, only: Option<&BTreeSet<FaultId>>) -> String {
    let Some(only) = only else { return format!("{SEED}={seed}") };
    let ids: Vec<String> = only.iter().map(FaultId::to_string).collect();
    let list = if ids.is_empty() { "none".to_owned() } else { ids.join(",") };
    format!("{SEED}={seed} {FAULTS}={list}")
}

/// An empty variable counts as unset.
fn parse<T>(
    name: &str,
    expected: &str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<Option<T>, String> {
    let value = env::var_os(name).unwrap_or_default();
    match value.to_string_lossy().trim() {
        "" => Ok(None),
        text => {
            parse(text).map(Some).ok_or_else(|| format!("{name} ({text:?}) must be {expected}"))
        }
    }
}
