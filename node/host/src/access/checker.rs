//! Checks the messages of native clients on any thread.

use std::sync::Arc;

use common::message::Pulled;
use common::{Knobs, Message};

use super::native::{begun_cursors, check_message, check_pulled};
use super::{Access, Grants, Names, Principal, Verdict};

/// A record of the catalog or the ledger has about so many bytes, or more.
const SYSTEM_RECORD_BYTES: u64 = 32;

/// The policy, and the names of the streams. A clone takes constant time, and keeps its names.
#[derive(Clone)]
pub(crate) struct Checker {
    pub(crate) access: Access,
    names: Names,
    eviction_count: u64,
}

/// A verdict, and what it depends on.
pub(crate) struct Permission {
    verdict: Verdict,
    grants: Arc<Grants>,
    eviction_count: u64,
}

impl Checker {
    pub(crate) fn new(access: Access) -> Self {
        Self { access, names: Names::default(), eviction_count: 0 }
    }

    /// Whether the check takes over about a millisecond. An unlisted principal is denied at once.
    pub(crate) fn is_slow(&self, knobs: &Knobs, principal: &Principal, message: &Message) -> bool {
        let Some(request) = message.commit_request() else { return false };
        let system = request.sections.iter().filter(|section| section.stream.is_system());
        let system_bytes = system.map(|section| u64::from(section.bytes)).sum::<u64>();
        let count = (request.reads.len() + request.writes.len() + request.sections.len()) as u64;
        count + system_bytes / SYSTEM_RECORD_BYTES >= knobs.transaction_ranges_max / 50
            && self.access.grants(principal).is_listed
    }

    pub(crate) fn check(&self, principal: &Principal, message: &Message) -> Permission {
        let grants = self.access.grants(principal);
        let mut verdict = check_message(&grants, &self.names, message);
        if verdict == Verdict::Allowed
            && let Err(refusal) = self.access.admit_cursors(|| begun_cursors(message))
        {
            verdict = Verdict::Invalid(refusal);
        }
        Permission { verdict, grants, eviction_count: self.eviction_count }
    }

    /// The verdict of a clone, unless the policy was reloaded or names were evicted since.
    pub(crate) fn accept(&self, principal: &Principal, earlier: Permission) -> Option<Verdict> {
        let is_current = earlier.eviction_count == self.eviction_count
            && Arc::ptr_eq(&earlier.grants, &self.access.grants(principal));
        is_current.then_some(earlier.verdict)
    }

    pub(crate) fn check_pulled(&self, principal: &Principal, pulled: &Pulled) -> Verdict {
        check_pulled(&self.access.grants(principal), &self.names, pulled)
    }

    pub(crate) const fn names(&self) -> &Names {
        &self.names
    }

    pub(crate) fn add_names(&mut self, newer: Names) {
        self.names.merge(newer);
    }

    pub(crate) fn evict_names(&mut self) {
        self.names.evict();
        self.eviction_count += 1;
    }
}

impl Permission {
    pub(crate) fn into_verdict(self) -> Verdict {
        self.verdict
    }
}

#[test]
fn a_verdict_outlasts_new_names_but_neither_a_reload_nor_an_eviction() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "[principals.anonymous]\nread = ['*']\n").unwrap();
    let mut checker = Checker::new(Access::open(Some(file.path()), None).unwrap().unwrap());
    let streams = vec![common::StreamId(20)];
    let message = common::message::Describe { request: common::RequestId(1), streams }.into();
    let mut verdict_after = |change: fn(&mut Checker)| {
        let earlier = checker.clone().check(&Principal::Anonymous, &message);
        change(&mut checker);
        checker.accept(&Principal::Anonymous, earlier)
    };
    let missing = Verdict::NeedsNames([common::StreamId(20)].into());
    assert_eq!(verdict_after(|of| of.add_names(Names::sample(1))), Some(missing));
    assert_eq!(verdict_after(|of| of.access.reload_policy().unwrap()), None);
    assert_eq!(verdict_after(Checker::evict_names), None);
}
