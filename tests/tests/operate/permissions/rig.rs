//! Certificates, a node with a policy, and connections to it as any principal.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use client::{Client, ConnectOptions};
use common::transport::tls::{self, Identity};
use kafka::message;
use kafka::protocol::messages::{SaslAuthenticateRequest, SaslHandshakeRequest};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;
use tests::{Ended, HANG, Node, SMALL_FILES, millrace_with_stdin};

use crate::kafka::wire::Wire;

pub(super) const PASSWORD: &str = "secret";

pub(super) trait Socket: Read + Write {}

impl<T: Read + Write> Socket for T {}

pub(super) type Kafka = Wire<Box<dyn Socket>>;

/// How a node tells its clients apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Login {
    Certificate,
    Password,
    Anonymous,
}

/// Two CAs, `nodes` and `clients`, and whatever they sign.
pub(super) struct Files {
    directory: TempDir,
    pub(super) nodes: CertifiedIssuer<'static, KeyPair>,
    pub(super) clients: CertifiedIssuer<'static, KeyPair>,
}

pub(super) struct Rig {
    pub(super) node: Node,
    pub(super) files: Files,
    pub(super) login: Login,
}

impl Files {
    pub(super) fn new(policy: &str) -> Self {
        let [nodes, clients] = ["nodes", "clients"].map(|name| {
            let mut ca = CertificateParams::new([]).unwrap();
            ca.distinguished_name.push(DnType::CommonName, name);
            ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap()
        });
        let files = Self { directory: tempfile::tempdir().unwrap(), nodes, clients };
        files.write("nodes.pem", &files.nodes.pem());
        files.write("clients.pem", &files.clients.pem());
        files.write("policy.toml", policy);
        files.sign(&files.nodes, "node", &["127.0.0.1"]);
        files
    }

    pub(super) fn root(&self) -> &Path {
        self.directory.path()
    }

    pub(super) fn path(&self, file: &str) -> String {
        self.root().join(file).to_str().unwrap().to_owned()
    }

    pub(super) fn write(&self, file: &str, text: &str) -> String {
        fs::write(self.path(file), text).unwrap();
        self.path(file)
    }

    pub(super) fn sign(&self, ca: &CertifiedIssuer<'_, KeyPair>, name: &str, hosts: &[&str]) {
        let hosts = Vec::from_iter(hosts.iter().map(|host| (*host).to_owned()));
        self.sign_with(ca, name, CertificateParams::new(hosts).unwrap());
    }

    pub(super) fn sign_with(
        &self,
        ca: &CertifiedIssuer<'_, KeyPair>,
        name: &str,
        mut params: CertificateParams,
    ) {
        let key = KeyPair::generate().unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        self.write(&format!("{name}.pem"), &params.signed_by(&key, ca).unwrap().pem());
        self.write(&format!("{name}.key"), &key.serialize_pem());
    }

    /// A new name gets a certificate from the clients' CA.
    pub(super) fn identity(&self, name: &str) -> Identity {
        let [certificate, key] =
            ["pem", "key"].map(|end| PathBuf::from(self.path(&format!("{name}.{end}"))));
        if !certificate.exists() {
            self.sign(&self.clients, name, &[]);
        }
        Identity { certificate, key }
    }

    pub(super) fn connect_options(&self, name: Option<&str>) -> ConnectOptions {
        let mut options = ConnectOptions::new(self.path("nodes.pem"));
        (options.tls.identity, options.connect_timeout) =
            (name.map(|name| self.identity(name)), HANG);
        options
    }

    /// The options of a node with the certificate `node` and the policy.
    pub(super) fn serve_options(&self) -> Vec<String> {
        let files =
            [("--tls-cert", "node.pem"), ("--tls-key", "node.key"), ("--policy", "policy.toml")];
        let files =
            files.into_iter().flat_map(|(option, file)| [option.to_owned(), self.path(file)]);
        files.chain(SMALL_FILES.iter().map(|option| (*option).to_owned())).collect()
    }

    pub(super) fn try_start(&self, more: &[&str]) -> Result<Node, Ended> {
        let options = self.serve_options();
        let options =
            Vec::from_iter(options.iter().map(String::as_str).chain(more.iter().copied()));
        Node::try_start(&self.root().join("data"), &options)
    }
}

impl Rig {
    /// With [`Login::Password`], `users` get [`PASSWORD`].
    pub(super) fn start(login: Login, policy: &str, users: &[&str]) -> Self {
        let files = Files::new(policy);
        let (clients, users_file) = (files.path("clients.pem"), files.path("users"));
        let mut options = vec!["--kafka", "127.0.0.1:0", "--kafka-tls", "--retention-seconds", "1"];
        options.extend(["--kafka-rebalance-delay-ms", "0", "--http", "127.0.0.1:0", "--http-tls"]);
        options.extend(["--api", "127.0.0.1:0", "--api-tls"]);
        match login {
            Login::Certificate => options.extend(["--tls-client-ca", &clients]),
            Login::Password => {
                let mut all = kafka_listener::Users::parse("").unwrap();
                users.iter().for_each(|user| all.set(user, PASSWORD).unwrap());
                files.write("users", &all.to_string());
                options.extend(["--kafka-users", &users_file]);
            }
            Login::Anonymous => {}
        }
        Self { node: files.try_start(&options).unwrap(), files, login }
    }

    /// `node` has the node's own certificate, whatever the login.
    pub(super) fn certified<'a>(&self, name: &'a str) -> Option<&'a str> {
        Some(name).filter(|name| self.login == Login::Certificate || *name == "node")
    }

    pub(super) async fn client(&self, name: &str) -> Client {
        let options = self.files.connect_options(self.certified(name));
        Client::connect([self.node.address()], options).await.unwrap()
    }

    pub(super) fn cli(&self, name: &str, args: &[&str], stdin: &str) -> Ended {
        let Identity { certificate, key } = self.files.identity(name);
        let ca = self.files.path("nodes.pem");
        let reach = ["-o", "json", "--connect", self.node.address(), "--tls-ca", &ca];
        let identity =
            ["--tls-cert", certificate.to_str().unwrap(), "--tls-key", key.to_str().unwrap()];
        millrace_with_stdin(&[args, &reach, &identity].concat(), stdin)
    }

    pub(super) fn kafka(&self, name: &str) -> Kafka {
        let mut wire = Wire(self.tls(self.node.kafka(), self.certified(name)));
        if self.login == Login::Password {
            let handshake = message!(SaslHandshakeRequest { mechanism: "PLAIN".into() });
            assert_eq!(wire.call(&handshake).error_code, 0);
            let auth_bytes = format!("\0{name}\0{PASSWORD}").into();
            assert_eq!(wire.call(&message!(SaslAuthenticateRequest { auth_bytes })).error_code, 0);
        }
        wire
    }

    pub(super) fn tls(&self, address: &str, name: Option<&str>) -> Box<dyn Socket> {
        Box::new(tls_with(address, self.tls_config(name)))
    }

    pub(super) fn tls_config(&self, name: Option<&str>) -> Arc<rustls::ClientConfig> {
        let provider = rustls::crypto::ring::default_provider();
        let config = rustls::ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(tls::roots(self.files.path("nodes.pem").as_ref()).unwrap());
        let config = match name.map(|name| self.files.identity(name)) {
            None => config.with_no_client_auth(),
            Some(Identity { certificate, key }) => config
                .with_client_auth_cert(
                    tls::certificates(&certificate).unwrap(),
                    tls::key(&key).unwrap(),
                )
                .unwrap(),
        };
        Arc::new(config)
    }
}

pub(super) fn tls_with(
    address: &str,
    config: Arc<rustls::ClientConfig>,
) -> rustls::StreamOwned<rustls::ClientConnection, TcpStream> {
    let connection = rustls::ClientConnection::new(config, "127.0.0.1".try_into().unwrap());
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(HANG)).unwrap();
    socket.set_nodelay(true).unwrap();
    rustls::StreamOwned::new(connection.unwrap(), socket)
}
