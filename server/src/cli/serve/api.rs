//! The `--api*` options of `millrace serve`.

use std::net::SocketAddr;

use clap::Args;
use millrace_host::host::ApiOptions;

#[derive(Args, Clone, Debug)]
pub(super) struct ApiArgs {
    /// Serves the API, as gRPC and as JSON over HTTP, on this TCP address; port 0 picks a free one.
    #[arg(long, value_name = "ADDRESS")]
    api: Option<SocketAddr>,
    /// Requires TLS from API clients, with the node's certificate and --tls-client-ca.
    #[arg(long, requires = "api")]
    api_tls: bool,
    /// Allows --api beyond loopback without TLS or authentication.
    #[arg(long, requires = "api")]
    api_insecure: bool,
}

impl ApiArgs {
    pub(super) fn options(&self) -> Option<ApiOptions> {
        Some(ApiOptions {
            listen: super::bindable(self.api?),
            uses_tls: self.api_tls,
            allows_insecure: self.api_insecure,
        })
    }
}
