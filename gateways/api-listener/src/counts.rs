//! Counts the calls that have ended, by method and code.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use api::Method;
use millrace_client::Error;

type Counts = BTreeMap<(&'static str, &'static str), u64>;

#[derive(Clone, Default)]
pub(crate) struct CallCounts(Arc<Mutex<Counts>>);

/// Counts when it is dropped, so a cancelled call counts too.
pub(crate) struct OpenCall {
    counts: CallCounts,
    method: &'static str,
    code: &'static str,
}

impl CallCounts {
    pub(crate) fn begin(&self, method: Option<Method>) -> OpenCall {
        let method = method.map_or("other", Method::name);
        OpenCall { counts: self.clone(), method, code: "canceled" }
    }

    pub(crate) fn to_status(&self) -> Vec<status::ApiCalls> {
        let counts = self.lock().clone().into_iter();
        Vec::from_iter(counts.map(|((call, code), count)| status::ApiCalls {
            call: call.to_owned(),
            code: code.to_owned(),
            count,
        }))
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().expect("nothing panics with the lock")
    }
}

impl OpenCall {
    pub(crate) fn end(mut self, error: Option<&Error>) {
        self.code = error.map_or("ok", |error| error.code().name());
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        *self.counts.lock().entry((self.method, self.code)).or_default() += 1;
    }
}
