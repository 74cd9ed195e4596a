//! The settings that must be equal on all nodes, in the form in which the status compares them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use common::internal::{self, Setting};
use common::transport::tls::{self, ServerTls, TlsError};
use kafka_listener::Users;

use super::config::Config;

pub(super) type Settings = BTreeMap<String, String>;

/// A commit that one node accepts must fit the others, and must be judged alike after a failover.
pub(super) fn at_start(config: &Config) -> Settings {
    let knobs = &config.knobs;
    let knobs = [
        ("audit", knobs.audit),
        ("key_bytes_max", knobs.key_bytes_max),
        ("life_versions", knobs.life_versions),
        ("transaction_bytes_max", knobs.transaction_bytes_max),
        ("versions_per_second", knobs.versions_per_second),
    ];
    let stored = for_cluster(config);
    let all = knobs.into_iter().chain(stored.by_name());
    let mut settings =
        Settings::from_iter(all.map(|(name, value)| (name.to_owned(), value.to_string())));
    let file = config.place.as_ref().and_then(|place| place.checksum);
    settings.extend(file.map(|checksum| ("cluster_file".to_owned(), format!("{checksum:08x}"))));
    settings.extend(config.kafka.iter().flat_map(|kafka| &kafka.users).map(of_users));
    settings
}

/// This node's values of the settings that the cluster stores.
pub(super) fn for_cluster(config: &Config) -> internal::Settings {
    let knobs = &config.knobs;
    let grace_ms = config.archive.as_ref().map(|archive| archive.purge_interval.as_millis() as u64);
    let audit_age_ms = if knobs.audit_age_ms == 0 { u64::MAX } else { knobs.audit_age_ms };
    let values = [
        (Setting::ArchivePurgeIntervalMs, grace_ms),
        (Setting::AuditAgeMs, (knobs.audit != 0).then_some(audit_age_ms)),
        (Setting::IdLifeVersions, Some(knobs.id_life_versions)),
    ];
    values.into_iter().filter_map(|(setting, value)| Some((setting, value?))).collect()
}

pub(super) fn of_authorities(tls: &ServerTls) -> Result<Settings, TlsError> {
    let mut settings = Settings::new();
    for (name, path) in [("node_ca", &tls.node_ca), ("client_ca", &tls.client_ca)] {
        let checksum = path.as_deref().map(authority_checksum).transpose()?;
        settings.insert(name.to_owned(), checksum.unwrap_or_else(|| "none".to_owned()));
    }
    Ok(settings)
}

/// Only their names: each node's file may have other salts for the same passwords.
pub(super) fn of_users(users: &Users) -> (String, String) {
    let text = users.to_string();
    let names = text.lines().filter_map(|line| line.split_inclusive(' ').next());
    ("kafka_users".to_owned(), checksum(names.map(str::as_bytes).collect()))
}

fn authority_checksum(path: &Path) -> Result<String, TlsError> {
    let (certificates, lists) = (tls::certificates(path)?, tls::revocation_lists(path)?);
    let parts = certificates.iter().map(AsRef::as_ref).chain(lists.iter().map(AsRef::as_ref));
    Ok(checksum(parts.collect()))
}

fn checksum(parts: BTreeSet<&[u8]>) -> String {
    format!("{:08x}", parts.into_iter().fold(0, crc32c::crc32c_append))
}
