"""Runs helm on the chart, without a cluster."""

import json
import os
from pathlib import Path
from typing import Any

import yaml

from interop import install
from interop.harness import ROOT, Argument, expect, run

CHART = ROOT / "deploy/helm/millrace"
RELEASE, NAMESPACE = "blue", "log"
SCHEMA_VERSION = "1.34"

Object = dict[str, Any]
Files = dict[str, str]


def helm(values: Object, *command: Argument, fails: bool = False) -> str:
    return run(
        *(install.helm(), *command, CHART, "--namespace", NAMESPACE, "--values", "-"),
        stdin=json.dumps(values),
        env={"KUBECONFIG": os.devnull},
        fails=fails,
    )


def render(directory: Path, values: Object) -> list[Object]:
    """Also lints and validates. The validator has no schemas for cert-manager."""
    helm(values, "lint", "--strict")
    objects = list(filter(None, yaml.safe_load_all(helm(values, "template", RELEASE))))
    built_in = [each for each in objects if each["apiVersion"] != "cert-manager.io/v1"]
    file = directory / "manifests.yaml"
    file.write_text(yaml.safe_dump_all(built_in))
    output = run(install.kubernetes_validate(), "--strict", "-k", SCHEMA_VERSION, file)
    expect(output.count("passed for") == len(built_in), f"not all objects were validated:\n{output}")
    return objects


def by_name(objects: list[Object], kind: str) -> dict[str, Object]:
    return {each["metadata"]["name"]: each for each in objects if each["kind"] == kind}
