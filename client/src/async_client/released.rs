//! Released forms of [`Client::enforce_retention_within`].

use std::sync::Arc;
use std::time::Duration;

use common::ages::VersionAges;
use common::{Cx, StreamId, Version, WallTime};

use super::{Client, expect_response};
use crate::Error;
use crate::session::{CallId, Enforced, Response, Session};

impl Client {
    /// Trims a stream as far as its cursors and its policy allow, by this host's wall clock, and drops
    /// overdue cursors that are set to be dropped. A lease does not run before `served_since`, nor before
    /// this client learned of the current epoch, because consumers could not renew it then. A wrong wall
    /// clock drops data early; nodes use [`Client::enforce_retention_measured`].
    ///
    /// # Errors
    /// As for [`Client::trim`].
    #[deprecated(note = "a wrong wall clock drops data early; use `enforce_retention_measured`")]
    pub async fn enforce_retention(
        &self,
        stream: StreamId,
        served_since: WallTime,
    ) -> Result<Enforced, Error> {
        let call = move |session: &mut Session, cx: &mut Cx<'_>, call: CallId| {
            session.enforce_retention(cx, call, stream, served_since);
        };
        expect_response!(self.call(call).await?, Response::Enforced)
    }

    /// Like [`Client::enforce_retention`], by measured ages: no wall clock matters. Feed `ages` with
    /// [`Client::read_version`]. `served_for` is how long the cluster has been available without a break;
    /// a lease longer than that does not expire.
    ///
    /// # Errors
    /// As for [`Client::trim`].
    pub async fn enforce_retention_measured(
        &self,
        stream: StreamId,
        ages: Arc<VersionAges>,
        served_for: Duration,
    ) -> Result<Enforced, Error> {
        self.enforce_retention_within(stream, (ages, served_for), Version::MAX).await
    }
}
