//! Which register: a URL, taken apart without ever repeating its password.
//!
//! ```text
//! file                                                        the data directory's own (the default)
//! file:///path/of/a/file                                      shared by the nodes of one machine
//! postgres://user:password@host:port,host/database?timeout_ms=500
//! etcd://user:password@host:port,host:port/prefix?servername=etcd
//!            `--- Secret: printed as *** in every form
//! ```

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use db_connect::libpq;
use db_connect::url::decode;

use super::{RegisterUrlError, ServerUrl};

/// Where the register is.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub enum RegisterUrl {
    /// In the data directory.
    #[default]
    File,
    /// A file that the nodes of one machine share.
    SharedFile(PathBuf),
    /// A row of a PostgreSQL database.
    Postgres(ServerUrl),
    /// A key of an etcd cluster.
    Etcd(ServerUrl),
}

/// What a server's certificate is for, where it is not for its host.
const ETCD_OPTIONS: &[&str] = &["servername"];

const ETCD_PORT: u16 = 2379;

impl FromStr for RegisterUrl {
    type Err = RegisterUrlError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "file" {
            return Ok(Self::File);
        }
        let (scheme, rest) = text.split_once("://").ok_or(RegisterUrlError::Scheme)?;
        match scheme {
            "file" if rest.starts_with('/') && rest.len() > 1 => {
                Ok(Self::SharedFile(PathBuf::from(decode(rest)?)))
            }
            "file" => Err(RegisterUrlError::Path),
            "postgres" | "postgresql" => libpq::parse_url(rest).map(Self::Postgres),
            "etcd" => {
                let url = ServerUrl::parse(rest, ETCD_PORT, |name| ETCD_OPTIONS.contains(&name))?;
                if url.hosts.is_empty() || url.hosts.iter().any(|(host, _)| host.starts_with('/')) {
                    return Err(RegisterUrlError::Hosts);
                }
                Ok(Self::Etcd(url))
            }
            _ => Err(RegisterUrlError::Scheme),
        }
    }
}

impl RegisterUrl {
    /// One word, for status and metrics.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::File => "file",
            Self::SharedFile(_) => "shared_file",
            Self::Postgres(_) => "postgres",
            Self::Etcd(_) => "etcd",
        }
    }
}

impl fmt::Display for RegisterUrl {
    /// The URL without password and options.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File => f.write_str("file"),
            Self::SharedFile(path) => write!(f, "file://{}", path.display()),
            Self::Postgres(url) | Self::Etcd(url) => write!(f, "{}://{url}", self.kind()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::register::Secret;

    fn server(text: &str) -> ServerUrl {
        match text.parse().unwrap() {
            RegisterUrl::Postgres(url) | RegisterUrl::Etcd(url) => url,
            RegisterUrl::File | RegisterUrl::SharedFile(_) => panic!("{text} is no file"),
        }
    }

    #[test]
    fn urls_are_taken_apart() {
        assert_eq!("file".parse(), Ok(RegisterUrl::File));
        let shared = RegisterUrl::SharedFile(PathBuf::from("/var/lib/a b"));
        assert_eq!("file:///var/lib/a%20b".parse(), Ok(shared));
        assert_eq!("file://var".parse::<RegisterUrl>(), Err(RegisterUrlError::Path));
        let url = server(
            "postgres://me:p%40ss%3A%2f@db,[::1]:77/logs?application_name=a%2Fb&timeout_ms=90",
        );
        assert_eq!(url.user.as_deref(), Some("me"));
        assert_eq!(url.password.as_ref().map(Secret::reveal), Some("p@ss:/"));
        assert_eq!(url.hosts, [("db".to_owned(), 5432), ("::1".to_owned(), 77)]);
        assert_eq!((url.path.as_str(), url.options["application_name"].as_str()), ("logs", "a/b"));
        assert_eq!(url.timeout(), Ok(Duration::from_millis(90)));
        let url = server("etcd://a:1,b");
        assert_eq!(url.hosts, [("a".to_owned(), 1), ("b".to_owned(), 2379)]);
        assert_eq!((url.user, url.path.as_str()), (None, ""));
        assert_eq!(server("postgres:///logs?host=%2Frun").hosts, []);
    }

    #[test]
    fn nothing_printed_holds_the_password() {
        let text = "postgres://me:hunter2@db:5/logs?application_name=hunter2";
        let url: RegisterUrl = text.parse().unwrap();
        assert_eq!(url.to_string(), "postgres://me@db:5/logs");
        assert_eq!(format!("{:?}", server("etcd://me:hunter2@db").password), "Some(***)");
        assert!(!format!("{:?}", server("postgres://db?password=hunter2")).contains("ter2"));
        // However wrong the URL is, its error repeats nothing of it but an option's name.
        for wrong in [
            "hunter2",
            "http://me:hunter2@db",
            "postgres://me:hun/ter2@db",
            "postgres://me:hun?ter2@db",
            "postgres://me:hun#ter2@db/x",
            "postgres://me:12/ter2@db",
            "postgres://me:hun%ter2@db",
            "postgres://me:x@db:hunter2",
            "postgres://me:x@hunter2 db",
            "etcd://me:x@/hunter2",
            "postgres://db?password=hun&ter2",
            "postgres://db?sslpassword=hunter2",
            "etcd://db?timeout_ms=hunter2",
            "etcd://db?timeout_ms=10",
            "etcd://a@b/hun?@ter2",
            "etcd://me:x@db/hun%00ter2",
        ] {
            let error = wrong.parse::<RegisterUrl>().expect_err(wrong);
            assert!(!error.to_string().contains("ter2"), "{error}");
        }
        assert_eq!(
            "etcd://db?sslmode=disable".parse::<RegisterUrl>(),
            Err(RegisterUrlError::Option("sslmode".to_owned()))
        );
    }
}
