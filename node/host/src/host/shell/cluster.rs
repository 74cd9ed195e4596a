//! Applies what the cluster has stored: its members, its settings and its feature level.

use common::internal::{FeatureLevel, Setting};
use common::register::RegisterState;
use node::internal::{Identity, addresses, identity};

use super::Shell;
use crate::identity::register_copy::write_register_copy;

impl Shell {
    /// Until the cluster has stored one, it is the lowest of the nodes that this one has been linked to.
    pub(super) fn feature_level(&self) -> FeatureLevel {
        self.stored_feature_level().unwrap_or_else(|| self.peers.lowest_feature_level())
    }

    pub(super) fn stored_feature_level(&self) -> Option<FeatureLevel> {
        self.identity().feature_level()
    }

    /// A full disk must not keep the node from serving the trims that free it, so a failure is retried.
    pub(super) fn store_register_copy(&mut self, copy: RegisterState) {
        self.unstored_copy = write_register_copy(&self.directory, &copy).err().map(|error| {
            tracing::warn!(code = "identity_not_stored", "{error:#}");
            copy
        });
        self.apply_settings();
        self.apply_members();
    }

    pub(super) fn retry_register_copy(&mut self) {
        self.unstored_copy.take_if(|copy| write_register_copy(&self.directory, copy).is_ok());
    }

    pub(super) fn apply_settings(&mut self) {
        let settings = self.identity().settings_in_force();
        if let Some(versions) = settings.value(Setting::IdLifeVersions) {
            self.machine.set_id_life(versions);
        }
        self.services.all().for_each(|service| service.apply_settings(&settings));
    }

    pub(super) fn apply_members(&mut self) {
        if let Some(mesh) = &mut self.mesh {
            mesh.set_nodes(&addresses(self.machine.node()));
            self.watches.retain(mesh);
        }
        self.peers.recognize_members(self.mesh.as_ref());
    }

    fn identity(&self) -> &Identity {
        identity(self.machine.node()).expect("the shell has given it one")
    }
}
