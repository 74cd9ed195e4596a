//! The directory of one node: its configuration, its certificate, and copies of the shared files.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use cli_support::layout::{DEFINITION_FILE, node_directory};
use common::{NodeId, transport};
use rcgen::KeyPair;
use rustls::pki_types::ServerName;

use super::{
    Authority, CLIENT_CA_FILE, Existing, Files, NODE_CA_FILE, POLICY_FILE, REGISTER_FILES, Subject,
    addresses, key_file, setting,
};
use crate::cli::exit::Failure;
use crate::definition::{DefinedNode, Definition, NAME_BYTES_MAX};

pub(in crate::cli) const CONFIG_FILE: &str = "millrace.toml";
/// Leaves room for several nodes on consecutive ports of one host.
const HTTPS_PORT_OFFSET: u16 = 1000;
const DATA_DIRECTORY: &str = "data";
/// Settings that some nodes have, and that no other node may inherit.
const OWN_KEYS: [&str; 6] = ["node", "join", "advertise", "label", "tls_name", "tls_ca"];

/// What goes into a node's configuration.
#[derive(Args, Debug)]
pub(in crate::cli) struct NodeArgs {
    /// Data directory on the node's host; a relative one is inside the node's directory (default: data).
    #[arg(long, value_name = "DIR")]
    pub(in crate::cli) data_dir: Option<String>,
    /// Serves the Kafka protocol over TLS on this TCP port; further nodes of the cluster file on a host count
    /// up from it.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    kafka_port: Option<u16>,
    /// Serves the API over TLS on this TCP port, which counts up like --kafka-port.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    api_port: Option<u16>,
    /// Archives to s3://BUCKET/PREFIX, or to an absolute path that all nodes share.
    #[arg(long, value_name = "LOCATION", value_parser = parse_archive)]
    archive: Option<String>,
    /// URL of an S3 server other than AWS.
    #[arg(long, value_name = "URL", requires = "archive")]
    s3_endpoint: Option<String>,
    /// A further host name or IP address in the node's certificate, such as a load balancer's; repeatable.
    #[arg(long = "extra-name", value_name = "NAME", value_parser = parse_name)]
    extra_names: Vec<String>,
}

impl NodeArgs {
    pub(in crate::cli) fn extra_names_or<'a>(&'a self, inherited: &'a [String]) -> &'a [String] {
        if self.extra_names.is_empty() { inherited } else { &self.extra_names }
    }
}

/// `HOST:PORT` or `HOST:PORT=LABEL`.
#[derive(Clone, Debug)]
pub(in crate::cli) struct NodeSpec {
    pub(in crate::cli) address: String,
    pub(in crate::cli) label: String,
}

impl std::str::FromStr for NodeSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (address, label) = text.split_once('=').unwrap_or((text, ""));
        let host = transport::host(address);
        let is_bracketed = !host.contains(':') || address.starts_with('[');
        if port(address).is_none() || !is_bracketed || ServerName::try_from(host).is_err() {
            return Err("expected HOST:PORT or HOST:PORT=LABEL, with a port above 0".to_owned());
        }
        if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
            return Err("give the address at which others reach the node".to_owned());
        }
        if label.len() > NAME_BYTES_MAX {
            return Err(format!(
                "the label has {} bytes; the limit is {NAME_BYTES_MAX}",
                label.len()
            ));
        }
        Ok(Self { address: address.to_owned(), label: label.to_owned() })
    }
}

/// A node that gets a directory.
pub(in crate::cli) struct NodePlan {
    /// `None` if it is not in the cluster configuration, and joins.
    pub(in crate::cli) id: Option<NodeId>,
    pub(in crate::cli) address: String,
    label: String,
    tls_name: String,
}

impl NodePlan {
    pub(in crate::cli) const CERTIFICATE_FILE: &str = "tls/node.pem";

    pub(in crate::cli) fn defined(node: &DefinedNode) -> Self {
        let DefinedNode { id, address, label, tls_name, .. } = node.clone();
        Self { id: Some(id), address, label, tls_name }
    }

    pub(in crate::cli) fn joining(NodeSpec { address, label }: NodeSpec) -> Self {
        // The leader assigns its id later, and a whole address may be too long for a name.
        let tls_name = tls_name(&format!("join-{:08x}", crc32c::crc32c(address.as_bytes())));
        Self { id: None, address, label, tls_name }
    }

    /// Relative to the directory of `cluster init`.
    pub(in crate::cli) fn directory(&self) -> PathBuf {
        match self.id {
            Some(id) => node_directory("".as_ref(), id.0),
            None => {
                format!("join-{}", self.address.replace(['[', ']'], "").replace(':', "-")).into()
            }
        }
    }

    pub(in crate::cli) fn subject<'a>(&'a self, extra_names: &'a [String]) -> Subject<'a> {
        Subject::Node {
            tls_name: &self.tls_name,
            host: transport::host(&self.address),
            extra_names,
        }
    }

    /// The contents of its directory. `shared` holds the originals of the files that all nodes have.
    pub(in crate::cli) fn files(
        &self,
        definition: &Definition,
        shared: &Files,
        args: &NodeArgs,
        existing: &Existing,
        authority: &Authority,
        days: u16,
    ) -> Result<Files> {
        let (mut files, key) = (Files::default(), KeyPair::generate()?);
        let subject = self.subject(args.extra_names_or(&existing.extra_names));
        files.add(Self::CERTIFICATE_FILE, authority.sign(&subject, &key, days)?);
        files.add_secret(key_file(Self::CERTIFICATE_FILE), key.serialize_pem());
        let original = |path| shared.contents(path).with_context(|| format!("{path} is missing"));
        for path in [NODE_CA_FILE, CLIENT_CA_FILE, POLICY_FILE] {
            files.add(path, original(path)?);
        }
        let mut config = self.config(definition, args, existing)?;
        // The register's URL may hold a password.
        files.add_secret(DEFINITION_FILE, original(DEFINITION_FILE)?);
        for (option, path) in REGISTER_FILES {
            let Some(bytes) = shared.contents(path) else { continue };
            files.add_secret(path, bytes);
            config += &setting(option, path);
        }
        let own: toml::Table = config.parse()?;
        let mut rest = existing.settings.clone();
        rest.retain(|key, _| {
            let key = key.replace('-', "_");
            !own.contains_key(&key) && !OWN_KEYS.contains(&&*key)
        });
        rest.values().try_for_each(|value| existing.copy_file(value, &mut files))?;
        if existing.source.is_none() {
            rest = "[knobs]\nspread_replicas = 1".parse()?;
        }
        // Last, because every key after a table's header belongs to the table.
        files.add(CONFIG_FILE, format!("{config}\n{rest}"));
        Ok(files)
    }

    fn config(
        &self,
        definition: &Definition,
        args: &NodeArgs,
        existing: &Existing,
    ) -> Result<String> {
        let host = transport::host(&self.address);
        let port = port(&self.address).with_context(|| format!("{} has no port", self.address))?;
        let listen = |port| SocketAddr::new(listen_ip(host), port).to_string();
        let mut others = addresses(definition, &existing.joined);
        others.retain(|address| *address != self.address);
        let is_alone = others.iter().all(|address| transport::host(address) != host);
        let inherited = existing.text("dir").filter(|dir| is_alone && dir.starts_with('/'));
        let mut lines = vec![
            "# Options of `millrace serve`. Paths are relative to this file.\n".to_owned(),
            setting("dir", args.data_dir.as_deref().or(inherited).unwrap_or(DATA_DIRECTORY)),
            setting("listen", listen(port)),
            setting("cluster", DEFINITION_FILE),
        ];
        lines.extend(match self.id {
            Some(id) => vec![format!("node = {}\n", id.0)],
            None => vec![
                setting("join", others),
                setting("advertise", self.address.as_str()),
                setting("label", self.label.as_str()),
                setting("tls_name", self.tls_name.as_str()),
                setting("tls_ca", NODE_CA_FILE),
            ],
        });
        lines.extend([
            setting("tls_cert", Self::CERTIFICATE_FILE),
            setting("tls_key", key_file(Self::CERTIFICATE_FILE).display().to_string()),
            setting("tls_client_ca", CLIENT_CA_FILE),
            setting("policy", POLICY_FILE),
            setting("http", listen(https_port(definition, &self.address)?)),
            setting("http_tls", true),
        ]);
        let gateway_port = |name, given: Option<u16>, other| match given {
            Some(first) => self.gateway_port(definition, name, first, other).map(Some),
            None => Ok(existing.free_port(name, &self.address, other)),
        };
        let kafka = gateway_port("kafka", args.kafka_port, None)?;
        if let Some(kafka) = kafka {
            let (bracketed_host, _) = self.address.rsplit_once(':').unwrap_or_default();
            lines.extend([
                setting("kafka", listen(kafka)),
                setting("kafka_advertise", format!("{bracketed_host}:{kafka}")),
                setting("kafka_tls", true),
            ]);
            if existing.text("kafka").is_none() {
                lines.push(setting("kafka_auth", "either"));
            }
        }
        let other = if args.api_port.is_some() { args.kafka_port } else { kafka };
        if let Some(api) = gateway_port("api", args.api_port, other)? {
            lines.extend([setting("api", listen(api)), setting("api_tls", true)]);
        }
        lines.extend(args.archive.as_deref().map(|location| setting("archive", location)));
        lines.extend(args.s3_endpoint.as_deref().map(|url| setting("s3_endpoint", url)));
        Ok(lines.concat())
    }

    /// `other` is the first port of the other gateway.
    fn gateway_port(
        &self,
        definition: &Definition,
        name: &str,
        first: u16,
        other: Option<u16>,
    ) -> Result<u16, Failure> {
        let mut on_host = addresses(definition, &[]);
        on_host.push(&self.address);
        on_host.retain(|address| transport::host(address) == transport::host(&self.address));
        let earlier = on_host.iter().take_while(|address| **address != self.address).count();
        let is_apart = other.is_none_or(|other| usize::from(other.abs_diff(first)) > earlier);
        let own = u16::try_from(usize::from(first) + earlier).ok().filter(|_| is_apart);
        let mut taken = on_host.iter().flat_map(|address| [port(address), offset_port(address)]);
        own.filter(|own| taken.all(|port| port != Some(*own))).ok_or_else(|| {
            Failure::usage(format!(
                "{name}_address: --{name}-port ({first}) gives {} a port that is in use or exceeds 65535",
                self.address
            ))
        })
    }
}

fn https_port(definition: &Definition, address: &str) -> Result<u16, Failure> {
    let overlaps = |other: &&str| {
        transport::host(other) == transport::host(address)
            && (port(other) == offset_port(address) || offset_port(other) == port(address))
    };
    offset_port(address).filter(|_| !addresses(definition, &[]).iter().any(overlaps)).ok_or_else(|| {
        Failure::usage(format!(
            "listen_address: {address}: HTTPS uses each node's port plus {HTTPS_PORT_OFFSET}, which must be \
             free and at most 65535"
        ))
    })
}

pub(super) fn offset_port(address: &str) -> Option<u16> {
    port(address)?.checked_add(HTTPS_PORT_OFFSET)
}

/// A name for one node's certificate. It differs from every host name, so that nodes can share a host.
pub(in crate::cli) fn tls_name(node: &str) -> String {
    format!("{node}.millrace.invalid")
}

/// Many hosts resolve their own name to a loopback address, so a name is not resolved.
fn listen_ip(host: &str) -> IpAddr {
    let for_name =
        if host == "localhost" { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    host.parse().unwrap_or(for_name)
}

fn parse_archive(location: &str) -> Result<String, &'static str> {
    let is_shared = location.starts_with('/') || location.starts_with("s3://");
    is_shared.then(|| location.to_owned()).ok_or("expected s3://BUCKET/PREFIX or an absolute path")
}

fn parse_name(name: &str) -> Result<String, &'static str> {
    let parsed = ServerName::try_from(name).map(|_| name.to_owned());
    parsed.or(Err("expected a host name or an IP address, without a port"))
}

pub(super) fn port(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok().filter(|port| *port != 0)
}
