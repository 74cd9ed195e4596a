//! The options of `millrace serve` for transports and connections.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, value_parser};
use common::transport::Transport;

use crate::host::{CONNECTIONS_MAX, CONNECTIONS_MIN, NetworkOptions};

#[derive(Args, Clone, Debug)]
pub(super) struct NetworkArgs {
    /// Accepts only QUIC on --listen, not TCP.
    #[arg(long)]
    no_tcp: bool,
    /// How this node connects to other nodes. Use tcp on all nodes if the network blocks UDP.
    #[arg(long, value_name = "TRANSPORT", default_value = "quic")]
    #[arg(value_parser = PossibleValuesParser::new(["quic", "tcp"]).try_map(|s| s.parse::<Transport>()))]
    node_transport: Transport,
    /// Threads for connections and their encryption; 0 leaves the first 256 to the node's main thread
    /// (default: the cores less two, at most 4).
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u16).range(..=256))]
    network_threads: Option<u16>,
    /// Threads that build and compress the blocks of large batches; 0 leaves that to the main thread
    /// (default: one for every four cores beyond two, at most 4).
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u8).range(..=8))]
    proxy_threads: Option<u8>,
    /// Connections that the node accepts. Clients may use seven eighths of them.
    #[arg(long, value_name = "COUNT", default_value_t = CONNECTIONS_MAX)]
    #[arg(value_parser = value_parser!(u32).range(i64::from(CONNECTIONS_MIN)..=1_000_000))]
    connections_max: u32,
}

impl NetworkArgs {
    pub(super) fn options(&self) -> NetworkOptions {
        NetworkOptions {
            listens_on_tcp: !self.no_tcp,
            node_transport: self.node_transport,
            threads: self.network_threads.map(usize::from),
            proxy_threads: self.proxy_threads.map(usize::from),
            connections_max: self.connections_max as usize,
        }
    }
}

/// `[::]` stands for all addresses, so it becomes `0.0.0.0` on a host without IPv6.
pub(in crate::cli) fn bindable(mut listen: SocketAddr) -> SocketAddr {
    if listen.ip() == Ipv6Addr::UNSPECIFIED && UdpSocket::bind((listen.ip(), 0)).is_err() {
        listen.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    listen
}
