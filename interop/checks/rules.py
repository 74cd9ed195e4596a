"""The alert rules pass promtool, and Prometheus finds data for every metric and dashboard query."""

import json
import re
from functools import partial

from interop import install
from interop.api.curl import Curl
from interop.harness import ROOT, Context, expect, run, wait_until
from interop.monitoring.load import commit_offset, start_nodes, writing
from interop.monitoring.prometheus import RULES, Prometheus, alert_names
from interop.monitoring.web import fetch

DASHBOARD = ROOT / "deploy" / "dashboard.json"
UNIT_TESTS = ROOT / "deploy" / "alerts.test.yml"
MANUAL = ROOT / "docs" / "src" / "monitoring.md"


def check(context: Context) -> str:
    promtool = install.prometheus_program("promtool")
    run(promtool, "check", "rules", RULES)
    run(promtool, "test", "rules", UNIT_TESTS)
    for file in (UNIT_TESTS, MANUAL):
        missing = {name for name in alert_names() if f"Millrace{name}" not in file.read_text()}
        expect(not missing, f"{file.name} lacks the alerts {missing}")

    # Only a node with a policy has metrics by principal.
    policy = context.directory / "policy.toml"
    policy.write_text("[principals.anonymous]\ncluster_admin = true\n")
    cluster = start_nodes(context, 3, ["--policy", policy])
    prometheus = Prometheus(context, {"millrace": cluster})
    cluster.cli("stream", "create", "orders")
    commit_offset(cluster, "billing", "orders", 0)
    Curl([cluster.api[1]]).call("list-streams", {})
    # A refused reload gives the metric of problems a series.
    policy.write_text("[broken")
    text = RULES.read_text() + DASHBOARD.read_text() + MANUAL.read_text()
    metrics = sorted(set(re.findall(r"\bmillrace_[a-z_]+", text)))
    panels = json.loads(DASHBOARD.read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    with writing(cluster, "orders"):
        for query in [f'{{__name__=~"{name}(_count)?"}}' for name in metrics] + queries:
            query = query.replace("$job", "millrace").replace("$__rate_interval", "1m")
            wait_until(f"data for {query}", partial(prometheus.query, query), pause=0.2)
    for address in cluster.http.values():
        run(promtool, "check", "metrics", stdin=fetch(f"http://{address}/metrics"))
    return f"{len(alert_names())} alerts, {len(metrics)} metrics, {len(queries)} dashboard queries"
