//! The service of `--http`: probes, status, metrics and the page.

use std::sync::Arc;
use std::task::Context;

use anyhow::Result;
use tokio::sync::mpsc;

use super::config::HttpOptions;
use super::credentials::Credentials;
use super::monitor::Monitor;
use super::service::{ListenerTls, Service, ServiceEvent, receive};
use crate::http::listener::Listener;
use crate::http::page::{Exposure, Page};
use crate::http::{self, StatusRequest};
use crate::own_client::OwnClient;

pub(super) struct Http {
    listener: Listener,
    requests: mpsc::Receiver<StatusRequest>,
}

impl Http {
    pub(super) fn start(
        options: HttpOptions,
        credentials: &Credentials,
        monitor: &Monitor,
        client: OwnClient,
    ) -> Result<Self> {
        let HttpOptions { listen, uses_tls, shows_records } = options;
        let access = credentials.access();
        // A policy has checked the request before it reaches the page.
        let exposure = if shows_records || access.is_some() {
            Exposure::Everyone
        } else if !listen.ip().is_loopback() {
            Exposure::Nobody("--http is not a loopback address")
        } else if credentials.tls().client_ca.is_some() {
            Exposure::Nobody("clients need a certificate (--tls-client-ca)")
        } else {
            Exposure::LocalRequests
        };
        let page = Page::new(monitor.snapshots(), client, exposure).routes();
        let tls = uses_tls.then(|| credentials.tls().tcp_config_with_optional_client_auth());
        let tls = tls.transpose()?.map(Arc::new);
        let (listener, requests) =
            http::start(listen, tls, credentials.revocation().clone(), access, page)?;
        Ok(Self { listener, requests })
    }

    pub(super) const fn listener(&self) -> &Listener {
        &self.listener
    }
}

impl Service for Http {
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Option<ServiceEvent> {
        receive(&mut self.requests, cx).map(ServiceEvent::Status)
    }

    fn replace_tls(&mut self, tls: &ListenerTls) {
        self.listener.replace_tls(tls.optional_client_auth.clone());
    }
}
