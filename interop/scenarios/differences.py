"""The intended differences from Kafka. The check fails if one of them does not occur."""

from typing import NamedTuple


class Difference(NamedTuple):
    reason: str
    # The label of the requests; None for all.
    case: str | None
    field: str
    # An ellipsis stands for any value.
    kafka: object
    millrace: object

    def explains(self, case: str, field: str, kafka: object, millrace: object) -> bool:
        same_place = self.case in (None, case) and self.field == field
        return same_place and self.kafka in (..., kafka) and self.millrace in (..., millrace)


DIFFERENCES = [
    Difference("Metadata has leader epochs only from version 13", None, "epoch_before_13", 0, -1),
    Difference("A commit after a timeout is fenced", "version 2 timeout", "error_code", 48, 90),
    Difference("A topic that is only validated gets no id", "validate only", "topic_id", ..., None),
    Difference("A deleted topic's id is unknown at once", "topic deleted in a session", "error_code", 3, 100),
    Difference("Members poll faster during a rebalance", None, "heartbeat_interval_ms", 5000, 500),
    Difference("A member of an unknown group may rejoin", "unknown consumer group", "error_code", 69, 25),
    Difference("A group becomes classic only once it is stable", "downgrade", "rebalances", 1, 2),
    Difference(
        "Topic names have at most 195 characters", "topic name of 196 characters", "error_code", 0, 17
    ),
    Difference("Replication is the cluster's", "replication factor 3", "error_code", 38, 0),
    Difference("Headers named millrace.* are reserved", "reserved header", "error_code", 0, 87),
    Difference("A topic created on first use is ready at once", "create on first use", "error_code", 3, 0),
    Difference("A batch that cannot be decompressed is corrupt", "not gzip", "error_code", -1, 2),
    Difference("A record without a timestamp gets its commit time", "timestamp -1", "timestamp", -1, ...),
    Difference("Timestamps far in the future are accepted", "timestamp in 2200", "error_code", 32, 0),
    *(
        Difference("A duplicate has no log append time", case, "log_append_time_ms", ..., -1)
        for case in ("duplicate of the last batch", "duplicate of the fifth last batch", "retry")
    ),
    *(
        Difference("An unknown producer must resend a batch that is not its first", case, "error_code", 0, 19)
        for case in ("first batch of a partition not from 0", "first batch of a producer not from 0")
    ),
    Difference(
        "Markers and aborted records take no offsets", "produce among transactions", "base_offset", ..., ...
    ),
    Difference("Open transactions take no offsets", "end during a transaction", "offset", 2, 0),
    Difference("A transaction may stay open for a day", "timeout of 3600000 ms", "error_code", 50, 0),
    Difference("A deleted batch's offset is unknown", "duplicate of a deleted batch", "error_code", 0, 46),
]
