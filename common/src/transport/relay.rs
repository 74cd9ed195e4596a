//! Wakes a network thread once for all the responses that gather until it runs.
//!
//! Waking a task from another thread costs a system call. So such wake-ups pass through one channel for
//! each network thread, whose receiver needs only the first.

use core::future::poll_fn;
use core::task::{Poll, Waker};
use std::sync::Arc;
use std::task::Wake;

use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// A send queue calls a waker once for each turn of its task, which bounds the channel.
#[derive(Clone, Debug)]
pub(super) struct Relay(mpsc::UnboundedSender<Waker>);

struct Relayed {
    task: Waker,
    relay: Relay,
}

impl Relay {
    pub(super) fn start(runtime: &Handle) -> Self {
        let (sender, mut wakers) = mpsc::unbounded_channel::<Waker>();
        runtime.spawn(async move {
            while let Some(task) = wakers.recv().await {
                task.wake();
            }
        });
        Self(sender)
    }
}

/// The waker that the current task gives to the endpoint's thread.
pub(super) async fn waker(relay: Option<Relay>) -> Waker {
    let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    match relay {
        Some(relay) => Arc::new(Relayed { task, relay }).into(),
        None => task,
    }
}

impl Wake for Relayed {
    fn wake(self: Arc<Self>) {
        // The task has ended with its thread.
        let _stopped = self.relay.0.send(self.task.clone());
    }
}
