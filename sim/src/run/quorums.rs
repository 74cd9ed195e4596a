//! Rules about which answers must have arrived, judged by what the network has delivered.
//!
//! Breaking one of them harms a client only in a rare race, which thousands of seeds may not produce.

use common::{Endpoint, Note, Role};

use super::Run;
use crate::oracle::Violation;

impl Run {
    pub(super) fn judge_answers(&self, from: Endpoint, note: &Note) -> Result<(), Violation> {
        let Some(state) = self.register_backups.last() else { return Ok(()) };
        let Some(last) = state.generations.last() else { return Ok(()) };
        let heard = |name, epoch| {
            let servers = last.log_servers.iter().copied();
            servers.filter(move |server| self.world.may_have_heard(from.node, name, epoch, *server))
        };
        let domain_count = |name, epoch| {
            state.membership.seats.domain_count(heard(name, epoch).chain(last.absent.clone()))
        };
        match *note {
            Note::ReadVersion { epoch, .. }
                if epoch == last.epoch
                    && domain_count("Confirmed", epoch) < usize::from(last.replication) =>
            {
                let detail = format!("{from:?} answers before enough log servers confirm {epoch}");
                Err(Violation { rule: "I4.quorum", detail })
            }
            Note::RoleChanged { role: Role::LogServer, epoch, began: true }
                if epoch == last.epoch.plus(1)
                    && last.absent.contains(&from.node)
                    && heard("Copied", epoch).next().is_none() =>
            {
                let detail =
                    format!("{from:?} returns in {epoch} without a locked replica's trims");
                Err(Violation { rule: "I13.returned", detail })
            }
            _ => Ok(()),
        }
    }
}
