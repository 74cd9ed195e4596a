//! Takes options of `serve` from the environment and the `--config` file.
//!
//! ```text
//!  --quota-bytes 5    overrides    MILLRACE_SERVE_QUOTA_BYTES=5    overrides    quota_bytes = 5
//! ```
//!
//! They are appended to the command line before it is parsed. So a new option needs no code here, and clap
//! checks all options together, wherever they come from. The variables have a prefix of their own because
//! client commands read `MILLRACE_DIR` and `MILLRACE_TLS_CA` with another meaning.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::env;
use std::error::Error;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};
use cli_support::{SERVE_VARIABLE_PREFIX, toml_file};
use common::Knobs;
use toml::Value;

use crate::cli::exit::Failure;

const CONFIG: &str = "config";
const KNOB: &str = "knob";
const KNOBS_TABLE: &str = "knobs";

/// What the environment and the file add to a command line.
#[derive(Default)]
pub(crate) struct Additions {
    pub(crate) arguments: Vec<OsString>,
    /// Where each added option comes from, for errors that name only its flag.
    pub(crate) origins: Vec<String>,
    /// Variables that look like settings and are none.
    pub(crate) ignored: Vec<String>,
}

/// One option's values from one place. A switch has `true` or `false`.
struct Setting {
    origin: String,
    values: Vec<OsString>,
}

/// `root` is the definition of all commands, and `given` is what the command line says to `serve`.
pub(crate) fn additions(mut root: Command, given: &ArgMatches) -> Result<Additions, Failure> {
    root.build();
    let serve = root.find_subcommand("serve").expect("`serve` is a command");
    let options: BTreeMap<&str, &Arg> = serve
        .get_arguments()
        .filter(|option| option.get_action().takes_values() || is_switch(option))
        .filter_map(|option| Some((option.get_long()?, option)))
        .collect();
    let path = given.get_one::<PathBuf>(CONFIG).cloned();
    let path = path.or_else(|| Some(read_variable(&variable(CONFIG))?.into()));
    let mut file = path.map(|path| read_file(&path, &options)).transpose()?.unwrap_or_default();

    let mut additions =
        Additions { ignored: stray_variables(&root, &options), ..Additions::default() };
    for (long, option) in options {
        let (from_file, source) = (file.remove(long), given.value_source(option.get_id().as_str()));
        let settings = if long == KNOB {
            // Knobs merge by name, and the last value counts: the flags are repeated at the end.
            let flags = given.get_raw(option.get_id().as_str()).into_iter().flatten();
            let flags = Setting { origin: String::new(), values: flags.map(Into::into).collect() };
            vec![from_file, from_environment(long, option)?, Some(flags)]
        } else {
            match source {
                Some(ValueSource::CommandLine) => continue,
                // The option has an older variable, which clap reads itself.
                Some(ValueSource::EnvVariable) => vec![from_environment(long, option)?],
                _ => vec![from_environment(long, option)?.or(from_file)],
            }
        };
        settings.into_iter().flatten().for_each(|setting| additions.push(long, option, setting));
    }
    Ok(additions)
}

impl Additions {
    fn push(&mut self, long: &str, option: &Arg, setting: Setting) {
        for value in &setting.values {
            let mut argument = OsString::from(format!("--{long}"));
            if !is_switch(option) {
                argument.extend([OsStr::new("="), value]);
            } else if value != "true" {
                return;
            }
            self.arguments.push(argument);
        }
        if long != KNOB {
            self.origins.push(format!("--{long} is set by {}", setting.origin));
        }
    }
}

fn from_environment(long: &str, option: &Arg) -> Result<Option<Setting>, Failure> {
    let origin = variable(long);
    let Some(value) = read_variable(&origin) else { return Ok(None) };
    let values = match value.to_str() {
        Some("1") if is_switch(option) => vec!["true".into()],
        Some("0") if is_switch(option) => vec!["false".into()],
        Some(list) if is_list(option) => list.split(',').map(|item| item.trim().into()).collect(),
        _ => vec![value],
    };
    let checked = values.iter().try_for_each(|value| check(option, value));
    checked.map_err(|why| Failure::usage(format!("config_value: {origin} {why}")))?;
    Ok(Some(Setting { origin, values }))
}

/// The settings of a file, by the options' long names.
fn read_file(
    path: &Path,
    options: &BTreeMap<&str, &Arg>,
) -> Result<BTreeMap<String, Setting>, Failure> {
    let wrong =
        |code: &str, why: String| Failure::usage(format!("{code}: {}: {why}", path.display()));
    let text = toml_file::read(path).map_err(|error| wrong("config_file", error.to_string()))?;
    let table: toml::Table = toml_file::parse(&text).map_err(|why| wrong("config_file", why))?;
    let directory = path.parent().unwrap_or(Path::new(""));
    let mut settings = BTreeMap::new();
    for (key, value) in &table {
        let long = if key == KNOBS_TABLE { KNOB.to_owned() } else { key.replace('_', "-") };
        let values = match options.get(long.as_str()).filter(|_| long != CONFIG) {
            None => return Err(wrong("config_key", unknown_key(key))),
            Some(_) if key == KNOBS_TABLE => knob_values(value, options),
            Some(option) => {
                file_values(option, value, directory).map_err(|why| format!("{key} {why}"))
            }
        };
        let values = values.map_err(|why| wrong("config_value", why))?;
        let setting = Setting { origin: format!("`{key}` in {}", path.display()), values };
        if settings.insert(long.clone(), setting).is_some() {
            return Err(wrong("config_key", format!("two keys set --{long}")));
        }
    }
    Ok(settings)
}

fn unknown_key(key: &str) -> String {
    let hint = if Knobs::default().set(key, 0) {
        "a knob belongs in the [knobs] table"
    } else {
        "the keys are the options in `millrace serve --help`, other than --config"
    };
    format!("unknown key {key:?}; {hint}")
}

fn knob_values(table: &Value, options: &BTreeMap<&str, &Arg>) -> Result<Vec<OsString>, String> {
    let knob = |(name, value): (&String, &Value)| {
        if options.contains_key(name.replace('_', "-").as_str()) {
            return Err(format!("unknown knob {name:?}; options belong above the [knobs] table"));
        }
        if !Knobs::default().set(name, 0) {
            return Err(format!("unknown knob {name:?}; see `millrace knobs`"));
        }
        let number = value.as_integer().filter(|number| *number >= 0);
        let number =
            number.ok_or_else(|| format!("{name} ({value}) must be a non-negative integer"))?;
        Ok(format!("{name}={number}").into())
    };
    table.as_table().ok_or("knobs must be a table")?.iter().map(knob).collect()
}

fn file_values(option: &Arg, value: &Value, directory: &Path) -> Result<Vec<OsString>, String> {
    let is_path = option.get_value_parser().type_id() == TypeId::of::<PathBuf>();
    let is_location = option.get_value_names().is_some_and(|names| names == ["LOCATION"]);
    let names_file =
        |text: &str| !text.is_empty() && (is_path || (is_location && !text.contains("://")));
    let convert = |value: &Value| {
        let text: OsString = match value {
            Value::String(text) if names_file(text) => directory.join(text).into(),
            Value::String(text) => text.into(),
            Value::Integer(_) | Value::Float(_) if !is_path => value.to_string().into(),
            Value::Boolean(_) if is_switch(option) => value.to_string().into(),
            _ => return Err(format!("cannot be a TOML {}", value.type_str())),
        };
        check(option, &text).map(|()| text)
    };
    match value {
        Value::Array(items) if is_list(option) => items.iter().map(convert).collect(),
        _ => Ok(vec![convert(value)?]),
    }
}

/// Parses a value on its own, so that the error can say where it comes from.
fn check(option: &Arg, value: &OsStr) -> Result<(), String> {
    let alone = Arg::new("value").value_parser(option.get_value_parser().clone());
    let command = Command::new("check").no_binary_name(true).arg(alone);
    let Err(error) = command.try_get_matches_from([OsStr::new("--"), value]) else { return Ok(()) };
    let choices = option.get_value_parser().possible_values().into_iter().flatten();
    let choices: Vec<String> = choices.map(|choice| choice.get_name().to_owned()).collect();
    let shown =
        if option.is_hide_env_values_set() { "***".to_owned() } else { format!("{value:?}") };
    Err(match error.source() {
        Some(cause) => format!("({shown}) is invalid: {cause}"),
        None if choices.is_empty() => format!("({shown}) must be non-empty text"),
        None => format!("({shown}) must be one of {}", choices.join(", ")),
    })
}

/// Misspelled variables, and those that lack the prefix and that no other command reads.
fn stray_variables(root: &Command, options: &BTreeMap<&str, &Arg>) -> Vec<String> {
    let is_known = |name: &str| options.keys().any(|long| variable(long) == name);
    let explain = |name: String| {
        let prefixed = format!("{SERVE_VARIABLE_PREFIX}{}", name.strip_prefix("MILLRACE_")?);
        if name.starts_with(SERVE_VARIABLE_PREFIX) && !is_known(&name) {
            return Some(format!("{name} has no effect: `serve` has no such option"));
        }
        (is_known(&prefixed) && !reads_variable(root, &name))
            .then(|| format!("{name} has no effect: `serve` reads {prefixed}"))
    };
    env::vars_os().filter_map(|(name, _)| explain(name.into_string().ok()?)).collect()
}

fn reads_variable(command: &Command, name: &str) -> bool {
    command.get_arguments().any(|option| option.get_env() == Some(OsStr::new(name)))
        || command.get_subcommands().any(|inner| reads_variable(inner, name))
}

fn variable(long: &str) -> String {
    format!("{SERVE_VARIABLE_PREFIX}{}", long.replace('-', "_").to_uppercase())
}

/// An empty variable counts as unset, which is what templates of service files produce.
fn read_variable(name: &str) -> Option<OsString> {
    env::var_os(name).filter(|value| !value.is_empty())
}

fn is_switch(option: &Arg) -> bool {
    matches!(option.get_action(), ArgAction::SetTrue | ArgAction::SetFalse)
}

fn is_list(option: &Arg) -> bool {
    matches!(option.get_action(), ArgAction::Append)
}
