"""Schemathesis finds no server error in the API, and no response that openapi.json does not describe."""

import json
import re
from pathlib import Path

from interop.api.curl import Curl
from interop.harness import ROOT, Context, run
from interop.install import schemathesis
from interop.millrace import Millrace

CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
TABLE, STREAM = "rows", "events"
# By field. Random names alone would rarely get past `unknown_stream`.
NAMES = {"table": [TABLE], "stream": [STREAM], "streams": [[TABLE, STREAM]], "name": [TABLE, STREAM]}


def check(context: Context) -> str:
    address = Millrace(context, gateway=False, api=True).api[1]
    curl = Curl([address])
    curl.call("create-stream", {"name": TABLE, "is_table": True})
    curl.call("create-stream", {"name": STREAM})
    for value in ("1", {"base64": "/w=="}):
        row = {"key": value, "value": value}
        curl.call("transact", {"writes": [{"table": TABLE, **row}], "appends": [{"stream": STREAM, **row}]})
    document, cases = write_document(context.directory), 0
    # The other calls need the streams, so deletions come last.
    for selection in ("--exclude-path", "--include-path"):
        output = run(
            *(schemathesis(), "run", document, "--url", f"http://{address}", selection, "/v1/delete-stream"),
            *("--checks", CHECKS, "--phases", "coverage,fuzzing", "--suppress-health-check", "all"),
            *("--max-examples", 10 if context.short else 50, "--request-timeout", 40, "--no-shrink"),
            *("--generation-with-security-parameters", "false", "--no-color"),
            *("--report-junit-path", "failures.xml"),
            cwd=context.directory,
            env={"no_proxy": "*"},
        )
        cases += int(re.findall(r"(\d+) generated", output)[-1])
    return f"{cases:,} generated requests got documented responses"


def write_document(directory: Path) -> Path:
    """A copy that suggests existing names, and has no pull that never ends."""
    document = json.loads((ROOT / "sdk/proto/openapi.json").read_text())
    schemas = document["components"]["schemas"]
    del schemas["PullRequest"]["properties"]["follow"]
    for schema in schemas.values():
        fields = schema.get("properties", {})
        for name in NAMES.keys() & fields.keys():
            fields[name] = {"anyOf": [{"enum": NAMES[name]}, fields[name]]}
    path = directory / "openapi.json"
    path.write_text(json.dumps(document))
    return path
