//! Reserves conflict ranges at the proxies, and ends reservations.

use common::internal::ReservationId;
use common::message::{EndReservation, Reserve};
use common::{Cx, Endpoint, Epoch};

use super::ids::CallId;
use super::request::state::{Ask, Reply};
use super::state::{Session, Task};

impl Session {
    /// The connected proxies, in the order in which a client reserves. Empty while a node's release takes no
    /// reservations.
    pub(crate) fn reserving_proxies(&self) -> Vec<Endpoint> {
        let view = self.cluster.view().filter(|_| self.cluster.takes_reservations());
        let proxies = view.into_iter().flat_map(|view| &view.proxies).copied();
        proxies.filter(|proxy| self.cluster.reaches(*proxy)).collect()
    }

    pub(crate) fn reserve(
        &mut self,
        cx: &mut Cx<'_>,
        call: CallId,
        at: Endpoint,
        reserve: Reserve,
    ) {
        self.submit(cx, call, Task::Request(Ask::Reserve { at, reserve: Box::new(reserve) }));
    }

    pub(crate) fn end_reservation(&mut self, cx: &mut Cx<'_>, id: ReservationId, within_ms: u32) {
        // Its retransmission would reserve again.
        let is_own = |ask: &Ask| matches!(ask, Ask::Reserve { reserve, .. } if reserve.id == id);
        if let Some((&key, _)) = self.requests.iter().find(|(_, request)| is_own(&request.ask)) {
            self.deliver(cx, key, Reply::Lost);
        }
        for proxy in self.reserving_proxies() {
            cx.send(proxy, Epoch::ZERO, EndReservation { id, within_ms });
        }
    }
}
