//! A connection in PostgreSQL's replication mode, which tokio-postgres lacks. It also runs plain SQL.

use anyhow::{Error, Result};
use bytes::{Buf, Bytes, BytesMut};
use common::{Code, Refusal};
use db_connect::libpq::Settings;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    self, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};
use postgres_protocol::message::frontend;
use ring::digest;
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, Host, SslMode};
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc5912 as oids;

use crate::live::database::{history_lost, interrupted, unexpected};
use crate::live::errors::refuse;
use crate::live::socket::{MESSAGE_BYTES_MAX, Reader, Socket, first_login, utf8};

/// These override the server's and the role's settings, so that a value always has the same text, no
/// timeout ends a snapshot, and no row security policy hides rows. `lc_monetary` stays, because it defines
/// where the decimal point of `money` is.
const SESSION: [(&str, &str); 12] = [
    ("replication", "database"),
    ("client_encoding", "UTF8"),
    ("DateStyle", "ISO"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "UTC"),
    ("extra_float_digits", "3"),
    ("bytea_output", "hex"),
    ("search_path", "pg_catalog"),
    ("row_security", "off"),
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("standard_conforming_strings", "on"),
];
/// The same for settings that not every version has. At the start they would fail the login.
const LATER_SETTINGS: &str = "SELECT set_config(name, value, false) FROM pg_settings JOIN (VALUES \
    ('jit', 'off'), ('wal_sender_timeout', '60s'), ('idle_in_transaction_session_timeout', '0'), \
    ('idle_session_timeout', '0'), ('transaction_timeout', '0')) wanted(name, value) USING (name)";
const VERSION_MIN: u32 = 14;

// Authentication methods.
const TRUSTED: u32 = 0;
const CLEARTEXT: u32 = 3;
const MD5: u32 = 5;
const SASL: u32 = 10;

pub(super) struct Connection {
    pub(super) socket: Socket,
    /// The server's major version.
    pub(super) major: u32,
}

impl Connection {
    /// Connects to the first host that is a primary.
    pub(super) async fn open(settings: &Settings) -> Result<Self> {
        let hosts = settings.servers.iter().map(|it| (&it.config, it.attempts));
        first_login(hosts, async |config, mode| {
            let (mut connection, binding) = Self::connect(settings, config, mode).await?;
            connection.log_in(config, binding).await?;
            if connection.major < VERSION_MIN {
                let detail = format!(
                    "the server is PostgreSQL {}; {VERSION_MIN} is needed",
                    connection.major
                );
                return refuse(Code::SourceSetting, detail);
            }
            connection.execute(LATER_SETTINGS).await?;
            if connection.row("SELECT pg_is_in_recovery()").await? == ["t"] {
                return Err(interrupted(
                    "the server is a standby; the URL must include the primary",
                ));
            }
            Ok(connection)
        })
        .await
    }

    /// The rows of a query, with NULL as an empty string.
    pub(super) async fn query<const N: usize>(&mut self, sql: &str) -> Result<Vec<[String; N]>> {
        self.send(|out| frontend::query(sql, out)).await?;
        let mut rows = Vec::new();
        while let Some(row) = self.next_row().await? {
            rows.push(Reader(&row).texts(field)?);
        }
        Ok(rows)
    }

    pub(super) async fn row<const N: usize>(&mut self, sql: &str) -> Result<[String; N]> {
        self.query(sql).await?.pop().ok_or_else(|| unexpected("an empty result"))
    }

    pub(super) async fn execute(&mut self, sql: &str) -> Result<()> {
        self.query::<0>(sql).await.map(drop)
    }

    /// The [fields](field) of the next row, or `None` once the query has ended or replication has begun.
    pub(super) async fn next_row(&mut self) -> Result<Option<Bytes>> {
        loop {
            match self.message().await? {
                (b'D', body) if body.len() >= 2 => return Ok(Some(body.slice(2..))),
                (b'Z' | b'W', _) => return Ok(None),
                (b'S', body) => {
                    let Some(version) = body.strip_prefix(b"server_version\0") else { continue };
                    let digits = version.split(|byte| !byte.is_ascii_digit()).next();
                    self.major = utf8(digits.unwrap_or_default())?.parse().map_err(unexpected)?;
                }
                _ => {}
            }
        }
    }

    /// The tag and body of a message that has been received in full.
    pub(super) fn buffered(&mut self) -> Result<Option<(u8, Bytes)>> {
        let input = &mut self.socket.input;
        let Some(&[tag, ref length @ ..]) = input.first_chunk::<5>() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        if !(4..=MESSAGE_BYTES_MAX).contains(&length) {
            return Err(unexpected(format!("a message of {length} bytes")));
        }
        if input.len() <= length {
            return Ok(None);
        }
        input.advance(5);
        let body = input.split_to(length - 4).freeze();
        if tag == b'E' { Err(server_error(&body)) } else { Ok(Some((tag, body))) }
    }

    pub(super) async fn send(
        &mut self,
        write: impl FnOnce(&mut BytesMut) -> std::io::Result<()>,
    ) -> Result<()> {
        let mut out = BytesMut::new();
        write(&mut out)?;
        self.socket.send(&out).await
    }

    async fn message(&mut self) -> Result<(u8, Bytes)> {
        loop {
            match self.buffered()? {
                Some(message) => return Ok(message),
                None => self.socket.receive().await?,
            }
        }
    }

    /// Returns the data for channel binding too, if there is TLS.
    async fn connect(
        settings: &Settings,
        config: &Config,
        mode: SslMode,
    ) -> Result<(Self, Option<Vec<u8>>)> {
        let port = config.get_ports()[0];
        let host = match &config.get_hosts()[0] {
            Host::Tcp(name) => name.clone(),
            Host::Unix(directory) => format!("{}/.s.PGSQL.{port}", directory.display()),
        };
        let address =
            config.get_hostaddrs().first().map_or_else(|| host.clone(), ToString::to_string);
        let mut socket = Socket::connect(&address, port).await?;
        let Some(tls) = settings.tls.as_ref().filter(|_| mode != SslMode::Disable) else {
            return Ok((Self { socket, major: 0 }, None));
        };
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        socket.send(&request).await?;
        socket.receive().await?;
        match socket.input.get_u8() {
            b'S' => {}
            b'N' if mode == SslMode::Prefer => return Ok((Self { socket, major: 0 }, None)),
            b'N' => {
                return refuse(
                    Code::SourceRefused,
                    "sslmode requires TLS, but the server has ssl = off",
                );
            }
            _ => return Err(interrupted("it did not answer as PostgreSQL does")),
        }
        let (socket, certificate) = socket.start_tls(tls, &host).await?;
        Ok((Self { socket, major: 0 }, certificate.as_deref().and_then(certificate_hash)))
    }

    async fn log_in(&mut self, config: &Config, binding: Option<Vec<u8>>) -> Result<()> {
        let own = [
            ("user", config.get_user()),
            ("database", config.get_dbname()),
            ("application_name", config.get_application_name()),
            ("options", config.get_options()),
        ];
        let own = own.into_iter().filter_map(|(name, value)| Some((name, value?)));
        self.send(|out| frontend::startup_message(own.chain(SESSION), out)).await?;
        let (method, data) = self.challenge().await?;
        let offers_binding =
            data.split(|byte| *byte == 0).any(|name| name == SCRAM_SHA_256_PLUS.as_bytes());
        let binding = match (binding, config.get_channel_binding()) {
            (_, ChannelBinding::Disable) => (SCRAM_SHA_256, sasl::ChannelBinding::unsupported()),
            (Some(hash), _) if method == SASL && offers_binding => {
                (SCRAM_SHA_256_PLUS, sasl::ChannelBinding::tls_server_end_point(hash))
            }
            (_, ChannelBinding::Require) => {
                return refuse(Code::SourceRefused, "channel_binding=require needs TLS and SCRAM");
            }
            (Some(_), _) => (SCRAM_SHA_256, sasl::ChannelBinding::unrequested()),
            (None, _) => (SCRAM_SHA_256, sasl::ChannelBinding::unsupported()),
        };
        match (method, config.get_password(), data.first_chunk()) {
            (TRUSTED, ..) => {}
            (_, None, _) => {
                return refuse(
                    Code::SourceRefused,
                    "the server needs a password; use --password-file",
                );
            }
            (CLEARTEXT, Some(password), _) => {
                self.send(|out| frontend::password_message(password, out)).await?
            }
            (MD5, Some(password), Some(salt)) => {
                let hash =
                    md5_hash(config.get_user().unwrap_or_default().as_bytes(), password, *salt);
                self.send(|out| frontend::password_message(hash.as_bytes(), out)).await?;
            }
            (SASL, Some(password), _) => {
                self.scram(binding.0, ScramSha256::new(password, binding.1)).await?
            }
            _ => {
                return refuse(
                    Code::SourceRefused,
                    "unsupported authentication; use scram-sha-256",
                );
            }
        }
        self.next_row().await.map(drop)
    }

    async fn scram(&mut self, mechanism: &str, mut scram: ScramSha256) -> Result<()> {
        let refused = |error| Refusal::new(Code::SourceRefused, format!("SCRAM: {error}"));
        self.send(|out| frontend::sasl_initial_response(mechanism, scram.message(), out)).await?;
        scram.update(&self.challenge().await?.1).map_err(refused)?;
        self.send(|out| frontend::sasl_response(scram.message(), out)).await?;
        Ok(scram.finish(&self.challenge().await?.1).map_err(refused)?)
    }

    async fn challenge(&mut self) -> Result<(u32, Bytes)> {
        match self.message().await? {
            (b'R', mut body) if body.len() >= 4 => Ok((body.get_u32(), body)),
            _ => Err(unexpected("no authentication request")),
        }
    }
}

/// A value with its length, or `None` for NULL.
pub(super) fn field<'a>(reader: &mut Reader<'a>) -> Result<Option<&'a [u8]>> {
    let length = reader.big_endian(4)? as u32;
    (length != u32::MAX).then(|| reader.take(length as usize)).transpose()
}

/// The `tls-server-end-point` channel binding, if the certificate's signature defines one.
fn certificate_hash(der: &[u8]) -> Option<Vec<u8>> {
    let algorithm = match Certificate::from_der(der).ok()?.signature_algorithm.oid {
        oids::ECDSA_WITH_SHA_256 | oids::SHA_256_WITH_RSA_ENCRYPTION => &digest::SHA256,
        oids::ECDSA_WITH_SHA_384 | oids::SHA_384_WITH_RSA_ENCRYPTION => &digest::SHA384,
        oids::ECDSA_WITH_SHA_512 | oids::SHA_512_WITH_RSA_ENCRYPTION => &digest::SHA512,
        _ => return None,
    };
    Some(digest::digest(algorithm, der).as_ref().to_vec())
}

/// Classifies an error by its SQLSTATE.
fn server_error(body: &[u8]) -> Error {
    let body = String::from_utf8_lossy(body);
    let field = |tag: char| body.split('\0').find_map(|field| field.strip_prefix(tag));
    let state = field('C').unwrap_or_default();
    let text = ['M', 'D', 'H'].into_iter().filter_map(field).collect::<Vec<_>>().join("; ");
    let text = format!("{text} (SQLSTATE {state})").replace(char::is_control, " ");
    let refusal = |code, remedy| Refusal::new(code, format!("{text}{remedy}")).into();
    match (state, state.get(..2)) {
        ("53400", _) => {
            refusal(Code::SourceSetting, "; a source needs two slots during a snapshot")
        }
        ("55P03", _) => refusal(Code::Locked, ""),
        ("58P01", _) => history_lost(text),
        ("22021" | "22P05", _) => {
            refusal(Code::SourceTable, "; correct the value, then use --resnapshot")
        }
        ("42501", _) => refusal(
            Code::SourceRefused,
            "; the role needs REPLICATION and SELECT, and without --publication also CREATE on the database \
             and ownership of the tables",
        ),
        // A slot in use, or concurrent DDL; or connection, rollback, resource and shutdown errors.
        ("55006" | "42P01" | "42703" | "42710" | "3F000", _)
        | (_, Some("08" | "40" | "53" | "57")) => interrupted(text),
        _ => refusal(Code::SourceRefused, ""),
    }
}
