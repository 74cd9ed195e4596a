//! A node's response to the leader's poll (protocol 17).

use rkyv::{Archive, Deserialize, Serialize};

use super::ClusterView;
use crate::internal::NodeProfile;

/// Node to leader, in the place of [`ClusterView`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct NodeView {
    /// Without its configuration, which a leader does not read.
    pub view: ClusterView,
    /// The sender's.
    pub profile: NodeProfile,
}
