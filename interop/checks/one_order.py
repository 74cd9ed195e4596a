"""List appends through SQL, the API and the Python SDK are strictly serializable under faults and DDL.

Three nodes and two SQL frontends are killed and paused. Every interface must commit after each fault, and
during those that the cluster tolerates. A restore and a salvage must each go back to one point of that order,
and the clients then go on from there. The long form has more faults, runs interop/oracles/operations.py
between them, and must also find each injected bug.
"""

import argparse

from interop.drill.programs import install_sdk
from interop.harness import Context
from interop.oracles.bugs import OrderBug, expect_found


def add_options(parser: argparse.ArgumentParser) -> None:
    option = parser.add_argument_group("one_order").add_argument
    option("--order-seed", type=int, default=0, metavar="SEED", help="of the transactions and faults")
    option("--order-bug", type=OrderBug, choices=list(OrderBug), help="inject a bug, so that the check fails")


def check(context: Context) -> str:
    install_sdk()
    # Imported late, so that other checks run without the SDK.
    from interop.oracles.order.run import run

    figures = run(context, context.options.order_bug)
    if context.short:
        return figures
    return f"{figures}; {expect_found(context, list(OrderBug), run)}"
