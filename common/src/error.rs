//! Refusals with stable codes, sorted by what the reader should do.

use core::fmt;

use rkyv::{Archive, Deserialize, Serialize};

/// How long the writers of a throttled table are asked to wait. Congestion asks for less.
const THROTTLE_MS: u32 = 500;

/// What the reader of an error should do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Class {
    /// Do the same again, with fresh reads where there were any.
    Retry,
    /// Change the request: the same one fails again.
    FixRequest,
    /// Wait until somebody has acted or a recovery has ended, then do the same again.
    Wait,
    /// A newer epoch or owner has taken over: find it first.
    Fenced,
    /// Data is damaged: an operator must look.
    Corrupt,
    /// A bug in Millrace.
    Internal,
}

macro_rules! codes {
    ($($(#[doc = $doc:literal])* $number:literal $name:ident $text:literal $class:ident),* $(,)?) => {
        /// A stable code. Numbers and names are never reused.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[non_exhaustive]
        pub enum Code {
            $($(#[doc = $doc])* $name = $number),*
        }

        impl Code {
            /// Every code there is.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The number on the wire.
            #[must_use]
            pub const fn number(self) -> u16 {
                self as u16
            }

            /// The name that operators and scripts see.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => $text),* }
            }

            /// The cause and the remedy, as the reference lists them.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),*).trim_ascii()),* }
            }

            /// What the reader should do.
            #[must_use]
            pub const fn class(self) -> Class {
                match self { $(Self::$name => Class::$class),* }
            }

            /// The code of a number; an unknown one is [`Code::Internal`].
            #[must_use]
            pub const fn from_number(number: u16) -> Self {
                match number {
                    $($number => Self::$name,)*
                    _ => Self::Internal,
                }
            }
        }
    };
}

codes! {
    /// A read range was written after the read version. Get a new read version, read and commit again.
    100 Conflict "conflict" Retry,
    /// The read version left the conflict window or belongs to an earlier epoch. Read again, and commit
    /// within 5 s.
    101 TooOld "too_old" Retry,
    /// The queue named in the detail is full. Wait `retry_after_ms` (100) and reduce concurrency.
    102 Overloaded "overloaded" Retry,
    /// An earlier commit of the ordered lane failed, so no later one commits. Open a new lane and resume
    /// after the last success.
    103 LaneBroken "lane_broken" Retry,
    /// A key exceeds `key_bytes_max`. Shorten or hash it.
    200 KeyTooLong "key_too_long" FixRequest,
    /// A range begins after its end. Swap the bounds.
    201 RangeInverted "range_inverted" FixRequest,
    /// A transaction or input line is too large for `transaction_bytes_max`. Split it, or raise the knob on
    /// the nodes and in the client.
    202 TransactionTooLarge "transaction_too_large" FixRequest,
    /// No stream has this name or id. Check the name, or create the stream.
    203 UnknownStream "unknown_stream" FixRequest,
    /// The version has not been assigned yet, or a view has not reached it. Use `read_version()`, or let
    /// the view catch up.
    204 FutureVersion "future_version" FixRequest,
    /// A frame, message or input line cannot be parsed, or a request is inconsistent. Fix the sender or the
    /// input.
    205 Malformed "malformed" FixRequest,
    /// The message type or file format is unknown to this build. Upgrade the older side.
    206 Unsupported "unsupported" FixRequest,
    /// The two sides share no protocol version. Upgrade the older side.
    207 ProtocolMismatch "protocol_mismatch" FixRequest,
    /// A frame exceeds the limit of 64 MiB. Send less per request.
    208 FrameTooLarge "frame_too_large" FixRequest,
    /// A stream with this name or id exists. Use it, or choose another name.
    209 StreamExists "stream_exists" FixRequest,
    /// A name is empty, exceeds 200 bytes or has characters outside `A-Za-z0-9._/-`. Choose another.
    210 BadName "bad_name" FixRequest,
    /// Some records after this version have been trimmed. Start at the trim position, or load a checkpoint.
    211 Trimmed "trimmed" FixRequest,
    /// The request changes a system stream (ids below 16) or an internal stream, or trims a table.
    212 SystemStream "system_stream" FixRequest,
    /// There are too many streams, ranges, lanes, headers or filter terms. Stay within the limit in the
    /// detail.
    213 LimitExceeded "limit_exceeded" FixRequest,
    /// A key or range reaches the system keys, which start with byte `ff`. Use lower keys.
    214 SystemKey "system_key" FixRequest,
    /// The two sides belong to different clusters. Give both the same cluster configuration.
    215 WrongCluster "wrong_cluster" FixRequest,
    /// Two processes claim one node id, or an address or directory belongs to another node or cluster. Stop
    /// the wrong process.
    216 IdentityClash "identity_clash" FixRequest,
    /// A certificate is refused. Give a client a valid one from the clients' CA, and a node one for its name
    /// from the nodes' CA.
    217 NotVouched "not_vouched" FixRequest,
    /// No node with this id is configured or has joined. See `millrace node list`.
    218 UnknownNode "unknown_node" FixRequest,
    /// The node is the last live leader candidate or holds the only replica of a stream. Keep it, or start
    /// another candidate.
    219 NodeNeeded "node_needed" FixRequest,
    /// The node was removed and its id cannot be reused. Give it an empty directory, then join it or
    /// configure a new id.
    220 NodeRemoved "node_removed" FixRequest,
    /// A cursor with this name exists. Resume from the position in the detail, or choose another name.
    221 CursorExists "cursor_exists" FixRequest,
    /// The cursor does not exist; it may have been dropped when its lease expired. Create it again; its
    /// records may have been trimmed.
    222 UnknownCursor "unknown_cursor" FixRequest,
    /// The trim would pass a cursor; the detail names the lowest. Advance or drop it first.
    223 CursorHolds "cursor_holds" FixRequest,
    /// The name belongs to a plain stream where a table is needed, or the reverse. Use another name: a
    /// stream's kind never changes.
    224 WrongKind "wrong_kind" FixRequest,
    /// A scan, or a table that no node serves, exceeds the client's `table_bytes_max`. Scan with a limit, or
    /// raise it.
    225 TableTooLarge "table_too_large" FixRequest,
    /// The application ended the transaction with an error of its own. Nothing was committed.
    226 Aborted "aborted" FixRequest,
    /// The client's addresses, certificates or cluster file are missing or unusable. Correct them.
    227 BadConfig "bad_config" FixRequest,
    /// The node's policy does not grant this to the principal named in the detail. Use another certificate,
    /// or add the grant to the `--policy` file.
    228 PermissionDenied "permission_denied" FixRequest,
    /// A setting of the source database prevents change capture. Change the setting named in the detail.
    230 SourceSetting "source_setting" FixRequest,
    /// The source database refused a login or a statement. Check the URL, password, TLS and privileges.
    231 SourceRefused "source_refused" FixRequest,
    /// A table cannot be captured exactly. Alter it as the detail says, or leave it out with `--exclude`.
    232 SourceTable "source_table" FixRequest,
    /// The source was created with another database or other options, or its slot or stream is taken. Use
    /// the original options, or new names.
    233 SourceMismatch "source_mismatch" FixRequest,
    /// The requested log servers, replication or number of roles are not possible. Correct the option that
    /// the detail names.
    235 InvalidConfiguration "invalid_configuration" FixRequest,
    /// An imported file can be read in more than one way. Give the option that the detail names.
    240 AmbiguousInput "ambiguous_input" FixRequest,
    /// Rows that were already imported have changed in the file. Restore them, or import the corrections
    /// from a separate file.
    241 InputChanged "input_changed" FixRequest,
    /// The idempotency id belongs to a commit that wrote to other streams. Use a new id for each transaction.
    242 IdReused "id_reused" FixRequest,
    /// A restore has taken back the commits up to this position. Undo or accept their effects, and continue
    /// at the position that the detail names. After a salvage, read the tables from the start.
    243 AbandonedVersion "abandoned_version" FixRequest,
    /// Another consumer of this name has advanced the cursor. Run one consumer for each name, and subscribe
    /// again.
    244 CursorMoved "cursor_moved" FixRequest,
    /// A row, key or new schema does not fit a typed stream, or only its source may write it. The detail
    /// names the column.
    245 SchemaMismatch "schema_mismatch" FixRequest,
    /// A log server has no space for another segment. Trim or free space; writes resume automatically.
    300 DiskFull "disk_full" Wait,
    /// No epoch is serving. Wait; `millrace status` shows the recovery phase.
    301 Recovering "recovering" Wait,
    /// No response arrived before the client's deadline. Check that the nodes are running, and retry.
    302 TimedOut "timed_out" Wait,
    /// Fewer than `min_replicas` replicas are reachable. Restore log servers or their links; writes resume
    /// automatically.
    303 NotEnoughReplicas "not_enough_replicas" Wait,
    /// The receiver is in another epoch. The client finds the current one automatically.
    400 WrongEpoch "wrong_epoch" Fenced,
    /// A recovery has locked the log server against this epoch. The client finds the new one automatically.
    401 Locked "locked" Fenced,
    /// The receiver does not run this role. The client finds the right node automatically.
    402 NotHere "not_here" Fenced,
    /// A checksum does not match, or offsets have a gap. Run `millrace inspect verify`.
    500 Corrupt "corrupt" Corrupt,
    /// The register is older than a log server's data. Stop all nodes and run `millrace cluster recover`.
    501 RegisterBehind "register_behind" Corrupt,
    /// The source database has discarded changes that are not in the log: the slot is lost or the binlog
    /// was purged. Run `millrace ingest` once with `--resnapshot`.
    510 SourceHistoryLost "source_history_lost" Corrupt,
    /// The log has transactions that the source database lost in a restore, failover or crash. Check the
    /// URL, then run `millrace ingest` once with `--resnapshot`.
    511 SourceDiverged "source_diverged" Corrupt,
    /// A bug in Millrace, or a code unknown to this build. Report it with the detail.
    600 Internal "internal" Internal,
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.number(), self.name())
    }
}

/// A refusal as it travels: a code, the numbers for people, and when to come again.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Archive, Serialize, Deserialize, thiserror::Error)]
#[error("{}: {detail}", self.code())]
pub struct Refusal {
    number: u16,
    /// For people: names and numbers, no secrets.
    pub detail: String,
    /// When to come again, in milliseconds; 0 when the code's class says enough.
    pub retry_after_ms: u32,
}

impl Refusal {
    /// A refusal without a hint when to come again.
    #[must_use]
    pub fn new(code: Code, detail: impl Into<String>) -> Self {
        Self { number: code.number(), detail: detail.into(), retry_after_ms: 0 }
    }

    /// A refusal with a hint when to come again.
    #[must_use]
    pub fn later(code: Code, detail: impl Into<String>, retry_after_ms: u32) -> Self {
        Self { retry_after_ms, ..Self::new(code, detail) }
    }

    /// For the writers of one table. Its long delay tells it from congestion, under a code that all releases
    /// retry.
    #[doc(hidden)]
    #[must_use]
    pub fn throttle(detail: impl Into<String>) -> Self {
        Self::later(Code::Overloaded, detail, THROTTLE_MS)
    }

    /// Whether the proxy has too many requests, whatever they write.
    #[doc(hidden)]
    #[must_use]
    pub fn is_congestion(&self) -> bool {
        self.code() == Code::Overloaded && self.retry_after_ms < THROTTLE_MS
    }

    /// The code.
    #[must_use]
    pub const fn code(&self) -> Code {
        Code::from_number(self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_throttle_is_no_congestion() {
        assert!(Refusal::later(Code::Overloaded, "", 100).is_congestion());
        assert!(!Refusal::throttle("").is_congestion());
    }

    #[test]
    fn numbers_are_unique_and_round_trip() {
        for pair in Code::ALL.windows(2) {
            assert!(pair[0].number() < pair[1].number(), "{} {}", pair[0], pair[1]);
        }
        for code in Code::ALL {
            assert_eq!(Code::from_number(code.number()), *code);
        }
        assert_eq!(Code::from_number(9999), Code::Internal);
    }
}
