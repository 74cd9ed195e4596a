//! The node's certificates and policy. A reload replaces them for all their users in one turn of the loop.

use std::time::Instant;

use anyhow::Result;
use common::transport::tls::{ClientTls, DEVELOPMENT_NAME, Development, ServerTls};
use status::Status;

use super::config::Config;
use super::expiry::Expiries;
use super::mesh::Mesh;
use super::network::Network;
use super::reload::{Loaded, Reloader};
use super::service::Service;
use super::settings::{self, Settings};
use super::{certificate, development_tls};
use crate::access::{Access, Revocation, Verifier};

pub(super) struct Credentials {
    tls: ServerTls,
    access: Option<Access>,
    revocation: Revocation,
    expiries: Expiries,
    reloader: Reloader,
    settings: Settings,
}

/// The node's TLS settings.
pub(super) struct Certificates {
    pub(super) accepting: ServerTls,
    /// For other nodes; `None` outside a cluster.
    pub(super) dialing: Option<ClientTls>,
    /// For the clients that the node itself runs.
    pub(super) own_client: ClientTls,
}

impl Credentials {
    pub(super) fn new(config: &Config, tls: ServerTls, reloader: Reloader) -> Result<Self> {
        let register_tls = config.register.as_ref().and_then(|register| register.tls.as_ref());
        let mut settings = settings::at_start(config);
        settings.extend(settings::of_authorities(&tls)?);
        Ok(Self {
            settings,
            access: config.access.clone(),
            revocation: Revocation::new(Verifier::load(&tls)?),
            expiries: Expiries::read(&tls, register_tls),
            tls,
            reloader,
        })
    }

    pub(super) const fn tls(&self) -> &ServerTls {
        &self.tls
    }

    pub(super) const fn access(&self) -> Option<&Access> {
        self.access.as_ref()
    }

    pub(super) const fn revocation(&self) -> &Revocation {
        &self.revocation
    }

    pub(super) fn warn_of_expiry(&mut self, now: Instant) {
        self.expiries.warn(now);
    }

    pub(super) async fn next_reload(&mut self) -> Option<Loaded> {
        self.reloader.next().await
    }

    pub(super) fn replace(
        &mut self,
        loaded: Loaded,
        network: &Network,
        mesh: Option<&mut Mesh>,
        mut services: Vec<&mut dyn Service>,
    ) {
        let tls = loaded.tls.map(|tls| {
            network.endpoint().replace_tls(tls.accepting);
            self.reloader.replace_dialing(tls.dialing);
            if let (Some(mesh), Some(voucher)) = (mesh, tls.voucher) {
                mesh.replace_voucher(voucher);
            }
            services.iter_mut().for_each(|service| service.replace_tls(&tls.listeners));
            self.revocation.replace(tls.verifier);
            self.expiries.replace(tls.expiries);
            self.settings.extend(tls.checksums);
        });
        let mut outcomes = vec![("tls", tls)];
        self.settings.extend(loaded.kafka_users.iter().flatten().map(settings::of_users));
        let replace = |users| services.iter_mut().for_each(|service| service.replace_users(&users));
        outcomes.extend(loaded.kafka_users.map(|users| ("kafka_users", users.map(replace))));
        outcomes.extend(loaded.others);
        self.reloader.record(outcomes);
    }

    pub(super) fn report(&self, status: &mut Status) {
        status.certificates = self.expiries.report();
        status.settings.clone_from(&self.settings);
        status.reload = self.reloader.report();
        status.permissions = Some(self.access().map(Access::report));
    }
}

pub(super) fn certificates(config: &Config) -> Result<Certificates> {
    let (mut accepting, dialing, mut own_client) = match (&config.place, &config.tls) {
        (Some(place), given) => {
            let (accepting, dialing) = place.tls(given.as_ref())?;
            (accepting, Some(dialing.clone()), dialing)
        }
        (None, Some(given)) => {
            let pinned = ClientTls {
                ca: given.identity.certificate.clone(),
                identity: Some(given.identity.clone()),
                server_name: Some(DEVELOPMENT_NAME.to_owned()),
                is_pinned: true,
            };
            (given.clone(), None, pinned)
        }
        (None, None) => {
            let directory = development_tls(&config.directory);
            let accepting = certificate::open(&directory, &config.names)?;
            (accepting, None, Development::open(&directory, &config.names)?.client())
        }
    };
    if let Some(access) = &config.access {
        accepting = access.trust(&accepting)?;
        // The node's certificate exempts its own clients from the policy.
        own_client.identity = Some(accepting.identity.clone());
    }
    Ok(Certificates { accepting, dialing, own_client })
}
