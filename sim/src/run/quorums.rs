//! Rules about which answers must have arrived, judged by what the network has delivered.
//!
//! Breaking one of them harms a client only in a rare race, which thousands of seeds may not produce.

use common::{Endpoint, Note, Role};

use super::Run;
use crate::oracle::{Violation, violated};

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
                violated!("I4.quorum", "{from:?} answers before enough log servers confirm {epoch}")
            }
            Note::RoleChanged { role: Role::LogServer, epoch, began: true }
                if epoch == last.epoch.plus(1)
                    && last.absent.contains(&from.node)
                    && heard("Copied", epoch)
                        .chain(heard("CopiedWithEvictions", epoch))
                        .chain(heard("CopiedPage", epoch))
                        .next()
                        .is_none() =>
            {
                violated!(
                    "I13.returned",
                    "{from:?} returns in {epoch} without a locked replica's trims"
                )
            }
            _ => Ok(()),
        }
    }

    /// I20: a client's commit is acknowledged only in a generation that has `min_replicas` of every stream.
    pub(super) fn judge_replica_count(&self, note: &Note) -> Result<(), Violation> {
        let Note::Acknowledged { epoch, client, .. } = note else { return Ok(()) };
        let state = self.register_backups.iter().rfind(|state| state.epoch == *epoch);
        let Some(state) = state.filter(|_| client.role == Role::Client) else { return Ok(()) };
        let (last, seats) =
            (state.generations.last().expect("it was published"), &state.membership.seats);
        let minimum =
            seats.configuration().min_replicas.unwrap_or(self.config.knobs.min_replicas as u8);
        let count = usize::from(last.replication) - seats.domain_count(last.absent.iter().copied());
        if count < usize::from(minimum.min(last.replication)) {
            violated!(
                "O20.replicas",
                "{epoch} acknowledges on {count} replicas; the minimum is {minimum}"
            );
        }
        Ok(())
    }
}
