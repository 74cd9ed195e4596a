//! Passes the log server's requests to the archive on to the shell, and their responses back.

use common::archive::{Request, Response};
use logserver::ArchiveRequestId;

use crate::{Node, Surroundings};

impl Node {
    /// See [`LogServer::use_archive`](logserver::LogServer::use_archive). It must follow
    /// [`Node::with_cluster_log`].
    #[must_use]
    pub const fn with_archive(mut self, budget_bytes: Option<u64>) -> Self {
        self.log_server.use_archive(budget_bytes);
        self
    }

    /// The next request to the archive. Any step can add one, and each needs one response.
    pub fn take_archive_request(&mut self) -> Option<(ArchiveRequestId, Request)> {
        self.log_server.take_archive_request()
    }

    /// Handles the response to a request.
    pub fn handle_archive_response(
        &mut self,
        s: &mut Surroundings<'_>,
        id: ArchiveRequestId,
        response: Response,
    ) {
        self.with_log_server(s, |log_server, cx| {
            log_server.handle_archive_response(cx, id, response)
        });
        self.drain_local(s);
    }
}
