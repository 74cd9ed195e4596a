"""Transfers from curl, Go, Java and Node are strictly serializable over SIGKILLs, with one outcome per id.

Porcupine checks the history. grpcurl must work without the proto file.
"""

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from threading import Event

from interop.api.curl import Curl
from interop.api.history import Round
from interop.api.programs import go_program, java_transfers, node_transfers
from interop.api.transfers import JOURNAL, TABLE, CurlClient, Program, Transfer
from interop.harness import Context, expect, expect_same, run, wait_until
from interop.install import grpcurl
from interop.millrace import Millrace

# The nodes that each round kills.
VICTIMS = ([1], [2], [3], [1, 2, 3])
# By each client: before the kill, while one node is down, and after the restart.
COMMITS_PER_PHASE = 5

# By language and method.
Clients = dict[tuple[str, str], CurlClient | Program]


def check(context: Context) -> str:
    cluster = Millrace(context, 3, gateway=False, api=True)
    curl = Curl(list(cluster.api.values()))
    curl.call("create-stream", {"name": TABLE, "is_table": True})
    curl.call("create-stream", {"name": JOURNAL})
    check_reflection(cluster.api[1])
    clients = start_clients(context, curl)

    rounds: list[Round] = []
    for victims in VICTIMS * (1 if context.short else 3):
        rounds.append(Round(len(rounds), curl))
        transfer_over_kill(rounds[-1], clients, cluster, victims)
    for each in rounds:
        each.finish()
    transfers = [transfer for each in rounds for transfer, _ in each.transfers]
    check_journal(curl, transfers)
    verdict = check_history(context, rounds)

    refused = Counter(transfer.method for transfer in transfers if not transfer.committed)
    raced = sum(len(transfer.outcomes) > 1 for transfer in transfers)
    lost = sum(
        all(copy.is_repeat for copy in transfer.outcomes) for transfer in transfers if transfer.outcomes
    )
    expect(refused["transact"] and refused["commit"] and raced, "the transfers did not contend")
    return (
        f"{len(transfers) - refused.total():,} transfers in the journal once over {len(rounds)} kills; "
        f"{refused['transact']} failed conditions, {refused['commit']} conflicts; {raced} ids sent to all "
        f"nodes at once, {lost} lost their first response; Porcupine: {verdict}"
    )


def start_clients(context: Context, curl: Curl) -> Clients:
    languages = {
        "curl": (None, "commit"),
        "node": (node_transfers(), "commit"),
        "go": (go_program("interop/api/go/transfers"), "run"),
        "java": (java_transfers(context.subdirectory("java")), "run"),
    }
    clients: Clients = {}
    for language, (command, interactive) in languages.items():
        for method in ("transact", interactive):
            own = curl.starting_at(len(clients))
            clients[language, method] = (
                Program(context, *command, *own.addresses) if command else CurlClient(own)
            )
    return clients


def transfer_over_kill(current: Round, clients: Clients, cluster: Millrace, victims: list[int]) -> None:
    commits, done = dict.fromkeys(clients, 0), Event()

    def transfer(language: str, method: str) -> None:
        numbers = count()
        # The pause keeps the fastest clients from winning every conflict.
        while not done.wait(0.01):
            made = current.transfer(clients[language, method], method, f"{language}-{method}-{next(numbers)}")
            commits[language, method] += made.committed

    def wait_for_commits() -> None:
        start = dict(commits)

        def reached() -> bool:
            for task in tasks:
                if task.done():
                    task.result()
            return all(commits[client] >= start[client] + COMMITS_PER_PHASE for client in clients)

        wait_until("commits of every client", reached)

    cluster.wait_until_replicated()
    with ThreadPoolExecutor(len(clients)) as pool:
        tasks = [pool.submit(transfer, *client) for client in clients]
        try:
            wait_for_commits()
            for node in victims:
                cluster.kill(node)
            if len(victims) == 1:
                wait_for_commits()
            cluster.restart(*victims)
            wait_for_commits()
        finally:
            done.set()
    for task in tasks:
        task.result()


def check_journal(curl: Curl, transfers: list[Transfer]) -> None:
    responses = curl.lines("pull", {"streams": [JOURNAL]})
    expect(responses[-1]["done"], "the pull of the journal was interrupted")
    journal = [(record["value"], int(each["version"])) for each in responses for record in each["records"]]
    committed = {transfer.id: transfer for transfer in transfers if transfer.committed}
    expect_same("the journal's ids", sorted(name for name, _ in journal), sorted(committed))
    for name, version in journal:
        transfer = committed[name]
        expect(all(copy.version == version for copy in transfer.outcomes), f"{transfer} is at v{version}")


def check_history(context: Context, rounds: list[Round]) -> str:
    """The checker also corrupts each round in three ways, and fails unless Porcupine rejects each copy."""
    file = context.directory / "history.jsonl"
    file.write_text("".join(f"{json.dumps(operation)}\n" for each in rounds for operation in each.history))
    return "; ".join(run(*go_program("tests/porcupine"), file).splitlines())


def check_reflection(address: str) -> None:
    command, service = (grpcurl(), "-plaintext"), "millrace.v1.Millrace"
    expect(service in run(*command, address, "list").split(), "grpcurl does not list the service")
    expect("rpc Transact" in run(*command, address, "describe", service), "grpcurl does not show Transact")
    response = run(*command, "-d", json.dumps({"name": TABLE}), address, f"{service}/DescribeStream")
    expect(json.loads(response)["stream"]["name"] == TABLE, f"grpcurl got {response}")
