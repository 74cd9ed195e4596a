//! Lets the tasks that are ready run first.

use core::future::poll_fn;
use core::task::Poll;

/// Moves the current task to the end of its thread's queue. Unlike `yield_now`, it makes no system call.
pub async fn run_ready_tasks() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if core::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
