//! A group's configs. Under the consumer protocol they replace the clients' own timeouts.

use core::ops::RangeInclusive;
use core::time::Duration;
use std::collections::BTreeMap;

use super::{SESSION_TIMEOUT_MAX, check_name};
use crate::Gateway;
use crate::error::{Kafka, Result, fail};
use crate::state::rows::GroupConfigRow;

/// Names, and defaults in ticks.
const CONFIGS: [(&str, u32); 2] =
    [("consumer.heartbeat.interval.ms", 50), ("consumer.session.timeout.ms", 450)];
const VALUES_MS: RangeInclusive<u128> = 100..=SESSION_TIMEOUT_MAX.as_millis();

/// The heartbeat interval and the session timeout: name, value, and whether the group sets it.
type Entries = [(&'static str, Duration, bool); 2];

impl Gateway {
    pub(crate) fn group_configs(&self, group: &str) -> Entries {
        self.group_entries(self.store.state().group_configs.get(group).map(|stored| &stored.row))
    }

    pub(crate) async fn alter_group_configs(
        &self,
        group: &str,
        applies: bool,
        edit: impl Fn(&mut BTreeMap<String, String>) -> Result<()>,
    ) -> Result<()> {
        check_name(group)?;
        let group = group.to_owned();
        let altered = self.store.transact(|state, changes| {
            let mut row =
                state.group_configs.get(&group).map(|of| of.row.clone()).unwrap_or_default();
            edit(&mut row.0)?;
            let [interval, (name, timeout, _)] = self.group_entries(Some(&row));
            let min = self.config.session_timeout_min.max(interval.1 + Duration::from_millis(1));
            if timeout < min {
                return fail(
                    Kafka::InvalidConfig,
                    format!(
                        "{name} ({}) must be at least {}",
                        timeout.as_millis(),
                        min.as_millis()
                    ),
                );
            }
            match (applies, row.0.is_empty()) {
                (false, _) => Ok(()),
                (true, true) => changes.delete::<GroupConfigRow>(&group),
                (true, false) => changes.put(&state.group_configs, &group, &row),
            }
        });
        altered.await
    }

    fn group_entries(&self, row: Option<&GroupConfigRow>) -> Entries {
        CONFIGS.map(|(name, ticks)| {
            let own = row.and_then(|row| row.0.get(name)?.parse().ok());
            (name, own.map_or(self.config.tick * ticks, Duration::from_millis), own.is_some())
        })
    }
}

/// Returns the value to store.
pub(crate) fn validate_config(name: &str, value: &str) -> Result<String> {
    if !CONFIGS.iter().any(|known| known.0 == name) {
        return fail(Kafka::InvalidConfig, format!("unknown group config {name:?}"));
    }
    match value.trim().parse::<u128>() {
        Ok(ms) if VALUES_MS.contains(&ms) => Ok(ms.to_string()),
        _ => fail(
            Kafka::InvalidConfig,
            format!("{name} ({value:?}) must be from {} to {}", VALUES_MS.start(), VALUES_MS.end()),
        ),
    }
}
