//! Coverage probes (marks): rare branches that the simulator must reach.

macro_rules! marks {
    ($($(#[$doc:meta])* $name:ident $text:literal $rarity:ident,)*) => {
        /// A rare branch. A batch of simulator seeds fails when one that is not declared rare stays unhit.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Mark {
            $($(#[$doc])* $name),*
        }

        impl Mark {
            /// All marks.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The name in lists.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => $text),* }
            }

            /// How often it must be hit.
            #[must_use]
            pub const fn rarity(self) -> Rarity {
                match self { $(Self::$name => Rarity::$rarity),* }
            }
        }
    };
}

/// How often a mark must be hit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rarity {
    /// In every batch of 2,000 seeds.
    Common,
    /// In every batch of 20,000 seeds.
    Uncommon,
    /// Need not be hit; listed as debt.
    Rare,
}

marks! {
    /// A version request that was already served arrived again.
    VersionRequestAgain "sequencer.version_request_again" Common,
    /// A version request came before an earlier one of its proxy.
    VersionRequestEarly "sequencer.version_request_early" Common,
    /// A boundary between two key shards moved.
    ShareMoved "sequencer.share_moved" Common,
    /// Loads differ, but a proxy has not received the last move yet.
    MoveUntold "sequencer.move_untold" Common,
    /// Loads differ, but no split key would balance them better.
    NoCut "sequencer.no_cut" Common,
    /// Recycling a segment waited until the meta records where the previous segment ends.
    EndPersisted "logserver.end_persisted" Common,
    /// A lost block was already trimmed on another replica, so this log server trimmed it too.
    TrimmedLikeAnother "logserver.trimmed_like_another" Rare,
    /// During catch-up, a log server received a block that it has already trimmed.
    CopyOfTrimmed "logserver.copy_of_trimmed" Rare,
    /// A batch reached a resolver before its predecessor.
    ResolveEarly "resolver.early" Common,
    /// A batch that was decided before came again.
    ResolveAgain "resolver.again" Common,
    /// A read version was below the conflict window.
    ResolveTooOld "resolver.too_old" Common,
    /// A conflict with an earlier transaction of the same batch.
    ConflictInBatch "resolver.conflict_in_batch" Common,
    /// A batch waited at a resolver for another proxy's settlement.
    ResolveHeld "resolver.held" Common,
    /// A batch waited because the resolver held too many unsettled writes.
    UnsettledFull "resolver.unsettled_full" Uncommon,
    /// A read went to a resolver that owned a part of it before a move, and no longer does.
    AskedOldOwner "proxy.asked_old_owner" Common,
    /// A resolver left the proxy to decide a conflict with that proxy's own writes.
    LeftToProxy "resolver.left_to_proxy" Common,
    /// A settlement came again.
    SettlementAgain "resolver.settlement_again" Common,
    /// A batch was settled before an earlier one of the chain.
    SettledEarly "resolver.settled_early" Common,
    /// A proxy found a conflict with its own writes.
    OwnConflict "proxy.own_conflict" Common,
    /// A proxy found that none of its own writes that a resolver had left to it was committed.
    OwnConflictVoid "proxy.own_conflict_void" Common,
    /// A settlement went unconfirmed and was sent again.
    SettleAgain "proxy.settle_again" Common,
    /// A settlement was sent by itself, because no batch was about to carry it.
    SettleAlone "proxy.settle_alone" Common,
    /// No batch was opened because too many settlements were not confirmed.
    SettlementsFull "proxy.settlements_full" Uncommon,
    /// A commit request that is pending or has an outcome arrived again.
    CommitAgain "proxy.commit_again" Common,
    /// A batch closed because it was full.
    BatchFull "proxy.batch_full" Common,
    /// A batch waited because the pipeline was full.
    PipelineFull "proxy.pipeline_full" Common,
    /// A request to a role was resent because no response arrived.
    Retransmit "proxy.retransmit" Common,
    /// An idle proxy committed an empty batch.
    Heartbeat "proxy.heartbeat" Common,
    /// A block was compressed.
    BlockPacked "proxy.block_packed" Common,
    /// A transaction waited for the proxy's catalog to catch up.
    CatalogWait "proxy.catalog_wait" Common,
    /// An ordered lane broke.
    LaneBroken "proxy.lane_broken" Common,
    /// A new ordered lane evicted an idle one.
    LaneDropped "proxy.lane_dropped" Rare,
    /// A read version from the future was refused.
    FutureVersion "proxy.future_version" Common,
    /// A push reached a log server before its predecessor.
    PushEarly "logserver.push_early" Common,
    /// A push that was already accepted arrived again.
    PushAgain "logserver.push_again" Common,
    /// A push of a locked epoch was refused.
    PushLocked "logserver.push_locked" Common,
    /// Several frames shared one flush.
    GroupFlush "logserver.group_flush" Common,
    /// The log rolled over to the next segment.
    SegmentRolled "logserver.segment_rolled" Common,
    /// The next segment was not ready when it was needed.
    SegmentLate "logserver.segment_late" Uncommon,
    /// A torn tail was truncated when the log was opened.
    TornTail "logserver.torn_tail" Common,
    /// A segment's footer was used instead of a scan.
    FooterUsed "logserver.footer_used" Common,
    /// A segment without an intact footer was scanned.
    FooterMissing "logserver.footer_missing" Common,
    /// Frames that were not known to be durable were rewritten when the log was opened.
    WrittenAgain "logserver.written_again" Common,
    /// A pull was served from memory.
    PullFromTail "logserver.pull_from_tail" Common,
    /// A pull was served from disk.
    PullFromDisk "logserver.pull_from_disk" Common,
    /// A pull was served from read-ahead data.
    PullReadAhead "logserver.pull_read_ahead" Common,
    /// Part of the data read for a pull was sent, and the rest was kept for the next pull.
    PullSplit "logserver.pull_split" Common,
    /// The watermark of a large response was announced ahead of it.
    PullAnnounced "logserver.pull_announced" Common,
    /// A pull from disk was throttled in favour of commits.
    PullPaced "logserver.pull_paced" Common,
    /// A pull from the tail waited for the next turn, because others had used this one.
    PullDeferred "logserver.pull_deferred" Common,
    /// A block was left out, because none of its records matches the pull's filter.
    BlockLeftOut "logserver.block_left_out" Common,
    /// A compressed block was sent unfiltered, because the response had reached its decompression limit.
    SentUnjudged "logserver.sent_unjudged" Uncommon,
    /// A pull waited for new records.
    PullWaited "logserver.pull_waited" Common,
    /// A segment's block locations were dropped from memory, and are now indexed on disk.
    SegmentFiled "logserver.segment_filed" Common,
    /// The locations of old blocks were read from the index on disk.
    IndexRead "logserver.index_read" Common,
    /// A segment with little live data was compacted.
    SegmentCondensed "logserver.segment_condensed" Common,
    /// On a full disk, a preallocated segment was removed to make room for a compacted segment.
    SpareDisplaced "logserver.spare_displaced" Rare,
    /// A segment's corrupt index page was rebuilt from its frames.
    Refiled "logserver.refiled" Rare,
    /// A segment was recycled.
    SegmentRecycled "logserver.segment_recycled" Common,
    /// A recovery continued without a log that has lost data.
    LostLogLeftOut "leader.lost_log_left_out" Rare,
    /// A locked log knew nothing of the generation that its log server was part of.
    StrangeLogLocked "logserver.strange_log_locked" Rare,
    /// Frames that did not fit on a full disk were dropped, for a new epoch or to be copied again.
    StuckDropped "logserver.stuck_dropped" Uncommon,
    /// More segments could be recycled than the limit allows at once.
    RecycleWaited "logserver.recycle_waited" Uncommon,
    /// The disk was full.
    DiskFull "logserver.disk_full" Uncommon,
    /// The disk had space again.
    DiskFreed "logserver.disk_freed" Uncommon,
    /// Frames of an older epoch above the recovery version were dropped.
    TailDropped "logserver.tail_dropped" Common,
    /// A register write had an unknown outcome.
    RegisterIndeterminate "leader.register_indeterminate" Common,
    /// A compare-and-set lost to another writer.
    RegisterLost "leader.register_lost" Common,
    /// A recovery interrupted the recovery of an older epoch.
    RecoveryInterrupted "leader.recovery_interrupted" Common,
    /// A peer whose connection broke still had the same incarnation.
    PeerLivesOn "leader.peer_lives_on" Common,
    /// A leader learned of a newer leader.
    LeaderGaveWay "leader.gave_way" Uncommon,
    /// A leader saw a node serve a newer epoch.
    LeaderOvertaken "leader.overtaken" Rare,
    /// A node of the plan fell silent during the recovery.
    SilentInRecovery "leader.silent_in_recovery" Uncommon,
    /// A proxy reported to its leader that a commit had waited too long for a role.
    PipelineStalled "leader.pipeline_stalled" Uncommon,
    /// A recovery continued without a node that it would otherwise have used.
    RecoveredWithoutNode "leader.recovered_without_node" Uncommon,
    /// A recovery went on without a log server.
    RecoveredWithoutLog "leader.recovered_without_log" Common,
    /// An absent log server began to catch up.
    CatchUpBegan "logserver.catch_up_began" Common,
    /// An absent log server truncated versions of an old epoch before it caught up.
    CatchUpCut "logserver.catch_up_cut" Uncommon,
    /// An absent log server resumed its catch-up after a restart.
    CatchUpResumed "logserver.catch_up_resumed" Uncommon,
    /// A block of ids could not be read after a restart, and its ids count as forgotten.
    IdsForgotten "logserver.ids_forgotten" Rare,
    /// A log server adopted a trim during catch-up.
    CatchUpTrim "logserver.catch_up_trim" Uncommon,
    /// Catch-up got a block from the next replica, because the first could not read it.
    CatchUpElsewhere "logserver.catch_up_elsewhere" Rare,
    /// A corrupt block was repaired.
    Mended "logserver.mended" Uncommon,
    /// A corrupt block was repaired from memory.
    MendedFromTail "logserver.mended_from_tail" Rare,
    /// An unreadable block turned out to be readable, and needed no repair.
    MendNotNeeded "logserver.mend_not_needed" Rare,
    /// A corrupt block was repaired from a replica other than the first one tried.
    MendElsewhere "logserver.mend_elsewhere" Rare,
    /// A segment was sealed early, so that its footer replaces lost frame headers.
    MendRolled "logserver.mend_rolled" Rare,
    /// A pull waited for the repair of a block.
    MendAwaited "logserver.mend_awaited" Uncommon,
    /// A scrub found corruption that no read had met.
    ScrubFound "logserver.scrub_found" Uncommon,
    /// A scrub finished.
    ScrubEnded "logserver.scrub_ended" Common,
    /// Catch-up was throttled, so that the sources can keep serving.
    CatchUpThrottled "logserver.catch_up_throttled" Uncommon,
    /// The replacement of a lost or leaving log server took over its placement slot.
    SeatInherited "leader.seat_inherited" Uncommon,
    /// An epoch that switches to another placement is in the register.
    PlacementChanged "leader.placement_changed" Common,
    /// Not hit: only a leader of 0.2.0 rebuilds a log for another placement.
    RebuildPlanned "leader.rebuild_planned" Rare,
    /// A planned rebuild was called off, because the other replicas were not enough.
    RebuildWithdrawn "leader.rebuild_withdrawn" Rare,
    /// A log server that stayed slow or full was left out.
    DegradedLogLeftOut "leader.degraded_log_left_out" Uncommon,
    /// A log from before a change of placement was discarded.
    ObsoleteLogDiscarded "logserver.obsolete_log_discarded" Uncommon,
    /// A log server released a stream that it no longer holds.
    StreamReleased "logserver.stream_released" Uncommon,
    /// A request for a stream that has moved away was refused.
    StreamMoved "logserver.stream_moved" Uncommon,
    /// A node that is not in the cluster file joined and got its id.
    NodeJoined "leader.node_joined" Uncommon,
    /// The placement slot of a long-silent log server was assigned to a standby node.
    SeatOverdue "leader.seat_overdue" Uncommon,
    /// A replacement node was lost before it took over its slot, and another was named.
    HeirReplaced "leader.heir_replaced" Rare,
    /// An absent log server has caught up and rejoined.
    LogServerReturned "leader.log_server_returned" Common,
    /// An absent log server failed to rejoin.
    ReturnFailed "leader.return_failed" Uncommon,
    /// A phase took so long that the recovery started over.
    RecoveryLate "leader.recovery_late" Uncommon,
    /// A stopping leader handed over to another candidate.
    LeaderHandedOver "leader.handed_over" Rare,
    /// Two changes of a stream's retention conflicted.
    RetentionConflict "client.retention_conflict" Common,
    /// A trim was refused because it would pass a cursor.
    TrimHeld "client.trim_held" Common,
    /// A cursor was dropped because its lease had expired.
    CursorOverdue "client.cursor_overdue" Common,
    /// The next records of the retention ledger were trimmed, so the client reloaded it.
    LedgerBegunAnew "client.ledger_begun_anew" Rare,
    /// A commit whose outcome was unknown turned out to have committed.
    UnknownCommitted "client.unknown_committed" Common,
    /// A commit whose outcome was unknown turned out not to have committed.
    UnknownAbsent "client.unknown_absent" Common,
    /// A member of the last generation ended below RV and copied the rest during recovery.
    LaggingLogCopied "logserver.lagging_log_copied" Common,
    /// An open log reported damage, and a recovery began in order to leave it out.
    DamagedLogLeftOut "leader.damaged_log_left_out" Rare,
    /// A damaged log discarded all its segments.
    LogDiscarded "logserver.log_discarded" Uncommon,
    /// A damaged log kept the segments before the damage.
    LogTruncated "logserver.log_truncated" Uncommon,
    /// A restarted log server adopted a trim that only other replicas had.
    TrimSynced "logserver.trim_synced" Uncommon,
    /// An indeterminate register write was read back and written again.
    RegisterRewritten "leader.register_rewritten" Common,
    /// A candidate stayed a follower, because another node hears the leader.
    LeaderHeardByOthers "leader.heard_by_others" Common,
    /// A candidate claimed no epoch, because it reaches too few log servers.
    ClaimWithheld "leader.claim_withheld" Common,
    /// A leader asked a candidate that reaches more log servers to take over.
    BetterCandidate "leader.better_candidate" Common,
    /// An epoch ended because two of its roles do not reach each other.
    LinkBroken "leader.link_broken" Common,
    /// A recovery had absent log servers catch up in order to reach `min_replicas`.
    CatchUpInRecovery "leader.catch_up_in_recovery" Common,
    /// A peer was only slow, and its timeout grew.
    TimeoutRaised "node.timeout_raised" Common,
    /// Catch-up kept the part of a response that other sources had not reached.
    CopyRetained "logserver.copy_retained" Common,
    /// A batch of appends was found by its id after its response was lost.
    AppendBatchFound "client.append_batch_found" Common,
    /// The appends of a refused batch were sent one by one.
    AppendBatchSplit "client.append_batch_split" Uncommon,
    /// A block job returned after its epoch had ended.
    ProxyJobOutdated "node.proxy_job_outdated" Uncommon,
    /// A log server wrote a history file of streams that move to it.
    HistoryFileWritten "logserver.history_file_written" Common,
    /// A log server added the streams that it had copied to its log, at a switch.
    HistoryAttached "logserver.history_attached" Common,
    /// A log server took those streams out again, because the switch was not published.
    HistoryDetached "logserver.history_detached" Uncommon,
    /// A response came from a history file.
    HistoryRead "logserver.history_read" Common,
    /// A history file was scanned, because its footer was damaged.
    HistoryFileScanned "logserver.history_file_scanned" Rare,
    /// A log server freed the streams that were moving to it, because its disk was full.
    MoveGivenUp "logserver.move_given_up" Uncommon,
    /// The streams of a lost log server began to move to the remaining ones.
    HealingBegan "leader.healing_began" Common,
    /// That was undone, because the log server returned or a standby appeared.
    HealingCancelled "leader.healing_cancelled" Rare,
    /// A log server freed blocks that the archive has.
    Evicted "logserver.evicted" Rare,
    /// A log server took over an eviction instead of copying its blocks.
    EvictionAdopted "logserver.eviction_adopted" Rare,
    /// A response came from the archive.
    ArchiveRead "logserver.archive_read" Rare,
    /// A trim ended among a stream's evicted blocks.
    TrimmedInArchive "logserver.trimmed_in_archive" Rare,
    /// A corrupt block was fetched from the archive.
    RepairedFromArchive "logserver.repaired_from_archive" Rare,
    /// A response had blocks from both the archive and the disk.
    ArchiveReadMerged "logserver.archive_read_merged" Rare,
    /// A node served a lookup from its replica of the catalog.
    CatalogLookup "node.catalog_lookup" Common,
    /// A restarted node continued its catalog from a snapshot.
    CatalogSnapshotUsed "node.catalog_snapshot_used" Common,
    /// A client looked up retention entries at a node.
    LedgerLookup "client.ledger_lookup" Common,
    /// A copy's response had no room for all new trims.
    TrimsPaged "log.trims_paged" Common,
    /// A restart took a block of idempotency ids from a segment's copy.
    IdsFromCopy "logserver.ids_from_copy" Common,
    /// A proxy refused a write whose stream an earlier version deletes.
    DeletionOvertook "proxy.deletion_overtook" Rare,
    /// A block was stored as the batches of Kafka producers.
    KafkaBatchesStored "proxy.kafka_batches_stored" Rare,
    /// A client's request waited for a deferred announcement.
    ReadAwaitedAnnounce "logserver.read_awaited_announce" Common,
    /// Transactions with reads committed as one batch.
    BatchWithReadsCommitted "client.batch_with_reads_committed" Common,
    /// A transaction was sent again, because another one of its batch had a conflict.
    BatchSplitByConflict "client.batch_split_by_conflict" Common,
    /// A writer waited for another transaction's reservation.
    WriterAwaitedReservation "proxy.writer_awaited_reservation" Rare,
    /// A large commit came again without its records, and the proxy had them.
    CommitRepeated "proxy.commit_repeated" Rare,
}
