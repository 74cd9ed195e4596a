//! Marks: rare branches that the simulator must reach.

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
    /// A version request that was answered before came again.
    VersionRequestAgain "sequencer.version_request_again" Common,
    /// A version request came before an earlier one of its proxy.
    VersionRequestEarly "sequencer.version_request_early" Common,
    /// A border of two shares moved.
    ShareMoved "sequencer.share_moved" Common,
    /// Loads differ, and a proxy has not been told of the last move yet.
    MoveUntold "sequencer.move_untold" Common,
    /// Loads differ, and no cut would make them more equal.
    NoCut "sequencer.no_cut" Common,
    /// A segment was kept until the meta says where the one in front of it ends.
    EndPersisted "logserver.end_persisted" Common,
    /// A lost block was trimmed where it could have been had, so it is trimmed here as well.
    TrimmedLikeAnother "logserver.trimmed_like_another" Rare,
    /// One that catches up was sent a block that is trimmed here.
    CopyOfTrimmed "logserver.copy_of_trimmed" Rare,
    /// A batch reached a resolver before its predecessor.
    ResolveEarly "resolver.early" Common,
    /// A batch that was decided before came again.
    ResolveAgain "resolver.again" Common,
    /// A read version had left the window.
    ResolveTooOld "resolver.too_old" Common,
    /// A conflict with an earlier transaction of the same batch.
    ConflictInBatch "resolver.conflict_in_batch" Common,
    /// A batch waited at a resolver for another proxy's settlement.
    ResolveHeld "resolver.held" Common,
    /// A batch waited because too much was not settled.
    UnsettledFull "resolver.unsettled_full" Uncommon,
    /// A read went to a resolver that owned a part of it before a move, and no longer does.
    AskedOldOwner "proxy.asked_old_owner" Common,
    /// A resolver left a conflict with a proxy's own writes to it.
    LeftToProxy "resolver.left_to_proxy" Common,
    /// A settlement came again.
    SettlementAgain "resolver.settlement_again" Common,
    /// A batch was settled before an earlier one of the chain.
    SettledEarly "resolver.settled_early" Common,
    /// A proxy found a conflict with its own writes.
    OwnConflict "proxy.own_conflict" Common,
    /// A proxy found that none of its own writes that a resolver had met stands.
    OwnConflictVoid "proxy.own_conflict_void" Common,
    /// A settlement went unconfirmed and was sent again.
    SettleAgain "proxy.settle_again" Common,
    /// A settlement was sent without a batch, since none was near.
    SettleAlone "proxy.settle_alone" Common,
    /// No batch was opened because too many settlements were not confirmed.
    SettlementsFull "proxy.settlements_full" Uncommon,
    /// A commit request that is settled or pending came again.
    CommitAgain "proxy.commit_again" Common,
    /// A batch closed because it was full.
    BatchFull "proxy.batch_full" Common,
    /// A batch waited because the pipeline was full.
    PipelineFull "proxy.pipeline_full" Common,
    /// A request of a role was sent again for want of an answer.
    Retransmit "proxy.retransmit" Common,
    /// An idle proxy committed an empty batch.
    Heartbeat "proxy.heartbeat" Common,
    /// A block was compressed.
    BlockPacked "proxy.block_packed" Common,
    /// A transaction waited until the catalog was known far enough.
    CatalogWait "proxy.catalog_wait" Common,
    /// An ordered lane broke.
    LaneBroken "proxy.lane_broken" Common,
    /// A new lane took the place of a quiet one.
    LaneDropped "proxy.lane_dropped" Rare,
    /// A read version from the future was refused.
    FutureVersion "proxy.future_version" Common,
    /// A push reached a log server before its predecessor.
    PushEarly "logserver.push_early" Common,
    /// A push that was taken before came again.
    PushAgain "logserver.push_again" Common,
    /// A push of a locked epoch was refused.
    PushLocked "logserver.push_locked" Common,
    /// Several frames shared one flush.
    GroupFlush "logserver.group_flush" Common,
    /// The log went on in the next segment.
    SegmentRolled "logserver.segment_rolled" Common,
    /// The next segment was not ready when it was needed.
    SegmentLate "logserver.segment_late" Uncommon,
    /// A torn tail was cut when the log was opened.
    TornTail "logserver.torn_tail" Common,
    /// A segment's footer was used instead of a scan.
    FooterUsed "logserver.footer_used" Common,
    /// A segment without a whole footer was scanned.
    FooterMissing "logserver.footer_missing" Common,
    /// What nothing vouched for was written again when the log was opened.
    WrittenAgain "logserver.written_again" Common,
    /// A pull was served from memory.
    PullFromTail "logserver.pull_from_tail" Common,
    /// A pull was served by reads.
    PullFromDisk "logserver.pull_from_disk" Common,
    /// A pull was served by what had been read ahead of it.
    PullReadAhead "logserver.pull_read_ahead" Common,
    /// Of what was read for a pull a part was sent, and the rest kept for the next one.
    PullSplit "logserver.pull_split" Common,
    /// How far a large answer reaches was told in front of it.
    PullAnnounced "logserver.pull_announced" Common,
    /// A pull off the disk waited, so that commits get their turn.
    PullPaced "logserver.pull_paced" Common,
    /// A block stayed behind, since a pull's filter wants none of its records.
    BlockLeftOut "logserver.block_left_out" Common,
    /// A packed block was sent without a look into it, since the answer had unpacked enough.
    SentUnjudged "logserver.sent_unjudged" Uncommon,
    /// A pull waited for news.
    PullWaited "logserver.pull_waited" Common,
    /// The places of a segment's blocks left memory.
    SegmentFiled "logserver.segment_filed" Common,
    /// Where old blocks lie was read from the disk.
    IndexRead "logserver.index_read" Common,
    /// A segment of which little was live was written again without the rest.
    SegmentCondensed "logserver.segment_condensed" Common,
    /// A spare gave a smaller segment the room that a full disk had not.
    SpareDisplaced "logserver.spare_displaced" Rare,
    /// A damaged leaf of a segment was made anew from its frames.
    Refiled "logserver.refiled" Rare,
    /// A segment was recycled.
    SegmentRecycled "logserver.segment_recycled" Common,
    /// A recovery went on without a log that has lost something.
    LostLogLeftOut "leader.lost_log_left_out" Rare,
    /// A log was locked that knows nothing of the generation it was a part of.
    StrangeLogLocked "logserver.strange_log_locked" Rare,
    /// Frames were dropped that a full disk had no room for: for a new epoch, or to be copied again.
    StuckDropped "logserver.stuck_dropped" Uncommon,
    /// More segments could go than go at once.
    RecycleWaited "logserver.recycle_waited" Uncommon,
    /// The disk was full.
    DiskFull "logserver.disk_full" Uncommon,
    /// The disk had space again.
    DiskFreed "logserver.disk_freed" Uncommon,
    /// Frames of an older epoch above the recovery version were dropped.
    TailDropped "logserver.tail_dropped" Common,
    /// A register write had an unknown outcome.
    RegisterIndeterminate "leader.register_indeterminate" Common,
    /// A register write was lost to somebody else.
    RegisterLost "leader.register_lost" Common,
    /// A recovery began in the recovery of an older epoch.
    RecoveryInterrupted "leader.recovery_interrupted" Common,
    /// A peer whose connection broke was still living the same life.
    PeerLivesOn "leader.peer_lives_on" Common,
    /// A leader heard of a newer one.
    LeaderGaveWay "leader.gave_way" Uncommon,
    /// A leader saw a node serve a newer epoch.
    LeaderOvertaken "leader.overtaken" Rare,
    /// A node of the plan fell silent while the epoch was being made.
    SilentInRecovery "leader.silent_in_recovery" Uncommon,
    /// A proxy told its leader that a commit had waited too long for a role.
    PipelineStalled "leader.pipeline_stalled" Uncommon,
    /// A recovery went on without a node that it would have liked to use.
    RecoveredWithoutNode "leader.recovered_without_node" Uncommon,
    /// A recovery went on without a log server.
    RecoveredWithoutLog "leader.recovered_without_log" Common,
    /// An absent log server began to catch up.
    CatchUpBegan "logserver.catch_up_began" Common,
    /// What an absent log server had of an old epoch was cut off before it caught up.
    CatchUpCut "logserver.catch_up_cut" Uncommon,
    /// An absent log server that was restarted went on where it was.
    CatchUpResumed "logserver.catch_up_resumed" Uncommon,
    /// A block of ids could not be read after a restart, and its ids count as forgotten.
    IdsForgotten "logserver.ids_forgotten" Rare,
    /// A log server that caught up took a trim over.
    CatchUpTrim "logserver.catch_up_trim" Uncommon,
    /// A copy came from the next holder, since the first one can't read it.
    CatchUpElsewhere "logserver.catch_up_elsewhere" Rare,
    /// A damaged block was mended.
    Repaired "logserver.mended" Uncommon,
    /// A damaged block was mended with what was still in memory.
    MendedFromTail "logserver.mended_from_tail" Rare,
    /// A block that could not be read could be after all.
    MendNotNeeded "logserver.mend_not_needed" Rare,
    /// A damaged block came from another holder than the first one that was asked.
    MendElsewhere "logserver.mend_elsewhere" Rare,
    /// A segment was closed early, so that its footer stands in for frame headers that are lost.
    MendRolled "logserver.mend_rolled" Rare,
    /// A pull waited until a block was mended.
    MendAwaited "logserver.mend_awaited" Uncommon,
    /// Reading the log through found damage that nobody had met.
    ScrubFound "logserver.scrub_found" Uncommon,
    /// The log was read through.
    ScrubEnded "logserver.scrub_ended" Common,
    /// Copying was held back, so that others can serve.
    CatchUpThrottled "logserver.catch_up_throttled" Uncommon,
    /// The heir of a lost or leaving log server sits in its seat.
    SeatInherited "leader.seat_inherited" Uncommon,
    /// An epoch that switches to another placement is in the register.
    PlacementChanged "leader.placement_changed" Common,
    /// A log server was left out in order to rebuild its log for another placement.
    RebuildPlanned "leader.rebuild_planned" Uncommon,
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
    /// A node that no definition names got its number.
    NodeJoined "leader.node_joined" Uncommon,
    /// The seat of a log server that was silent for long was given to a spare node.
    SeatOverdue "leader.seat_overdue" Uncommon,
    /// An heir was lost before it sat, and another was named.
    HeirReplaced "leader.heir_replaced" Rare,
    /// An absent log server is whole again.
    LogServerReturned "leader.log_server_returned" Common,
    /// One that should have returned could not.
    ReturnFailed "leader.return_failed" Uncommon,
    /// A phase took so long that the recovery started over.
    RecoveryLate "leader.recovery_late" Uncommon,
    /// A leader that stopped made another one lead.
    LeaderHandedOver "leader.handed_over" Rare,
    /// A change of a stream's retention met another one.
    RetentionConflict "client.retention_conflict" Common,
    /// A trim was refused since a cursor is below.
    TrimHeld "client.trim_held" Common,
    /// A cursor was dropped since its lease was over.
    CursorOverdue "client.cursor_overdue" Common,
    /// The retention ledger was trimmed where it would have been read on.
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
}
