//! The thread that checks the location, follows its manifests and answers the log server's requests.

use std::cell::RefCell;
use std::time::Instant;

use archive::internal::Location;
use archive::{Error, ErrorKind, Reader, Settings};
use common::archive::{Eviction, REQUESTS_MAX, Request, Response};
use futures_util::{StreamExt, stream};
use node::ArchiveRequestId;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::sleep;

use super::identity::IdFile;
use super::state::SharedState;
use super::{Event, RETRY, SystemRuntime};

pub(super) struct Reads {
    pub(super) reader: Reader,
    pub(super) settings: Settings,
    pub(super) state: SharedState,
    pub(super) events: mpsc::Sender<Event>,
    /// Set while the location is known to be wrong.
    pub(super) refusal: RefCell<Option<Error>>,
}

impl Reads {
    /// `newest` gets the log's newest eviction, once the log is open.
    pub(super) async fn run(
        &self,
        queue: mpsc::Receiver<(ArchiveRequestId, Request)>,
        newest: oneshot::Receiver<Option<Eviction>>,
        file: IdFile,
    ) {
        let watch = async {
            let Ok(newest) = newest.await else { return };
            self.check_until_right(&file, newest).await;
            tokio::join!(self.follow(file), self.recheck_damage(), self.check_suspects());
        };
        tokio::join!(watch, self.answer(queue));
    }

    async fn check_until_right(&self, file: &IdFile, newest: Option<Eviction>) {
        loop {
            let began = Instant::now();
            let checked = self.check(file, newest).await;
            let refusal = checked.clone().err().filter(|error| !error.is_transient());
            self.refusal.replace(refusal.clone());
            self.state.note_refresh(began, &checked);
            if checked.is_ok() {
                self.publish();
                self.state.lock().is_checked = true;
            }
            // Damage in the right location must not keep the node from taking commits.
            let is_wrong = |error: &Error| {
                self.reader.manifest_number() > 0
                    || !matches!(error.kind, ErrorKind::Missing | ErrorKind::Damaged)
            };
            let _stopping = self.events.send(Event::Checked(refusal.filter(is_wrong))).await;
            if checked.is_ok() {
                return;
            }
            sleep(RETRY).await;
        }
    }

    async fn check(&self, file: &IdFile, newest: Option<Eviction>) -> archive::Result<()> {
        let location = Location(&self.reader);
        location.check(file.archive, newest).await.map_err(|error| match error.kind {
            ErrorKind::NotFound | ErrorKind::Diverged => {
                let other_way = match newest {
                    Some(_) => "`millrace archive move` changes the location".to_owned(),
                    None => format!("to give that archive up, delete {}", file.path().display()),
                };
                error
                    .kind
                    .with(format!("{}. Check --archive and its mount; {other_way}", error.detail))
            }
            _ => error,
        })?;
        match location.probe(&*SystemRuntime::new()).await {
            // A node that cannot write can still read.
            Err(error) if error.is_transient() => {
                self.state.note(&error);
                Ok(())
            }
            probed => probed,
        }
    }

    async fn follow(&self, mut file: IdFile) {
        let location = Location(&self.reader);
        loop {
            let began = Instant::now();
            let refreshed = self.reader.refresh().await.and_then(|()| location.check_current());
            self.state.note_refresh(began, &refreshed);
            self.state.tell(location);
            if let Some(archive) = location.member().archive.filter(|_| location.is_owned())
                && let Err(error) = file.store(archive)
            {
                tracing::debug!("the archive's id is not stored yet: {error:#}");
            }
            self.publish();
            sleep(self.settings.poll_interval()).await;
        }
    }

    async fn recheck_damage(&self) {
        loop {
            sleep(self.settings.interval).await;
            Location(&self.reader)
                .recheck_damage()
                .await
                .unwrap_or_else(|error| self.state.note(&error));
        }
    }

    async fn check_suspects(&self) {
        loop {
            let suspects = self.state.lock().suspects.clone();
            for version in suspects {
                let checked = Location(&self.reader).check_version(version).await;
                if checked.inspect_err(|error| self.state.note(error)).is_ok() {
                    self.publish();
                    self.state.lock().suspects.remove(&version);
                }
            }
            sleep(RETRY).await;
        }
    }

    async fn answer(&self, mut queue: mpsc::Receiver<(ArchiveRequestId, Request)>) {
        let read_aheads = Semaphore::new(REQUESTS_MAX);
        let handle = async |(id, request): (ArchiveRequestId, Request)| {
            let response = self.respond(&request).await.inspect_err(|error| self.state.note(error));
            let response = response.unwrap_or_else(Response::from);
            let read_through =
                if let Response::Blocks(through, _) = response { Some(through) } else { None };
            self.state.lock().reads += u64::from(read_through.is_some());
            let _stopping = self.events.send(Event::Response(id, response)).await;
            if let (Some(through), Ok(_permit)) = (read_through, read_aheads.try_acquire()) {
                self.reader.read_ahead(&request, through).await;
            }
        };
        stream::poll_fn(|cx| queue.poll_recv(cx)).for_each_concurrent(None, handle).await;
    }

    async fn respond(&self, request: &Request) -> archive::Result<Response> {
        self.refusal.borrow().clone().map_or(Ok(()), Err)?;
        self.state.tell(Location(&self.reader));
        self.reader.respond(request).await
    }

    fn publish(&self) {
        let location = Location(&self.reader);
        let mut state = self.state.lock();
        if self.reader.manifest_number() > state.status.manifest {
            state.status = self.reader.status();
            state.sources = location.sources();
            state.id = location.member().archive;
        }
        state.is_moved = location.check_current().is_err();
        state.is_owned = location.is_owned();
        state.read_damage = location.into();
    }
}
