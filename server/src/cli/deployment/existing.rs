//! The nodes that already have a directory. A new node inherits the settings of the first of them.

use std::path::{Component, Path, PathBuf};

use anyhow::Result;
use cli_support::layout::CLIENT_FILE;
use cli_support::toml_file;
use common::transport::host;
use toml::{Table, Value};

use super::files::replace;
use super::node::{offset_port, port};
use super::{CONFIG_FILE, Files, NodePlan, issued};
use crate::cli::exit::Failure;
use crate::definition::Definition;

#[derive(Default)]
pub(in crate::cli) struct Existing {
    /// The addresses of the nodes that are not in the cluster file.
    pub(in crate::cli) joined: Vec<String>,
    /// The directory that `settings` come from.
    pub(in crate::cli) source: Option<PathBuf>,
    pub(super) settings: Table,
    pub(super) extra_names: Vec<String>,
    /// The hosts and ports of all listeners.
    ports: Vec<(String, u16)>,
}

impl Existing {
    pub(in crate::cli) fn read(directory: &Path, definition: &Definition) -> Result<Self> {
        let defined = definition.nodes.iter().map(|node| {
            (directory.join(NodePlan::defined(node).directory()), Some(&node.address[..]))
        });
        let is_joined = |path: &PathBuf| {
            path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"join-"))
        };
        let mut existing = Self::default();
        let joined = entries(directory).into_iter().filter(is_joined).map(|path| (path, None));
        for (node, address) in defined.chain(joined) {
            let Some(settings) = read_table(&node.join(CONFIG_FILE))? else { continue };
            let text = |key: &str| settings.get(key)?.as_str();
            existing.joined.extend(text("advertise").map(str::to_owned));
            let host = host(address.or(text("advertise")).unwrap_or_default());
            let ports =
                ["listen", "http", "kafka", "api"].into_iter().filter_map(|key| port(text(key)?));
            existing.ports.extend(ports.map(|port| (host.to_owned(), port)));
            if existing.source.is_none() {
                existing.extra_names = issued::extra_names(&node.join(NodePlan::CERTIFICATE_FILE));
                existing.settings = settings;
                existing.source = Some(node);
            }
        }
        Ok(existing)
    }

    pub(super) fn text(&self, key: &str) -> Option<&str> {
        self.settings.get(key)?.as_str()
    }

    /// The inherited port of a listener, or the next one that is free on the host of `address`.
    pub(super) fn free_port(&self, key: &str, address: &str, taken: Option<u16>) -> Option<u16> {
        let own = [port(address), offset_port(address), taken];
        let is_free = |port: &u16| {
            !own.contains(&Some(*port)) && !self.ports.contains(&(host(address).to_owned(), *port))
        };
        (port(self.text(key)?)?..=u16::MAX).find(is_free)
    }

    /// Adds the file that an inherited setting names, if that is inside the source's directory.
    pub(super) fn copy_file(&self, value: &Value, files: &mut Files) -> Result<()> {
        let Some((source, name)) = self.source.as_ref().zip(value.as_str()) else { return Ok(()) };
        let is_inside = Path::new(name)
            .components()
            .all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
        if is_inside && source.join(name).is_file() && files.contents(name).is_none() {
            files.add_secret(name, std::fs::read(source.join(name))?);
        }
        Ok(())
    }
}

/// Adds a node to the clients' files, which would otherwise name no live node once all are replaced.
pub(in crate::cli) fn tell_clients(directory: &Path, address: &str) -> Result<()> {
    for client in entries(&directory.join("clients")).into_iter().chain([directory.to_owned()]) {
        let path = client.join(CLIENT_FILE);
        if let Some(mut settings) = read_table(&path)?
            && let Some(Value::Array(addresses)) = settings.get_mut("connect")
            && !addresses.contains(&address.into())
        {
            addresses.push(address.into());
            replace(&path, &settings.to_string())?;
        }
    }
    Ok(())
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.path()));
    paths.sort();
    paths
}

fn read_table(path: &Path) -> Result<Option<Table>, Failure> {
    let read = || toml_file::parse(&toml_file::read(path).map_err(|error| error.to_string())?);
    let table = path.exists().then(read).transpose();
    table.map_err(|why: String| Failure::usage(format!("config_file: {}: {why}", path.display())))
}
