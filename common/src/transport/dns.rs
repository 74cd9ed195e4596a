//! Resolves names in the background. A dial uses the last addresses if the lookup is slow or fails, so a
//! faulty name server stops no reconnection. TLS refuses an address that now belongs to another host.

use core::net::SocketAddr;
use core::time::Duration;
use std::collections::BTreeMap;
use std::io;
use std::net::ToSocketAddrs;
use std::sync::{Mutex, PoisonError};

use tokio::sync::watch;
use tokio::time::timeout;

use super::error::ConnectFailure;

/// Addresses of one name that are tried.
const ADDRESSES_PER_NAME_MAX: usize = 8;
/// Beyond this, the names without a running lookup are forgotten.
const NAMES_MAX: usize = 1024;
/// How long a dial waits for newer addresses. Failure detection dials too, so this can delay a failover.
const REFRESH_WAIT: Duration = Duration::from_millis(10);

/// For the whole process, because a client that has failed to connect tries again with a new endpoint.
static NAMES: Mutex<BTreeMap<String, watch::Sender<Name>>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Default)]
pub(super) struct Name {
    /// From the last lookup that succeeded.
    pub(super) addresses: Vec<SocketAddr>,
    /// Of the last lookup.
    pub(super) failure: Option<ConnectFailure>,
    is_resolving: bool,
}

/// The result has addresses, a failure or both.
pub(super) async fn resolve(address: &str, deadline: Duration) -> Name {
    if let Ok(literal) = address.parse() {
        return Name { addresses: vec![literal], ..Name::default() };
    }
    if let Some((scheme, _)) = address.split_once("://") {
        let why = format!("unknown transport {scheme:?}; use tcp:// or quic://");
        return Name { failure: Some(ConnectFailure::Name(why)), ..Name::default() };
    }
    let owned = address.to_owned();
    resolve_with(address, deadline, move || Ok(owned.to_socket_addrs()?.collect())).await
}

async fn resolve_with(
    address: &str,
    deadline: Duration,
    look_up: impl FnOnce() -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> Name {
    let entry = entry(address);
    if entry.send_if_modified(|name| !core::mem::replace(&mut name.is_resolving, true)) {
        // Not `spawn_blocking`: a lookup that hangs would keep the runtime from shutting down.
        let (thread, shared) = (std::thread::Builder::new().name("dns".to_owned()), entry.clone());
        if let Err(error) = thread.spawn(move || finish(&shared, look_up())) {
            finish(&entry, Err(error));
        }
    }
    let wait = if entry.borrow().addresses.is_empty() { deadline } else { REFRESH_WAIT };
    let _ = timeout(wait, entry.subscribe().wait_for(|name| !name.is_resolving)).await;
    let mut name = entry.borrow().clone();
    if name.addresses.is_empty() && name.failure.is_none() {
        name.failure =
            Some(ConnectFailure::Name(format!("DNS has given no address within {wait:?}")));
    }
    name
}

fn entry(address: &str) -> watch::Sender<Name> {
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    if names.len() > NAMES_MAX {
        names.retain(|_, name| name.borrow().is_resolving);
    }
    names.entry(address.to_owned()).or_default().clone()
}

fn finish(entry: &watch::Sender<Name>, found: io::Result<Vec<SocketAddr>>) {
    entry.send_modify(|name| {
        name.is_resolving = false;
        name.failure =
            found.as_ref().err().map(|error| ConnectFailure::Name(format!("DNS: {error}")));
        if let Ok(mut addresses) = found {
            addresses.truncate(ADDRESSES_PER_NAME_MAX);
            name.addresses = addresses;
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_lookup_serves_later_dials_and_its_addresses_outlast_a_failure() {
        const NAME: &str = "slow.invalid:1";
        let addresses = vec![SocketAddr::from(([127, 0, 0, 1], 1))];
        let (answer, answered) = std::sync::mpsc::channel();
        let finished =
            async || drop(entry(NAME).subscribe().wait_for(|name| !name.is_resolving).await);
        let first = resolve_with(NAME, Duration::ZERO, move || Ok(answered.recv().unwrap())).await;
        assert!(first.failure.unwrap().to_string().contains("DNS"));
        answer.send(addresses.clone()).unwrap();
        finished().await;
        let fail = || Err(io::Error::other("no server"));
        assert_eq!(resolve_with(NAME, Duration::ZERO, fail).await.addresses, addresses);
        finished().await;
        let last = resolve_with(NAME, Duration::ZERO, fail).await;
        assert_eq!(last.addresses, addresses);
        assert_eq!(last.failure, Some(ConnectFailure::Name("DNS: no server".to_owned())));
    }
}
