//! Released items that have been renamed or replaced. They keep working.

use common::NodeId;

use crate::atlas::Atlas;
use crate::disk::Disk;

pub(crate) mod faults {
    pub use crate::faults::has_replacement as has_heir;
}

#[doc(hidden)]
impl Atlas {
    pub fn mended(&mut self, node: NodeId, disk: &Disk) {
        self.repaired(node, disk);
    }
}

pub(crate) mod cluster {
    use common::{Knobs, Peer, Prng};
    use sequencer::leader::Topology;

    use crate::cluster::{NodeProcess, RunProcess, Spawner};
    use crate::process::{Input, Process, Spawn, Step};
    use crate::workload::{Actor, SharedHandle};

    /// Makes the processes of a run.
    #[derive(Debug)]
    pub struct Cluster {
        spawner: Spawner,
    }

    /// A process of a run.
    #[derive(Debug)]
    pub enum Member {
        /// A node.
        Node(NodeProcess),
        /// A client.
        Client(Actor),
    }

    impl Cluster {
        /// A cluster with static roles, but for the leader's: any candidate may have that.
        #[must_use]
        pub const fn new(
            topology: Topology,
            knobs: Knobs,
            writers: u64,
            shared: SharedHandle,
        ) -> Self {
            Self { spawner: Spawner::new(topology, knobs, writers, shared) }
        }
    }

    impl Spawn for Cluster {
        type Process = Member;

        fn spawn(&mut self, me: Peer, rng: &mut Prng) -> Member {
            match self.spawner.spawn(me, rng) {
                // Only this crate can set up an archive.
                RunProcess::Node(node, _) => Member::Node(node),
                RunProcess::Client(client) => Member::Client(client),
            }
        }
    }

    impl Process for Member {
        fn step(&mut self, step: &mut Step<'_>, input: Input) {
            match self {
                Self::Node(node) => node.step(step, input),
                Self::Client(client) => client.step(step, input),
            }
        }

        fn check(&self) {
            match self {
                Self::Node(node) => node.check(),
                Self::Client(client) => client.check(),
            }
        }

        fn line(&self) -> String {
            match self {
                Self::Node(node) => node.line(),
                Self::Client(client) => client.line(),
            }
        }
    }

    /// Released programs may rely on these traits.
    const _: fn() = || {
        const fn has_traits<
            T: Send + Sync + core::panic::UnwindSafe + core::panic::RefUnwindSafe,
        >() {
        }
        has_traits::<NodeProcess>();
    };
}
