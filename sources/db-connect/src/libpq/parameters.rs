//! libpq's connection parameters: their names, their environment variables and the accepted values.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::str::FromStr;

use self::Accepts::{Any, Only};
use crate::url::{ServerUrl, UrlError};

enum Accepts {
    Any,
    /// These values, and the error text for any other.
    Only(&'static [&'static str], &'static str),
}

const UNSUPPORTED: Accepts = Only(&[], "is not supported and cannot be ignored safely");
const BOOLEAN: Accepts = Only(&["0", "1"], "must be 0 or 1");

/// URL option, environment variable (empty if there is none), values.
const PARAMETERS: &[(&str, &str, Accepts)] = &[
    ("host", "PGHOST", Any),
    ("hostaddr", "PGHOSTADDR", Any),
    ("port", "PGPORT", Any),
    ("dbname", "PGDATABASE", Any),
    ("user", "PGUSER", Any),
    ("password", "PGPASSWORD", Any),
    ("passfile", "PGPASSFILE", Any),
    ("options", "PGOPTIONS", Any),
    ("application_name", "PGAPPNAME", Any),
    ("fallback_application_name", "", Any),
    ("connect_timeout", "PGCONNECT_TIMEOUT", Any),
    ("tcp_user_timeout", "", Any),
    ("keepalives", "", BOOLEAN),
    ("keepalives_idle", "", Any),
    ("keepalives_interval", "", Any),
    ("keepalives_count", "", Any),
    (
        "target_session_attrs",
        "PGTARGETSESSIONATTRS",
        Only(
            &["any", "read-write", "primary", "prefer-standby"],
            "must allow the primary: any, read-write, primary or prefer-standby",
        ),
    ),
    (
        "load_balance_hosts",
        "PGLOADBALANCEHOSTS",
        Only(&["disable", "random"], "must be disable or random"),
    ),
    (
        "channel_binding",
        "PGCHANNELBINDING",
        Only(&["disable", "prefer", "require"], "must be disable, prefer or require"),
    ),
    ("sslmode", "PGSSLMODE", Any),
    ("requiressl", "PGREQUIRESSL", BOOLEAN),
    ("sslrootcert", "PGSSLROOTCERT", Any),
    ("sslcert", "PGSSLCERT", Any),
    ("sslkey", "PGSSLKEY", Any),
    ("sslsni", "PGSSLSNI", BOOLEAN),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION", Any),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", Any),
    (
        "sslcertmode",
        "PGSSLCERTMODE",
        Only(&["disable", "allow"], "supports only disable and allow"),
    ),
    ("sslnegotiation", "PGSSLNEGOTIATION", Only(&["postgres"], "supports only postgres")),
    (
        "gssencmode",
        "PGGSSENCMODE",
        Only(&["disable", "prefer"], "supports only disable and prefer"),
    ),
    ("min_protocol_version", "PGMINPROTOCOLVERSION", Only(&["3.0"], "supports only 3.0")),
    ("sslcrl", "PGSSLCRL", UNSUPPORTED),
    ("sslcrldir", "PGSSLCRLDIR", UNSUPPORTED),
    ("require_auth", "PGREQUIREAUTH", UNSUPPORTED),
    ("requirepeer", "PGREQUIREPEER", UNSUPPORTED),
    ("service", "PGSERVICE", UNSUPPORTED),
    // No effect: the client speaks protocol 3.0 in UTF-8, without compression or GSSAPI.
    ("max_protocol_version", "", Any),
    ("client_encoding", "", Any),
    ("sslcompression", "", Any),
    ("krbsrvname", "", Any),
    ("gsslib", "", Any),
    ("gssdelegation", "", Any),
];

/// Whether a PostgreSQL URL may have this option.
pub(super) fn is_parameter(name: &str) -> bool {
    PARAMETERS.iter().any(|(option, ..)| *option == name)
}

/// The parameters that are set. No `Debug`: one may be a password.
pub(super) struct Parameters {
    /// By option name: the option or variable that set it, and the value.
    values: BTreeMap<&'static str, (&'static str, String)>,
    home: Option<PathBuf>,
    /// Overrides the location of the system's CA bundle.
    pub(super) system_roots: Option<PathBuf>,
}

impl Parameters {
    /// Takes each parameter from the URL, or else from the environment. An empty value counts as unset.
    pub(super) fn gather(
        url: &ServerUrl,
        environment: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<Self, UrlError> {
        let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
        let mut values = BTreeMap::new();
        for &(option, variable_name, ref accepts) in PARAMETERS {
            let (name, value) = match url.options.get(option).filter(|value| !value.is_empty()) {
                Some(value) => (option, Some(value.into())),
                None if variable_name.is_empty() => continue,
                None => (variable_name, variable(variable_name)),
            };
            let Some(value) = value.map(OsString::into_string) else { continue };
            let value = value.map_err(|_| UrlError::Value { name, rule: "must be UTF-8" })?;
            if let Only(allowed, rule) = accepts
                && !allowed.contains(&value.as_str())
            {
                return Err(UrlError::Value { name, rule });
            }
            values.insert(option, (name, value));
        }
        let path = |name| variable(name).map(PathBuf::from);
        Ok(Self { values, home: path("HOME"), system_roots: path("SSL_CERT_FILE") })
    }

    pub(super) fn text(&self, option: &str) -> Option<&str> {
        self.values.get(option).map(|(_, value)| value.as_str())
    }

    pub(super) fn is_in_url(&self, option: &str) -> bool {
        self.values.get(option).is_some_and(|(name, _)| *name == option)
    }

    /// An integer; zero and below mean the default.
    pub(super) fn positive(&self, option: &'static str) -> Result<Option<u32>, UrlError> {
        let Some(text) = self.text(option) else { return Ok(None) };
        let number: i32 =
            text.trim().parse().map_err(|_| self.error(option, "must be an integer"))?;
        Ok(u32::try_from(number).ok().filter(|number| *number > 0))
    }

    /// A comma-separated list, with `None` for an empty item.
    pub(super) fn list<T: FromStr>(
        &self,
        option: &'static str,
        rule: &'static str,
    ) -> Result<Vec<Option<T>>, UrlError> {
        let items = self.text(option).into_iter().flat_map(|text| text.split(','));
        let parsed = items.map(|item| (!item.is_empty()).then(|| item.parse()).transpose());
        parsed.collect::<Result<_, _>>().map_err(|_| self.error(option, rule))
    }

    /// The file that the option names, or else its default in the home directory if that exists.
    pub(super) fn file(&self, option: &str, default: &str) -> Option<PathBuf> {
        let default = || Some(self.home.as_ref()?.join(default)).filter(|path| path.exists());
        self.text(option).map(PathBuf::from).or_else(default)
    }

    /// An error that names the option, or the variable if the value came from there.
    pub(super) fn error(&self, option: &'static str, rule: &'static str) -> UrlError {
        let name = self.values.get(option).map_or(option, |(name, _)| name);
        UrlError::Value { name, rule }
    }
}
