//! Certificates that can be replaced while a process runs.
//!
//! Loading reads files and can fail; replacing cannot. So a caller loads everything first, and then changes
//! all of it or nothing. Open connections are not affected.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustls::{ClientConfig, ServerConfig};

use super::crypto::provider;
use super::files::TlsError;
use super::internal::FileVersions;
use super::{ClientTls, ServerTls};

/// A node's own clients run on several threads and receive only paths, so they find their entry here.
static SHARED: Mutex<Vec<(ClientTls, Arc<Mutex<LoadedClientTls>>)>> = Mutex::new(Vec::new());

/// The checked contents of a [`ServerTls`]'s files, for
/// [`QuicEndpoint::replace_tls`](crate::transport::QuicEndpoint::replace_tls).
pub struct LoadedServerTls(pub(super) ServerConfig);

impl LoadedServerTls {
    /// Reads the files.
    ///
    /// # Errors
    /// If a file cannot be read or used.
    pub fn load(tls: &ServerTls) -> Result<Self, TlsError> {
        tls.config(provider(), &[&rustls::version::TLS13], tls.client_auth()).map(Self)
    }
}

/// The checked contents of a [`ClientTls`]'s files.
#[derive(Clone)]
pub struct LoadedClientTls(pub(super) ClientConfig);

impl LoadedClientTls {
    /// Reads the files.
    ///
    /// # Errors
    /// If a file cannot be read or used.
    pub fn load(tls: &ClientTls) -> Result<Self, TlsError> {
        tls.config().map(Self)
    }
}

/// While this exists, every endpoint that this process binds with the same files dials with the contents
/// held here, and does not read the files itself.
pub struct SharedClientTls(Arc<Mutex<LoadedClientTls>>);

impl SharedClientTls {
    /// Reads the files and shares their contents.
    ///
    /// # Errors
    /// If a file cannot be read or used.
    pub fn open(tls: &ClientTls) -> Result<Self, TlsError> {
        let current = Arc::new(Mutex::new(LoadedClientTls::load(tls)?));
        lock(&SHARED).push((tls.clone(), current.clone()));
        Ok(Self(current))
    }

    /// Applies to the next connection of each of those endpoints.
    pub fn replace(&self, loaded: LoadedClientTls) {
        *lock(&self.0) = loaded;
    }
}

impl Drop for SharedClientTls {
    fn drop(&mut self) {
        lock(&SHARED).retain(|(_, current)| !Arc::ptr_eq(current, &self.0));
    }
}

/// What an endpoint dials with.
pub(in crate::transport) enum CurrentClientTls {
    Shared(Arc<Mutex<LoadedClientTls>>),
    /// Read again when the files have changed.
    Own(ClientTls, Box<Mutex<(FileVersions, LoadedClientTls)>>),
}

impl CurrentClientTls {
    /// The shared contents of these files, or else a private copy.
    pub(in crate::transport) fn open(tls: &ClientTls) -> Result<Self, TlsError> {
        let has_same_files = |other: &ClientTls| {
            (&other.ca, &other.identity, other.is_pinned) == (&tls.ca, &tls.identity, tls.is_pinned)
        };
        let shared = lock(&SHARED).iter().rfind(|(other, _)| has_same_files(other)).cloned();
        if let Some((_, current)) = shared {
            return Ok(Self::Shared(current));
        }
        let current = (versions(tls), LoadedClientTls::load(tls)?);
        Ok(Self::Own(tls.clone(), Box::new(Mutex::new(current))))
    }

    /// Unusable files, as between the writes of a key and its certificate, leave the last contents in force.
    pub(in crate::transport) fn loaded(&self) -> LoadedClientTls {
        let (tls, mut current) = match self {
            Self::Shared(current) => return lock(current).clone(),
            Self::Own(tls, current) => (tls, lock(current)),
        };
        let versions = versions(tls);
        if versions != current.0
            && let Ok(loaded) = LoadedClientTls::load(tls)
        {
            *current = (versions, loaded);
        }
        current.1.clone()
    }
}

fn versions(tls: &ClientTls) -> FileVersions {
    let identity = tls.identity.iter().flat_map(|identity| [&identity.certificate, &identity.key]);
    FileVersions::of(identity.chain([&tls.ca]))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
