//! Where the cluster went on without a log server, according to the register.

use common::register::RegisterState;
use common::{Epoch, Version};

use crate::input::Summary;

/// The fields are those of the leader's `CatchUp`.
pub(crate) struct Boundary {
    present_in: Epoch,
    absent_since: Epoch,
    absent_from: Version,
}

impl Boundary {
    /// `None` if the last generation has the log, or none does.
    pub(crate) fn of(register: &RegisterState, log: &Summary) -> Option<Self> {
        let generations = &register.generations;
        let place = generations.iter().rposition(|of| of.log_servers.contains(&log.id()))?;
        let (present, absent) = (&generations[place], generations.get(place + 1)?);
        Some(Self {
            present_in: present.epoch,
            absent_since: absent.first_epoch,
            absent_from: absent.begin,
        })
    }

    /// The version through which `log` is the cluster's history; `None` if the boundary does not tell.
    pub(crate) fn limit(&self, log: &Summary, is_forked: bool) -> Option<Version> {
        if log.epoch() == self.present_in {
            return Some(self.absent_from);
        }
        // A fork in another epoch may have begun anywhere.
        is_forked.then_some(Version::ZERO)
    }

    /// Describes commits of `log` that the cluster lacks. A log server tests the same before it catches up.
    pub(crate) fn fork(&self, log: &Summary) -> Option<String> {
        let Self { present_in, absent_since, absent_from } = *self;
        // What it learned in later epochs comes from catching up.
        let own = |epoch, version| Version(if epoch < absent_since { version } else { 0 });
        let committed = own(log.epoch(), log.known_committed)
            .max(own(Epoch(log.witness_epoch), log.witness_committed));
        let member_of = Epoch(log.member_of);
        (committed > absent_from || member_of > present_in).then(|| {
            format!(
                "was part of {member_of}, and has commits that the cluster left out when it went on \
                 from {absent_from} of {present_in}"
            )
        })
    }
}
