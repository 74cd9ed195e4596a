//! Starts the handshakes of accepted connections no faster than their threads get to them.
//!
//! Thousands of clients connect at once after a restart. If all their handshakes began, each step would wait
//! behind those of all others until it timed out, and so would the thread's open connections. A QUIC
//! handshake also begins under the endpoint's lock, without which no packet is received.

use core::time::Duration;
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Handshakes that wait in the threads' run queues. One that has begun does not count, so silent peers do not
/// hold up the others.
const QUEUED_HANDSHAKES_MAX: usize = 32;

pub(super) struct Handshakes {
    turns: Arc<Semaphore>,
    /// After a longer wait, the peer might give up before the handshake ends.
    patience: Duration,
}

impl Handshakes {
    pub(super) fn new(patience: Duration) -> Self {
        Self { turns: Arc::new(Semaphore::new(QUEUED_HANDSHAKES_MAX)), patience }
    }

    /// Runs a handshake on a thread in its turn, or drops it, which refuses the connection.
    pub(super) fn start(
        &self,
        thread: &Handle,
        handshake: impl Future<Output = ()> + Send + 'static,
    ) {
        let turn = timeout(self.patience, Arc::clone(&self.turns).acquire_owned());
        let thread = thread.clone();
        let handshake = Box::pin(handshake);
        tokio::spawn(async move {
            if let Ok(turn) = turn.await {
                thread.spawn(async move {
                    drop(turn);
                    handshake.await;
                });
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Builder;
    use tokio::sync::mpsc;

    use super::super::rig::HANG;
    use super::*;

    const COUNT: usize = 1000;

    /// Each handshake says that it has begun, and never ends.
    fn start_silent(thread: &Handle, patience: Duration) -> mpsc::UnboundedReceiver<()> {
        let (handshakes, (sender, begun)) = (Handshakes::new(patience), mpsc::unbounded_channel());
        for sender in vec![sender; COUNT] {
            handshakes.start(thread, async move {
                sender.send(()).unwrap();
                core::future::pending::<()>().await;
            });
        }
        begun
    }

    #[tokio::test]
    async fn a_busy_thread_gets_few_handshakes_and_the_others_are_refused() {
        let thread = Builder::new_current_thread().build().unwrap();
        let begun = start_silent(thread.handle(), Duration::from_millis(1));
        while Handle::current().metrics().num_alive_tasks() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let counts = (thread.metrics().num_alive_tasks(), begun.sender_strong_count());
        thread.shutdown_background();
        assert_eq!(counts, (QUEUED_HANDSHAKES_MAX, QUEUED_HANDSHAKES_MAX));
    }

    #[tokio::test]
    async fn silent_peers_hold_up_no_other() {
        let mut begun = start_silent(&Handle::current(), 10 * HANG);
        for _ in 0..COUNT {
            assert_eq!(timeout(HANG, begun.recv()).await, Ok(Some(())));
        }
    }
}
