//! The settings of SET and SHOW.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_client::Version;

use crate::error::{Error, Result, fail, unsupported};
use crate::value::{Kind, Value, Zone};

pub(crate) const SERVER_VERSION: &str = concat!("15.0 (Millrace ", env!("CARGO_PKG_VERSION"), ")");
pub(crate) const READ_ONLY: &str = "transaction_read_only";
pub(crate) const DEFAULT_READ_ONLY: &str = "default_transaction_read_only";
const COMMIT_VERSION: &str = "millrace.commit_version";
/// Clients are told of so many of [`DEFAULTS`], whenever they change.
const REPORTED_COUNT: usize = 10;
const DEFAULTS: [(&str, &str); 19] = [
    ("server_version", SERVER_VERSION),
    ("server_encoding", "UTF8"),
    ("client_encoding", "UTF8"),
    ("DateStyle", "ISO, MDY"),
    ("TimeZone", "UTC"),
    ("integer_datetimes", "on"),
    ("standard_conforming_strings", "on"),
    ("application_name", ""),
    ("in_hot_standby", "off"),
    (DEFAULT_READ_ONLY, "off"),
    (READ_ONLY, ""),
    ("server_version_num", "150000"),
    ("transaction_isolation", "serializable"),
    ("default_transaction_isolation", "serializable"),
    ("extra_float_digits", "1"),
    ("search_path", "public"),
    ("statement_timeout", "0"),
    ("synchronous_commit", "on"),
    (COMMIT_VERSION, ""),
];

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Settings {
    values: Arc<BTreeMap<&'static str, String>>,
    /// As the connection began.
    initial: Arc<BTreeMap<&'static str, String>>,
    pub(crate) zone: Zone,
    pub(crate) statement_timeout: Option<Duration>,
    /// Of the session's last transaction that wrote.
    pub(crate) commit_version: Option<Version>,
}

impl Settings {
    pub(crate) fn new<'a>(given: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Self> {
        let values = Arc::new(BTreeMap::from(DEFAULTS.map(|(name, value)| (name, value.into()))));
        let mut settings = Self {
            initial: values.clone(),
            values,
            zone: Zone::UTC,
            statement_timeout: None,
            commit_version: None,
        };
        given.into_iter().try_for_each(|(name, value)| settings.set(name, Some(value)))?;
        Ok(Self { initial: settings.values.clone(), ..settings })
    }

    /// Without a value, it resets the setting, or `all`.
    pub(crate) fn set(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        if (name, value) == ("all", None) {
            return DEFAULTS
                .iter()
                .filter(|of| of.0 != READ_ONLY)
                .try_for_each(|of| self.set(of.0, None));
        }
        let name = canonical(name)?;
        let mut value = value.unwrap_or(&self.initial[name]).to_owned();
        let plain = value.to_ascii_lowercase().replace(['\'', '-'], "");
        match (name, &*plain) {
            _ if value == self.values[name] => return Ok(()),
            ("application_name", _) => value.truncate(value.floor_char_boundary(63)),
            // Each asks for the shortest exact text.
            ("extra_float_digits", "1" | "2" | "3") if value == plain => {}
            ("TimeZone", _) => {
                self.zone = Zone::named(&value)?;
                if let Zone::Named(zone) = self.zone {
                    value = zone.name().into();
                }
            }
            ("statement_timeout", _) => {
                self.statement_timeout = Some(duration(&value)?).filter(|of| !of.is_zero())
            }
            (READ_ONLY | DEFAULT_READ_ONLY, _) => {
                value = if boolean(&value)? { "on" } else { "off" }.into()
            }
            ("client_encoding", "utf8" | "unicode" | "sql_ascii")
            | ("DateStyle", "iso" | "iso, mdy") => return Ok(()),
            (
                "transaction_isolation" | "default_transaction_isolation",
                "read committed" | "repeatable read",
            ) => return Ok(()),
            _ => return unsupported(format!("{name} = '{value}'")),
        }
        Arc::make_mut(&mut self.values).insert(name, value);
        Ok(())
    }

    pub(crate) fn show(&self, name: &str) -> Result<Value> {
        Ok(match canonical(name)? {
            COMMIT_VERSION => {
                self.commit_version.map_or(Value::Null, |of| Value::Text(of.0.to_string()))
            }
            READ_ONLY => Value::Text(if self.is_read_only() { "on" } else { "off" }.into()),
            name => Value::Text(self.values[name].clone()),
        })
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.values[if self.values[READ_ONLY].is_empty() { DEFAULT_READ_ONLY } else { READ_ONLY }]
            == "on"
    }

    /// What a client must be told that knows these settings.
    pub(crate) fn changes_since(&self, known: Option<&Self>) -> Vec<(&'static str, String)> {
        if known.is_some_and(|known| Arc::ptr_eq(&known.values, &self.values)) {
            return Vec::new();
        }
        let reported =
            DEFAULTS[..REPORTED_COUNT].iter().map(|(name, _)| (*name, self.values[name].clone()));
        reported
            .filter(|(name, value)| known.is_none_or(|known| known.values[name] != *value))
            .collect()
    }
}

pub(crate) fn canonical(name: &str) -> Result<&'static str> {
    let found = DEFAULTS.iter().find(|of| of.0.eq_ignore_ascii_case(name));
    found.map_or_else(|| unsupported(format!("the setting {name}")), |of| Ok(of.0))
}

pub(crate) fn boolean(text: &str) -> Result<bool> {
    let value = Value::from_text(text, Kind::Boolean, Zone::UTC);
    Ok(value.map_err(|error| Error::new("22023", error.message))?.is_true())
}

fn duration(text: &str) -> Result<Duration> {
    let number = text.trim_end_matches(char::is_alphabetic);
    Ok(match (number.trim().parse::<u32>().map(u64::from), &text[number.len()..]) {
        (Ok(count), "" | "ms") => Duration::from_millis(count),
        (Ok(count), "s") => Duration::from_secs(count),
        (Ok(count), "min") => Duration::from_mins(count),
        (Ok(count), "h") => Duration::from_hours(count),
        _ => fail!("22023", "\"{text}\" is not a whole number of ms, s, min or h"),
    })
}
