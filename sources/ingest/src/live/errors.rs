//! The refusals that all live sources share.

use anyhow::Result;
use common::{Code, Refusal};
use db_connect::SettingsError;
use db_connect::url::UrlError;

pub(super) fn refuse<T>(code: Code, detail: impl Into<String>) -> Result<T> {
    Err(Refusal::new(code, detail).into())
}

/// The text after one of the schemes. No error repeats the URL, which may hold a password.
pub(super) fn strip_scheme<'a>(url: &'a str, schemes: [&str; 2]) -> Result<&'a str, Refusal> {
    let rest = schemes.iter().find_map(|scheme| url.strip_prefix(scheme));
    let expected = || format!("the URL must have the form {}USER@HOST:PORT/DATABASE", schemes[0]);
    rest.ok_or_else(|| Refusal::new(Code::Malformed, expected()))
}

pub(super) fn invalid_url(error: impl Into<SettingsError>) -> Refusal {
    let detail = match error.into() {
        SettingsError::Url(UrlError::Value { name, rule }) => format!("{name} {rule}"),
        other => other.to_string(),
    };
    Refusal::new(Code::Malformed, format!("database URL: {detail}"))
}
