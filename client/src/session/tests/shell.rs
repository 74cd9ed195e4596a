//! Runs async code against the fake cluster, through the released interface of a shell.

use core::pin::{Pin, pin};
use core::task::{Context, Poll, Waker};
use std::collections::BTreeMap;

use super::fake::Fake;
use crate::handle::{Jobs, Responder, SessionHandle};
use crate::session::CallId;

pub(super) struct Shell {
    pub(super) fake: Fake,
    jobs: Jobs,
    calls: BTreeMap<CallId, Responder>,
    last_call: CallId,
}

impl Shell {
    pub(super) fn new() -> (Self, SessionHandle) {
        let (handle, jobs) = SessionHandle::new();
        (
            Self { fake: Fake::connected(1), jobs, calls: BTreeMap::new(), last_call: CallId(0) },
            handle,
        )
    }

    pub(super) fn run<T>(&mut self, future: impl Future<Output = T>) -> T {
        self.run_for(100_000, pin!(future)).expect("the future completes")
    }

    /// Each step delivers one message or timer.
    pub(super) fn run_for<T>(
        &mut self,
        steps: u32,
        mut future: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        for _ in 0..steps {
            if let Poll::Ready(output) =
                future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            {
                return Some(output);
            }
            while let Ok(job) = self.jobs.try_recv() {
                self.last_call.0 += 1;
                let responder = self.fake.drive(|session, cx| job.run(session, cx, self.last_call));
                self.calls.extend(responder.map(|responder| (self.last_call, responder)));
            }
            self.fake.tick();
            for done in self.fake.done.drain(..) {
                self.calls.remove(&done.call).unwrap().respond(done.result);
            }
        }
        None
    }
}
