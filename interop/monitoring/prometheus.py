"""A private Prometheus server with the shipped alert rules, sped up."""

import json
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

from interop import install
from interop.harness import ROOT, Context, Server, free_address
from interop.millrace import Millrace
from interop.monitoring.web import fetch_json

RULES = ROOT / "deploy" / "alerts.yml"
# Replaces every `for`.
PENDING_SECONDS = 3
# What a minute in a range such as [5m] becomes.
MINUTE_SECONDS = 3


class Prometheus:
    def __init__(self, context: Context, jobs: Mapping[str, Millrace]) -> None:
        directory = context.subdirectory("prometheus")
        rules = re.sub(r"for: \d+[mh]", f"for: {PENDING_SECONDS}s", RULES.read_text())
        rules = re.sub(r"\[(\d+)m]", lambda found: f"[{int(found[1]) * MINUTE_SECONDS}s]", rules)
        (directory / "alerts.yml").write_text(rules)
        configuration = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [
                {"job_name": job, "static_configs": [{"targets": list(nodes.http.values())}]}
                for job, nodes in jobs.items()
            ],
        }
        (directory / "prometheus.yml").write_text(json.dumps(configuration))
        self.address = free_address()
        server = Server(
            context,
            directory / "prometheus.log",
            install.prometheus_program("prometheus"),
            f"--config.file={directory}/prometheus.yml",
            f"--storage.tsdb.path={directory}/data",
            f"--web.listen-address={self.address}",
        )
        server.wait_until("ready", lambda: "Server is ready" in server.output())
        targets = sum(len(nodes.http) for nodes in jobs.values())
        server.wait_until("all targets", lambda: len(self.query("up == 1")) == targets)

    def query(self, expression: str) -> list[Any]:
        response = fetch_json(f"http://{self.address}/api/v1/query?{urlencode({'query': expression})}")
        return list(response["data"]["result"])

    def alerts(self, selector: str = "ALERTS") -> set[str]:
        """The names of the selected alerts, without their common prefix."""
        return {series["metric"]["alertname"].removeprefix("Millrace") for series in self.query(selector)}


def alert_names() -> set[str]:
    return set(re.findall(r"alert: Millrace(\w+)", RULES.read_text()))
