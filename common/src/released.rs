//! Released names of items that have been renamed. They keep working, and are hidden from the documentation.

use crate::membership::{Membership, SlotId, SlotMap};
use crate::placement::Placement;
use crate::{Cx, InjectedBug, NodeId};

pub(crate) mod root {
    #[cfg(feature = "quic")]
    pub use crate::transport as quic;
    pub use crate::{
        GatewayBug as GatewayPlant, InjectedBug as Plant, InjectedBugs as Plants,
        LogBug as LogPlant,
    };
}

pub(crate) mod membership {
    pub use crate::membership::{
        ArchivedSlotAssignment as ArchivedSitting, ArchivedSlotId as ArchivedSeat,
        ArchivedSlotMap as ArchivedSeats, SlotAssignment as Sitting,
        SlotAssignmentResolver as SittingResolver, SlotId as Seat, SlotIdResolver as SeatResolver,
        SlotMap as Seats, SlotMapResolver as SeatsResolver,
    };
}

#[doc(hidden)]
impl Cx<'_> {
    #[must_use]
    pub const fn planted(&self, bug: InjectedBug) -> bool {
        self.has_bug(bug)
    }
}

#[doc(hidden)]
impl SlotMap {
    #[must_use]
    pub fn seat_of(&self, node: NodeId) -> SlotId {
        self.slot_of(node)
    }

    #[must_use]
    pub fn heir(&self, node: NodeId) -> Option<NodeId> {
        self.replacement(node)
    }
}

#[doc(hidden)]
impl Membership {
    pub fn give_seat(&mut self, node: NodeId, replacement: NodeId) {
        self.reassign_slot(node, replacement);
    }
}

#[doc(hidden)]
impl Placement {
    pub fn seats(&self) -> impl Iterator<Item = SlotId> + '_ {
        self.slot_ids()
    }
}
