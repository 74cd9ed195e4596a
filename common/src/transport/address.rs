//! The parts of an address: its transport and its host.

use core::fmt;
use core::str::FromStr;

/// What a connection runs on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Transport {
    /// TCP if the peer accepts it, otherwise QUIC.
    #[default]
    Auto,
    /// TLS on TCP.
    Tcp,
    /// QUIC on UDP.
    Quic,
}

impl Transport {
    /// Splits the `tcp://` or `quic://` off an address. Without either, the transport is `Auto`.
    #[must_use]
    pub fn split(address: &str) -> (Self, &str) {
        let split = address.split_once("://");
        let known = split.and_then(|(scheme, rest)| Some((scheme.parse().ok()?, rest)));
        known.unwrap_or((Self::Auto, address))
    }
}

impl FromStr for Transport {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let is_named = |transport: &Self| name.eq_ignore_ascii_case(&transport.to_string());
        [Self::Auto, Self::Tcp, Self::Quic]
            .into_iter()
            .find(is_named)
            .ok_or("expected auto, tcp or quic")
    }
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Tcp => "tcp",
            Self::Quic => "quic",
        })
    }
}

/// The host of `host:port`, without a transport prefix or the brackets of an IPv6 address.
#[must_use]
pub fn host(address: &str) -> &str {
    let (_, address) = Transport::split(address);
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::host;

    #[test]
    fn the_host_of_an_address() {
        assert_eq!(host("db-1.example:7400"), "db-1.example");
        assert_eq!(host("10.0.0.1:7400"), "10.0.0.1");
        assert_eq!(host("[::1]:7400"), "::1");
        assert_eq!(host("tcp://[::1]:7400"), "::1");
        assert_eq!(host("bare"), "bare");
    }
}
