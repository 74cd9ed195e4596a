//! The async client's pull: a consumer's position in the log.

use common::Version;
use tokio::sync::oneshot;

use super::{Client, Command, Ended, closed, expect_answer};
use crate::Error;
use crate::session::{Answer, Pulled, PullerId};

/// Whole versions of some streams, delivered in order.
#[derive(Debug)]
pub struct Pull {
    client: Client,
    puller: PullerId,
    /// The pending result, which survives a dropped [`Pull::next`].
    pending: Option<oneshot::Receiver<Result<Answer, Error>>>,
    /// The pending call completes once the watermark reaches this version.
    want: Version,
}

impl Pull {
    pub(super) const fn new(client: Client, puller: PullerId) -> Self {
        Self { client, puller, pending: None, want: Version::ZERO }
    }

    /// Waits for the next versions, or returns only a watermark if none arrive for a while. The future may be
    /// dropped and the call repeated without losing any.
    ///
    /// # Errors
    /// [`Error::Corrupt`] for a gap or damage, [`Error::FixRequest`] when the records are trimmed or the
    /// stream does not exist. The pull then stays where it is.
    pub async fn next(&mut self) -> Result<Pulled, Error> {
        self.next_until(Version::ZERO).await
    }

    /// Like [`Pull::next`], but also returns once the watermark reaches `want`. A reader at that version
    /// needs the watermark to know that it has every record through it.
    ///
    /// # Errors
    /// As [`Pull::next`].
    pub async fn next_until(&mut self, want: Version) -> Result<Pulled, Error> {
        if self.pending.is_none() {
            let (reply, answer) = oneshot::channel();
            let command = Command::Pull(self.puller, want, reply);
            self.client.commands.send(command).await.map_err(|_| closed())?;
            (self.pending, self.want) = (Some(answer), want);
        } else if want > self.want {
            let command = Command::RaisePull(self.puller, want);
            self.client.commands.send(command).await.map_err(|_| closed())?;
            self.want = want;
        }
        let pending = self.pending.as_mut().expect("set above");
        let answered = pending.await;
        self.pending = None;
        expect_answer!(answered.map_err(|_| closed())??, Answer::Pulled)
    }

    pub(super) const fn client(&self) -> &Client {
        &self.client
    }
}

impl Drop for Pull {
    fn drop(&mut self) {
        // A driver that is gone has no pullers.
        let _ = self.client.ended.send(Ended::Puller(self.puller));
    }
}
