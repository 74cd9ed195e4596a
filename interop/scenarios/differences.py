"""The intended differences from Kafka. The check fails if one of them does not occur."""

from typing import NamedTuple


class Difference(NamedTuple):
    reason: str
    # The label of the requests; None for all.
    case: str | None
    field: str
    kafka: object
    millrace: object


DIFFERENCES = [
    Difference("There are no leader epochs", None, "leader_epoch", 0, -1),
    Difference(
        "Topic names have at most 195 characters", "topic name of 196 characters", "error_code", 0, 17
    ),
    Difference("Replication is the cluster's", "replication factor 3", "error_code", 38, 0),
    Difference("Headers named millrace.* are reserved", "reserved header", "error_code", 0, 87),
]
