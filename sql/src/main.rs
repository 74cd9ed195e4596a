//! A stateless frontend that speaks PostgreSQL's protocol, and commits into Millrace through the public SDK.
//!
//! ```text
//! wire --> syntax --> session --> transaction --> execute --> table --> millrace_client
//!                                                    `--> expr --> value
//! ```
#![forbid(unsafe_code)]

mod access;
mod error;
mod execute;
mod expr;
mod limits;
mod memory;
mod runtime;
mod session;
mod settings;
#[cfg(test)]
mod simulation;
mod syntax;
mod table;
mod transaction;
mod value;
mod wire;

use core::net::SocketAddr;
use core::time::Duration;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, anyhow};
use clap::{Parser, value_parser};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;

use self::access::Access;
use self::wire::Server;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Beyond `--connections-max`, for logins and cancellations.
const EXTRA_SOCKETS: usize = 256;
/// Frees the transaction of a client whose host has gone.
const KEEPALIVE: Duration = Duration::from_mins(1);

/// A PostgreSQL frontend for Millrace's typed tables.
#[derive(Clone, Parser)]
#[command(version)]
struct Options {
    /// Address for clients. Beyond loopback it needs --tls-cert and --users.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:5433")]
    listen: SocketAddr,
    /// Directory of a local node, a cluster or a client. Everyone acts as its principal, without a password.
    #[arg(long, required_unless_present = "users", conflicts_with_all = ["users", "principals"])]
    dir: Option<PathBuf>,
    /// Passwords, from `millrace kafka user add`.
    #[arg(long, value_name = "FILE", requires = "principals")]
    users: Option<PathBuf>,
    /// Has a client directory under each user's name, from `millrace certificate client`.
    #[arg(long, value_name = "DIR", requires = "users")]
    principals: Option<PathBuf>,
    /// Certificate chain for clients (PEM). They must then use TLS.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// How long a statement reads, retries or waits for the cluster.
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = value_parser!(u16).range(1..))]
    timeout_seconds: u16,
    /// Sessions at once.
    #[arg(long, value_name = "COUNT", default_value_t = 500, value_parser = value_parser!(u16).range(1..))]
    connections_max: u16,
    /// Memory for the statements, written rows and results of all sessions.
    #[arg(long, value_name = "MIB", default_value_t = 2048, value_parser = value_parser!(u32).range(1..))]
    memory_mib: u32,
    /// Threads that run statements.
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = value_parser!(u8).range(1..))]
    threads: u8,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    tracing_subscriber::fmt().with_ansi(false).with_writer(io::stderr).init();
    memory::set_budget((options.memory_mib as usize) << 20);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(options.threads.into()).thread_stack_size(limits::STACK_BYTES);
    runtime.enable_all().build()?.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            failed = serve(options) => failed,
            _ = terminate.recv() => Ok(()),
        }
    })
}

async fn serve(options: Options) -> anyhow::Result<()> {
    let access = Access::new(options.clone())?;
    if options.dir.is_some() {
        access.catalog("").await.map_err(|error| anyhow!(error.message))?;
    }
    let server = Arc::new(Server::new(access));
    let sockets = Arc::new(Semaphore::new(usize::from(options.connections_max) + EXTRA_SOCKETS));
    let listener = TcpListener::bind(options.listen)
        .await
        .with_context(|| format!("cannot listen on {}", options.listen))?;
    tracing::info!("serving on {}", listener.local_addr()?);
    loop {
        let permit = sockets.clone().acquire_owned().await?;
        match accept(&listener).await {
            Ok(stream) => {
                let server = server.clone();
                tokio::spawn(async move {
                    server.serve(stream).await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!("cannot accept a connection: {error}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

async fn accept(listener: &TcpListener) -> io::Result<TcpStream> {
    let (stream, _) = listener.accept().await?;
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    Ok(stream)
}

impl Options {
    fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout_seconds.into())
    }
}

/// A panic ends only its own session.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
