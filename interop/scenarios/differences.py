"""The intended differences from Kafka. The check fails if one of them does not occur."""

from typing import NamedTuple


class Difference(NamedTuple):
    reason: str
    # The label of the requests; None for all.
    case: str | None
    field: str
    kafka: object
    # An ellipsis stands for any value.
    millrace: object

    def explains(self, case: str, field: str, kafka: object, millrace: object) -> bool:
        same_place = self.case in (None, case) and self.field == field
        return same_place and self.kafka == kafka and self.millrace in (..., millrace)


DIFFERENCES = [
    Difference("There are no leader epochs", None, "leader_epoch", 0, -1),
    Difference(
        "Topic names have at most 195 characters", "topic name of 196 characters", "error_code", 0, 17
    ),
    Difference("Replication is the cluster's", "replication factor 3", "error_code", 38, 0),
    Difference("Headers named millrace.* are reserved", "reserved header", "error_code", 0, 87),
    Difference("A topic created on first use is ready at once", "create on first use", "error_code", 3, 0),
    Difference("A batch that cannot be decompressed is corrupt", "not gzip", "error_code", -1, 2),
    Difference("A record without a timestamp gets its commit time", "timestamp -1", "timestamp", -1, ...),
    Difference("Timestamps far in the future are accepted", "timestamp in 2200", "error_code", 32, 0),
    Difference("zstd is accepted in every version", "zstd before version 7", "error_code", 76, 0),
    Difference("A deleted batch's offset is unknown", "duplicate of a deleted batch", "error_code", 0, 46),
]
