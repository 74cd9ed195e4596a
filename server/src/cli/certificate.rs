//! `millrace certificate`: issues, renews and revokes certificates with the CAs of `cluster init`.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::{Args, Subcommand};
use cli_support::layout::DEFINITION_FILE;
use cli_support::toml_file;
use common::transport::tls;
use rcgen::KeyPair;
use serde_json::json;

use super::deployment::{
    self, Authority, CLIENT_CA_FILE, CLIENT_CERTIFICATE_FILE, CONFIG_FILE, Existing, Files,
    LifetimeArgs, NODE_CA_FILE, NodeArgs, NodePlan, NodeSpec, POLICY_FILE, REGISTER_FILES, Revoked,
    Subject, issued,
};
use super::exit::{Exit, Failure};
use super::output::{Output, complain};
use crate::definition::Definition;
use crate::host::not_after;

/// The limit of a common name in RFC 5280.
const NAME_BYTES_MAX: usize = 64;
const RENEW_ADVICE: &str = "use --renew, or for a new key move it away; a node's may hold its data";
/// A renewal writes no configuration.
const SETTINGS: [&str; 4] = ["data_dir", "kafka_port", "api_port", "archive"];

#[derive(Subcommand, Debug)]
pub(crate) enum CertificateVerb {
    /// Writes a client's directory with a new certificate, or renews its certificate.
    Client(ClientArgs),
    /// Writes a node's directory with a new certificate, or renews its certificate.
    Node(NodeCertificateArgs),
    /// Adds certificates to the revocation list in their CA's file.
    Revoke(RevokeArgs),
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    millrace certificate client billing --dir ./blue\n  \
    millrace certificate client admin --dir ./blue --renew\n\n\
    The client connects with --dir DIR/clients/NAME, or with a copy of that directory.")]
pub(crate) struct ClientArgs {
    /// The client's principal in the policy.
    #[arg(value_name = "NAME", value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    issue: IssueArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    millrace certificate node log4:7070=rack-d --dir ./blue --data-dir /var/lib/millrace\n  \
    millrace certificate node log1:7070 --dir ./blue --renew\n\n\
    A node whose address is not in DIR/cluster.toml is configured to join the running cluster.\n\
    Settings that are not given come from the first node that has a directory in DIR.")]
#[command(mut_arg("renew", |renew| renew.conflicts_with_all(SETTINGS)))]
pub(crate) struct NodeCertificateArgs {
    /// The node's `HOST:PORT`, or `HOST:PORT=LABEL` with its failure domain.
    #[arg(value_name = "NODE")]
    node: NodeSpec,
    #[command(flatten)]
    issue: IssueArgs,
    #[command(flatten)]
    config: NodeArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    millrace certificate revoke --principal billing --dir ./blue\n  \
    millrace certificate revoke ./blue/clients/billing/client.pem --dir ./blue\n\n\
    Then copy the changed CA file to every node.")]
pub(crate) struct RevokeArgs {
    /// The certificate of a client or a node (PEM). Earlier ones for the same key are revoked too.
    #[arg(value_name = "FILE", required_unless_present = "principal")]
    certificate: Option<PathBuf>,
    /// Revokes all certificates of this client. Its password, if any, stays valid.
    #[arg(long, value_name = "NAME", value_parser = parse_name, conflicts_with = "certificate")]
    principal: Option<String>,
    /// Directory that `cluster init` wrote.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

#[derive(Args, Debug)]
struct IssueArgs {
    /// Directory that `cluster init` wrote.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Replaces the certificate in the existing directory, and keeps its key and all other files.
    #[arg(long)]
    renew: bool,
    #[command(flatten)]
    lifetime: LifetimeArgs,
}

pub(crate) fn run(verb: &CertificateVerb, output: Output) -> Result<Exit> {
    match verb {
        CertificateVerb::Client(args) => client(args, output),
        CertificateVerb::Node(args) => node(args, output),
        CertificateVerb::Revoke(args) => revoke(args, output),
    }
}

fn client(ClientArgs { name, issue }: &ClientArgs, output: Output) -> Result<Exit> {
    let authority = Authority::open(&issue.dir.join(CLIENT_CA_FILE))?;
    let directory = issue.dir.join(deployment::client_directory(name));
    let certificate = directory.join(CLIENT_CERTIFICATE_FILE);
    let next = if issue.renew {
        issue.renew(&certificate, &Subject::Client(name), &authority)?;
        "copy it to the client".to_owned()
    } else {
        let (trusted, days) = (issue.read(NODE_CA_FILE)?, issue.lifetime.days);
        let definition = issue.definition()?;
        let joined = Existing::read(&issue.dir, &definition)?.joined;
        let addresses = deployment::addresses(&definition, &joined);
        deployment::client_files(name, &addresses, trusted.as_bytes(), &authority, days)?
            .create(&directory, RENEW_ADVICE)?;
        format!(
            "grant {name:?} permissions in the policy, and connect with --dir {}",
            directory.display()
        )
    };
    issued::record(&issue.dir, &certificate)?;
    report(&directory, &certificate, &next, output)
}

fn node(args: &NodeCertificateArgs, output: Output) -> Result<Exit> {
    let NodeCertificateArgs { node, issue, config } = args;
    let authority = Authority::open(&issue.dir.join(NODE_CA_FILE))?;
    let definition = issue.definition()?;
    let plan = match definition.nodes.iter().find(|defined| defined.address == node.address) {
        Some(defined) if !node.label.is_empty() && node.label != defined.label => {
            let (id, label) = (defined.id, &defined.label);
            let what =
                format!("cluster_conflict: {id} has the label {label:?} in {DEFINITION_FILE}");
            return Err(Failure::usage(what).into());
        }
        Some(defined) => NodePlan::defined(defined),
        None => NodePlan::joining(node.clone()),
    };
    let directory = issue.dir.join(plan.directory());
    let certificate = directory.join(NodePlan::CERTIFICATE_FILE);
    let next = if issue.renew {
        let previous = issued::extra_names(&certificate);
        issue.renew(&certificate, &plan.subject(config.extra_names_or(&previous)), &authority)?;
        "copy it to the node".to_owned()
    } else {
        let (existing, days) = (Existing::read(&issue.dir, &definition)?, issue.lifetime.days);
        plan.files(&definition, &issue.shared_files()?, config, &existing, &authority, days)?
            .create(&directory, RENEW_ADVICE)?;
        deployment::tell_clients(&issue.dir, &plan.address)?;
        let origin = match &existing.source {
            Some(source) => format!("it inherits the settings of {}", source.display()),
            None => "no other node has a directory here, so it inherits no Kafka, API or archive"
                .to_owned(),
        };
        format!(
            "{origin}\ncopy the directory to its host, and run: millrace serve --config {}",
            directory.join(CONFIG_FILE).display()
        )
    };
    issued::record(&issue.dir, &certificate)?;
    report(&directory, &certificate, &next, output)
}

fn revoke(args: &RevokeArgs, output: Output) -> Result<Exit> {
    let revoked = match (&args.certificate, &args.principal) {
        (Some(file), _) => deployment::revoke_file(&args.dir, file),
        (None, name) => {
            deployment::revoke_principal(&args.dir, name.as_deref().expect("clap requires one"))
        }
    };
    let Revoked { ca, count, warning } =
        revoked.map_err(|error| Failure::usage(format!("certificate_revoke: {error:#}")))?;
    warning.iter().for_each(|warning| complain(&format!("millrace: warning: {warning}")));
    let ca = ca.to_string_lossy();
    output.print(&json!({"ca": ca, "revoked": count}), || {
        format!("wrote {ca}; revoked certificates: {count}\ncopy it to every node")
    })?;
    Ok(Exit::Done)
}

impl IssueArgs {
    /// Keeps the key, so that one file changes and no reader can find a mismatched pair.
    fn renew(
        &self,
        certificate: &Path,
        subject: &Subject<'_>,
        authority: &Authority,
    ) -> Result<()> {
        let key = tls::key(&deployment::key_file(certificate)).map_err(|error| {
            Failure::usage(format!(
                "certificate_key: {error}; without --renew a new key is created"
            ))
        })?;
        let pem = authority.sign(subject, &KeyPair::try_from(&key)?, self.lifetime.days)?;
        // An earlier release may have issued it.
        if issued::parse(certificate).is_ok() {
            issued::record(&self.dir, certificate)?;
        }
        deployment::replace(certificate, &pem)
    }

    fn definition(&self) -> Result<Definition, Failure> {
        let read = Definition::read(&self.dir.join(DEFINITION_FILE));
        read.map_err(|error| Failure::usage(error.to_string()))
    }

    fn shared_files(&self) -> Result<Files> {
        let register = REGISTER_FILES.map(|(_, path)| path);
        let register = register.into_iter().filter(|path| self.dir.join(path).exists());
        let mut files = Files::default();
        for path in register.chain([DEFINITION_FILE, POLICY_FILE, NODE_CA_FILE, CLIENT_CA_FILE]) {
            files.add(path, self.read(path)?);
        }
        Ok(files)
    }

    fn read(&self, path: &str) -> Result<String, Failure> {
        let path = self.dir.join(path);
        toml_file::read(&path)
            .map_err(|error| Failure::usage(format!("cluster_file: {}: {error}", path.display())))
    }
}

fn report(directory: &Path, certificate: &Path, next: &str, output: Output) -> Result<Exit> {
    let not_after = not_after(&tls::certificates(certificate)?)?.to_string();
    let (directory, certificate) = (directory.to_string_lossy(), certificate.to_string_lossy());
    let json = json!({"dir": directory, "certificate": certificate, "not_after": not_after});
    output.print(&json, || format!("wrote {certificate}, valid until {not_after}\n{next}"))?;
    Ok(Exit::Done)
}

/// The name is also that of a directory.
fn parse_name(name: &str) -> Result<String, String> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "._@-".contains(letter);
    let begins_well = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if begins_well && name.len() <= NAME_BYTES_MAX && name.chars().all(is_allowed) {
        return Ok(name.to_owned());
    }
    Err(format!(
        "a name has 1 to {NAME_BYTES_MAX} of A-Za-z0-9._@- and begins with a letter or digit"
    ))
}
