//! A MySQL connection with text queries, on the packets and authentication of `mysql_common`.

use anyhow::{Error, Result};
use bytes::{Bytes, BytesMut};
use common::{Code, Refusal};
use db_connect::Secret;
use mysql_common::auth::plugins::{AuthProc, ChallengeResponsePlugin, Context};
use mysql_common::constants::CapabilityFlags as Flags;
use mysql_common::io::ParseBuf;
use mysql_common::packets::{AuthPlugin, HandshakePacket, HandshakeResponse, SslRequest};
use mysql_common::proto::MySerialize;
use mysql_common::proto::codec::PacketCodec;
use tokio_postgres::config::SslMode;

use super::source::MysqlSource;
use crate::live::database::{diverged, history_lost, interrupted, unexpected};
use crate::live::errors::refuse;
use crate::live::socket::{MESSAGE_BYTES_MAX, Reader, Socket, first_login};

/// These override the server's settings, so that a value always has the same text and no limit ends a
/// snapshot. Lock waits are short, because the application's writes queue behind them.
const SESSION: &str = "SET NAMES utf8mb4, sql_mode = '', time_zone = '+00:00', autocommit = 1, \
    sql_select_limit = 18446744073709551615, sql_big_selects = 1, lock_wait_timeout = 3, \
    innodb_lock_wait_timeout = 3, net_write_timeout = 3600, wait_timeout = 86400 \
    /*!80000 , max_execution_time = 0 */ /*M!100100 , max_statement_time = 0 */";
const CAPABILITIES: Flags = Flags::CLIENT_PROTOCOL_41
    .union(Flags::CLIENT_LONG_PASSWORD)
    .union(Flags::CLIENT_SECURE_CONNECTION)
    .union(Flags::CLIENT_TRANSACTIONS)
    .union(Flags::CLIENT_CONNECT_WITH_DB)
    .union(Flags::CLIENT_PLUGIN_AUTH);
const UTF8MB4: u8 = 45;
const COM_QUERY: u8 = 3;

// The first byte of a response.
pub(super) const OK: u8 = 0;
const MORE_DATA: u8 = 1;
const NULL: u8 = 0xfb;
const END_OR_SWITCH: u8 = 0xfe;
const ERROR: u8 = 0xff;

pub(super) struct Connection {
    pub(super) socket: Socket,
    /// Its index in the URL. All connections of a session go to one server: locks, snapshot and binlog must
    /// agree.
    pub(super) host: usize,
    pub(super) is_mariadb: bool,
    /// The server's error for the last command.
    pub(super) error_number: Option<u16>,
    codec: PacketCodec,
    partial: BytesMut,
}

struct Login<'a> {
    password: &'a str,
    nonce: Vec<u8>,
    is_tls: bool,
    is_local: bool,
}

impl Connection {
    /// Connects to the first of these hosts of the URL that answers.
    pub(super) async fn open(
        source: &MysqlSource,
        hosts: impl IntoIterator<Item = usize>,
    ) -> Result<Self> {
        first_login(hosts.into_iter().map(|index| (index, source.attempts)), async |index, mode| {
            let (host, port) = &source.url.hosts[index];
            let (socket, mut codec) = (Socket::connect(host, *port).await?, PacketCodec::default());
            codec.max_allowed_packet = MESSAGE_BYTES_MAX;
            let connection = Self {
                socket,
                host: index,
                is_mariadb: false,
                error_number: None,
                codec,
                partial: BytesMut::new(),
            };
            let mut connection = connection.log_in(source, host, mode).await?;
            connection.execute(SESSION).await?;
            Ok(connection)
        })
        .await
    }

    /// The rows of a query, with NULL as an empty string.
    pub(super) async fn query<const N: usize>(&mut self, sql: &str) -> Result<Vec<[String; N]>> {
        let (has_rows, mut rows) = (self.start_query(sql).await?, Vec::new());
        while has_rows && let Some(row) = self.next_row().await? {
            rows.push(Reader(&row).texts(field)?);
        }
        Ok(rows)
    }

    pub(super) async fn execute(&mut self, sql: &str) -> Result<()> {
        self.query::<0>(sql).await.map(drop)
    }

    /// Sends a query, and returns whether a result set follows.
    pub(super) async fn start_query(&mut self, sql: &str) -> Result<bool> {
        self.command(&[&[COM_QUERY], sql.as_bytes()].concat()).await?;
        let has_rows = self.packet().await?.first() != Some(&OK);
        // The column definitions end as the rows do.
        while has_rows && self.next_row().await?.is_some() {}
        Ok(has_rows)
    }

    /// The [fields](field) of the next row.
    pub(super) async fn next_row(&mut self) -> Result<Option<Bytes>> {
        Ok(Some(self.packet().await?)
            .filter(|packet| !matches!(packet[..], [END_OR_SWITCH, _, _, _, _])))
    }

    pub(super) async fn command(&mut self, packet: &[u8]) -> Result<()> {
        self.codec.reset_seq_id();
        self.error_number = None;
        self.send(packet).await
    }

    /// A packet that has been received in full.
    pub(super) fn buffered(&mut self) -> Result<Option<Bytes>> {
        // A server that shuts down sends its last error out of sequence.
        if !self.codec.decode(&mut self.socket.input, &mut self.partial).map_err(interrupted)? {
            return Ok(None);
        }
        let packet = self.partial.split().freeze();
        match packet[..] {
            [ERROR, low, high, b'#', _, _, _, _, _, ref text @ ..]
            | [ERROR, low, high, ref text @ ..] => {
                let number = self.error_number.insert(u16::from_le_bytes([low, high]));
                Err(server_error(*number, &String::from_utf8_lossy(text)))
            }
            _ => Ok(Some(packet)),
        }
    }

    pub(super) async fn packet(&mut self) -> Result<Bytes> {
        loop {
            if let Some(packet) = self.buffered()? {
                return Ok(packet);
            }
            self.socket.receive().await?;
        }
    }

    async fn send(&mut self, mut packet: &[u8]) -> Result<()> {
        let mut out = BytesMut::new();
        self.codec.encode(&mut packet, &mut out)?;
        self.socket.send(&out).await
    }

    async fn log_in(mut self, source: &MysqlSource, host: &str, mode: SslMode) -> Result<Self> {
        let packet = self.packet().await?;
        let greeting: HandshakePacket<'_> =
            ParseBuf(&packet).parse(()).map_err(|_| unexpected("no greeting"))?;
        self.is_mariadb = greeting.server_version_str().contains("MariaDB");
        let offers_tls =
            greeting.capabilities().contains(Flags::CLIENT_SSL) && !host.starts_with('/');
        let tls = source.tls.as_ref().filter(|_| offers_tls && mode != SslMode::Disable);
        let (mut flags, bytes_max) = (CAPABILITIES, MESSAGE_BYTES_MAX as u32);
        if let Some(tls) = tls {
            flags |= Flags::CLIENT_SSL;
            self.send(&serialize(&SslRequest::new(flags, bytes_max, UTF8MB4))).await?;
            self.socket = self.socket.start_tls(tls, host).await?.0;
        } else if mode == SslMode::Require {
            return refuse(
                Code::SourceRefused,
                "sslmode requires TLS, but the server does not offer it",
            );
        }
        let password = source.url.password.as_ref().map_or("", Secret::reveal);
        let login = Login {
            password,
            nonce: greeting.nonce(),
            is_tls: tls.is_some(),
            is_local: host.starts_with('/'),
        };
        let plugin = greeting.auth_plugin().unwrap_or(AuthPlugin::MysqlNativePassword);
        let mut exchange = login.begin(&plugin)?;
        let first = exchange.run(&login, &login.nonce).map_err(login_error)?;
        let (user, database) =
            (source.url.user.as_deref().map(str::as_bytes), Some(source.url.path.as_bytes()));
        let response = HandshakeResponse::new(
            first.data(),
            (8, 0, 0),
            user,
            database,
            Some(plugin),
            flags,
            None,
            bytes_max,
        );
        self.send(&serialize(&response)).await?;
        self.authenticate(login, exchange).await?;
        Ok(self)
    }

    async fn authenticate(&mut self, mut login: Login<'_>, mut exchange: AuthProc) -> Result<()> {
        loop {
            let packet = self.packet().await?;
            let mut reader = Reader(&packet);
            let challenge = match reader.byte()? {
                OK => return Ok(()),
                MORE_DATA => reader.0,
                END_OR_SWITCH => {
                    exchange = login.begin(&AuthPlugin::from_bytes(reader.terminated()?))?;
                    login.nonce = reader.0.strip_suffix(&[0]).unwrap_or(reader.0).to_vec();
                    &login.nonce
                }
                _ => return Err(unexpected("an unknown authentication message")),
            };
            if let Some(response) = exchange.run(&login, challenge).map_err(login_error)?.data() {
                self.send(response).await?;
            }
        }
    }
}

impl Login<'_> {
    fn begin(&self, plugin: &AuthPlugin<'_>) -> Result<AuthProc> {
        if !self.is_tls
            && matches!(plugin, AuthPlugin::MysqlClearPassword | AuthPlugin::MysqlOldPassword)
        {
            return Err(login_error("the account's plugin would expose the password without TLS"));
        }
        AuthProc::init(plugin).map_err(login_error)
    }
}

impl Context for &Login<'_> {
    fn pass(&self) -> &[u8] {
        self.password.as_bytes()
    }

    fn is_ipc_transport(&self) -> bool {
        self.is_local
    }

    fn is_tls_transport(&self) -> bool {
        self.is_tls
    }

    fn scramble(&self) -> &[u8] {
        &self.nonce
    }

    fn server_key_pem(&self) -> Option<&[u8]> {
        None
    }
}

pub(super) fn serialize(packet: &impl MySerialize) -> Vec<u8> {
    let mut out = Vec::new();
    packet.serialize(&mut out);
    out
}

/// A value with its length, or `None` for NULL.
pub(super) fn field<'a>(reader: &mut Reader<'a>) -> Result<Option<&'a [u8]>> {
    if reader.0.first() == Some(&NULL) {
        reader.byte().map(|_| None)
    } else {
        reader.counted().map(Some)
    }
}

/// MySQL's encodings.
impl<'a> Reader<'a> {
    pub(super) fn little_endian(&mut self, bytes: usize) -> Result<u64> {
        Ok(self.take(bytes)?.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// A length-encoded integer.
    pub(super) fn count(&mut self) -> Result<usize> {
        let width = match self.byte()? {
            0xfc => 2,
            0xfd => 3,
            0xfe => 8,
            small => return Ok(small.into()),
        };
        Ok(self.little_endian(width)? as usize)
    }

    /// Bytes after a length-encoded length.
    pub(super) fn counted(&mut self) -> Result<&'a [u8]> {
        self.count().and_then(|length| self.take(length))
    }

    /// Bytes after a length of fixed width.
    pub(super) fn prefixed(&mut self, width: usize) -> Result<&'a [u8]> {
        self.little_endian(width).and_then(|length| self.take(length as usize))
    }
}

fn login_error(cause: impl std::fmt::Display) -> Error {
    let detail =
        format!("{cause}; use an account with caching_sha2_password or mysql_native_password");
    Refusal::new(Code::SourceRefused, detail).into()
}

fn server_error(number: u16, text: &str) -> Error {
    let text = format!("{text} (error {number})").replace(char::is_control, " ");
    let says = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    let remedy = match number {
        // One number covers all failures to send the binlog.
        1236 if says(&["purged"]) => return history_lost(format!("the binlog was purged: {text}")),
        1236 if says(&["more GTIDs", "which is not in the"]) => return diverged(text),
        1205 => {
            return interrupted(format!("{text}; a snapshot waits for transactions on its tables"));
        }
        // Connection limits, shutdown, kills and network errors.
        1040
        | 1053
        | 1152
        | 1158..=1161
        | 1203
        | 1226
        | 1236
        | 1317
        | 1927
        | 3032
        | 3169
        | 4031 => {
            return interrupted(text);
        }
        // Concurrent DDL, and deadlocks.
        1054 | 1146 | 1213 | 1412 => return interrupted(text),
        1142 | 1143 => "; grant SELECT on the whole table, or leave it out with --exclude",
        1044 | 1227 => "; grant SELECT, LOCK TABLES, REPLICATION SLAVE and REPLICATION CLIENT",
        _ => "",
    };
    Refusal::new(Code::SourceRefused, format!("{text}{remedy}")).into()
}

pub(super) fn quote(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}
