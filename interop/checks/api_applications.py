"""A job queue, an event store, a counter and locks stay correct behind nginx, over kills and restarts.

These are the Go examples, and the restart is a rolling one. Each job completes once, no aggregate forks, the
counter is exact, only a lock's holder writes, and no caller gets an error.
"""

import json
import signal
from collections import defaultdict

from interop.api.curl import Curl, Json
from interop.api.nginx import start_nginx
from interop.api.programs import go_program
from interop.harness import HANG_SECONDS, Context, Server, expect, expect_same, tail
from interop.millrace import Millrace

# The nodes that each round kills.
VICTIMS = ([1], [2], [3], [1, 2, 3])
# The outcomes to wait for between two faults, with their numbers.
PROGRESS = {"completed": 10, "transferred": 10, "added": 100, "wrote": 10}
STALLS = {"expired": 1, "fenced": 1}
CONSUMER = "check"

# The callers' lines by their first word, without it.
Outcomes = dict[str, list[list[str]]]


def check(context: Context) -> str:
    program = go_program("interop/api/go/applications")
    cluster = Millrace(context, 3, gateway=False, api=True)
    curl = Curl(list(cluster.api.values()))
    for name, is_table in {"counters": True, "locks": True, "guarded": False}.items():
        curl.call("create-stream", {"name": name, "is_table": is_table})
        # The cursor keeps a table's history through compactions.
        pull(curl, streams=[name])
    address = start_nginx(context, cluster.api.values())
    # It exits at its first error, which fails the check.
    callers = Server(context, context.directory / "callers.log", *program, address)

    rounds = [(signal.SIGKILL, nodes) for nodes in VICTIMS]
    rounds += [(signal.SIGTERM, [node]) for node in cluster.servers]
    for number, nodes in rounds:
        cluster.wait_until_replicated()
        wait_for(callers, PROGRESS | STALLS)
        for node in nodes:
            server = cluster.servers[node]
            server.kill(number)
            expect(number == signal.SIGKILL or not server.process.returncode, f"node {node} failed to stop")
        if len(nodes) == 1:
            wait_for(callers, PROGRESS)
        cluster.restart(*nodes)
    wait_for(callers, PROGRESS | STALLS)
    callers.process.terminate()
    code = callers.process.wait(HANG_SECONDS)
    callers.killed = True
    expect(code == 0, f"the callers exited with {code}:\n{tail(callers.output())}")

    outcomes = outcomes_of(callers)
    figures = [each(curl, outcomes) for each in (check_jobs, check_accounts, check_counter, check_locks)]
    return f"{'; '.join(figures)}; no error over {len(VICTIMS)} kills and a rolling restart"


def wait_for(callers: Server, counts: dict[str, int]) -> None:
    start = len(callers.output())

    def reached() -> bool:
        output = callers.output()
        return all(output.count(f"\n{word} ", start) >= count for word, count in counts.items())

    callers.wait_until(f"the outcomes {counts}", reached)


def outcomes_of(callers: Server) -> Outcomes:
    outcomes: Outcomes = defaultdict(list)
    for word, *rest in map(str.split, callers.output().splitlines()):
        outcomes[word].append(rest)
    return outcomes


def pull(curl: Curl, **request: object) -> list[Json]:
    """All records, in the order of their transactions."""
    responses = curl.lines("pull", {"consumer": CONSUMER, **request})
    expect(responses[-1]["done"], f"the pull of {request} was interrupted")
    records = [record for response in responses for record in response["records"]]
    return sorted(records, key=lambda record: record["position"])


def check_jobs(curl: Curl, outcomes: Outcomes) -> str:
    logged = sorted([record["key"], record["value"]] for record in pull(curl, streams=["completions"]))
    expect_same("the completed jobs", ([job] for job, _ in logged), sorted(outcomes["enqueued"]))
    expect_same("the jobs' results", logged, sorted(outcomes["completed"]))
    left = curl.call("read", {"reads": [{"table": "jobs"}, {"table": "claims"}]})["results"]
    expect(not any(result["rows"] for result in left), f"the queue is not empty: {left}")
    return f"{len(logged):,} jobs completed once, {len(outcomes['expired'])} claims expired"


def check_accounts(curl: Curl, outcomes: Outcomes) -> str:
    balances: dict[str, int] = defaultdict(int)
    amounts: dict[tuple[str, str], list[int]] = defaultdict(list)
    for record in pull(curl, prefix="account-"):
        entry = json.loads(record["value"])
        balances[record["stream"]] += entry["Amount"]
        expect(balances[record["stream"]] == entry["Balance"] >= 0, f"an account forks at {record}")
        if int(record["offset"]):
            amounts[entry["Reference"], record["position"]].append(entry["Amount"])
    for transfer, pair in amounts.items():
        expect(len(pair) == 2 and sum(pair) == 0, f"the transfer {transfer} has the amounts {pair}")
    expect_same("the transfers", sorted([name] for name, _ in amounts), sorted(outcomes["transferred"]))
    return f"{len(amounts):,} transfers without a fork"


def check_counter(curl: Curl, outcomes: Outcomes) -> str:
    adds = sorted((int(after), int(amount)) for after, amount in outcomes["added"])
    sums = [after for after, _ in adds]
    expect_same("the values before the adds", (after - amount for after, amount in adds), [0, *sums[:-1]])
    logged = [int(record["value"]) for record in pull(curl, streams=["counters"])]
    expect_same("the counter's puts", logged, sorted(set(logged) & set(sums)))
    expect_same("the logged and read totals", [logged[-1], int(outcomes["total"][0][0])], [sums[-1]] * 2)
    return f"{len(adds):,} exact adds in {len(logged):,} puts"


def check_locks(curl: Curl, outcomes: Outcomes) -> str:
    tokens: dict[str, str] = {}
    writes = []
    for record in pull(curl, streams=["locks", "guarded"]):
        name = record["key"]
        if record["stream"] == "guarded":
            expect(tokens.get(name) == record["value"], f"{record} is not from the holder in {tokens}")
            writes.append([name, record["value"]])
        elif record["op"] == "OP_PUT":
            expect(name not in tokens, f"{record} takes a lock that is held")
            tokens[name] = record["position"]
        else:
            expect(tokens.pop(name, None), f"{record} deletes a lock that is free")
    expect_same("the writes under locks", sorted(writes), sorted(outcomes["wrote"]))
    return f"{len(writes):,} writes by lock holders, {len(outcomes['fenced'])} fenced"
