//! The `--kafka*` options of `millrace serve`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum};
use kafka_listener::Users;
use millrace_host::access::read_users;

use crate::cli::exit::Failure;
use crate::cli::serve::bindable;
use crate::host::{GatewayOptions, Loader};

/// Of a node that is not part of a cluster.
const BROKER_ID: i32 = 1;

#[derive(Args, Clone, Debug)]
pub(crate) struct KafkaArgs {
    /// Serves the Kafka protocol on this TCP address; port 0 picks a free one.
    #[arg(long, value_name = "ADDRESS")]
    kafka: Option<SocketAddr>,
    /// Address that Kafka clients are told to use (default: that of --kafka).
    #[arg(long, value_name = "HOST:PORT", requires = "kafka", value_parser = parse_address)]
    kafka_advertise: Option<(String, u16)>,
    /// Partitions of a topic that is created without a count.
    #[arg(long, value_name = "COUNT", requires = "kafka", default_value_t = 1,
        value_parser = clap::value_parser!(i32).range(1..=i64::from(kafka::PARTITIONS_MAX)))]
    kafka_partitions: i32,
    /// Does not create topics on first use.
    #[arg(long, requires = "kafka")]
    kafka_no_auto_create: bool,
    /// How long an empty consumer group waits for more members.
    #[arg(long, value_name = "MILLISECONDS", requires = "kafka", default_value_t = 500)]
    kafka_rebalance_delay_ms: u32,
    /// Requires TLS from Kafka clients, with the node's certificate and --tls-client-ca.
    #[arg(long, requires = "kafka")]
    kafka_tls: bool,
    /// Requires SASL, for the users in this file; see `millrace kafka user`. With --policy, they can also
    /// log in to --api and --http.
    #[arg(long, value_name = "FILE")]
    kafka_users: Option<PathBuf>,
    /// What a Kafka client needs if there are --kafka-users and --tls-client-ca.
    #[arg(long, value_enum, default_value = "both")]
    kafka_auth: KafkaAuth,
    /// Allows --kafka beyond loopback without TLS or authentication.
    #[arg(long, requires = "kafka")]
    kafka_insecure: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum KafkaAuth {
    /// A password and a client certificate.
    Both,
    /// A password or a client certificate.
    Either,
}

impl KafkaArgs {
    pub(crate) const fn takes_either(&self) -> bool {
        matches!(self.kafka_auth, KafkaAuth::Either)
    }

    pub(crate) fn users_file(&self) -> Option<&Path> {
        self.kafka_users.as_deref()
    }

    pub(crate) fn options(&self) -> Result<Option<GatewayOptions>> {
        let Some(listen) = self.kafka.map(bindable) else { return Ok(None) };
        if listen.ip().is_unspecified() && self.kafka_advertise.is_none() {
            let what =
                format!("kafka_address: clients cannot connect to {listen}; add --kafka-advertise");
            return Err(Failure::usage(what).into());
        }
        let (host, port) =
            self.kafka_advertise.clone().unwrap_or_else(|| (listen.ip().to_string(), 0));
        let mut config = kafka::Config::new(BROKER_ID, host, port);
        config.default_partitions = self.kafka_partitions;
        config.creates_on_first_use = !self.kafka_no_auto_create;
        config.initial_rebalance_delay =
            Duration::from_millis(self.kafka_rebalance_delay_ms.into());
        Ok(Some(GatewayOptions {
            listen,
            config,
            uses_tls: self.kafka_tls,
            users: self.kafka_users.as_deref().map(read_users).transpose()?,
            allows_insecure: self.kafka_insecure,
        }))
    }

    pub(crate) fn users_loader(&self) -> Option<Loader<Users>> {
        let path = self.kafka_users.clone()?;
        Some(Arc::new(move || read_users(&path)))
    }
}

fn parse_address(text: &str) -> Result<(String, u16), &'static str> {
    let parsed = text.rsplit_once(':').and_then(|(host, port)| {
        let host = Some(host.trim_matches(['[', ']']))
            .filter(|host| !host.is_empty() && !host.contains('/'));
        Some((host?.to_owned(), port.parse().ok()?))
    });
    parsed.ok_or("expected HOST:PORT")
}
