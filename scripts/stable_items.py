"""Compares the documented items in rustdoc's JSON with the list of stable items. See scripts/surface."""

import argparse
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

SDK_CRATES = {"millrace_client", "millrace_sim"}
# These may gain fields or variants, as non-exhaustive types may.
OPEN_TYPES = {"Knobs", "FaultRates", "Code", "Message", "Mark", "InjectedBug", "Fault"}

Item = dict[str, Any]
# An item's path, and whether such an item may be added without a change of the list.
Entry = tuple[str, bool]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rustdoc", type=Path)
    parser.add_argument("list", type=Path)
    parser.add_argument("--update", action="store_true")
    options = parser.parse_args()

    found: dict[str, bool] = {}
    usable: set[str] = set()
    for file in options.rustdoc.glob("*.json"):
        document = json.loads(file.read_text())
        entries = Crate(document, with_hidden=False).entries()
        found |= {path: is_open or file.stem in SDK_CRATES for path, is_open in entries}
        # A renamed item keeps its old name as a hidden alias.
        usable |= {path for path, _ in Crate(document, with_hidden=True).entries()}
    listed = read_list(options.list)
    if options.update:
        listed |= found.keys()
        write_list(options.list, listed)

    removed = sorted(listed - usable)
    added = sorted(path for path in found.keys() - listed if not found[path])
    for path in removed:
        print(f"{path} is stable, but is gone: keep it as an adapter in released.rs")
    for path in added:
        print(f"{path} is new: move it to `internal`, or run scripts/surface --update if users need it")
    print(f"{len(listed)} stable names, {len(removed)} removed, {len(added)} added")
    return int(bool(removed or added))


class Crate:
    """Walks a crate from its root, as a program that imports it would."""

    def __init__(self, document: Item, with_hidden: bool) -> None:
        self.with_hidden = with_hidden
        self.index: dict[str, Item] = document["index"]
        self.root = self.index[str(document["root"])]

    def entries(self) -> Iterator[Entry]:
        for root in self.public([self.root["id"]]):
            yield from self.members(root["name"], root)

    def members(self, path: str, item: Item) -> Iterator[Entry]:
        ((kind, inner),) = item["inner"].items()
        if kind == "module":
            for child in self.public(inner["items"]):
                yield from self.exports(path, child)
        elif kind == "trait":
            yield from self.names(path, inner["items"], is_open=False)
        elif kind in ("struct", "enum"):
            is_open = item["name"] in OPEN_TYPES or "non_exhaustive" in item["attrs"]
            yield from self.names(path, fields_or_variants(inner), is_open)
            for block in self.public(inner["impls"]):
                if block["inner"]["impl"]["trait"] is None:
                    yield from self.names(path, block["inner"]["impl"]["items"], is_open=False)

    def exports(self, module: str, item: Item) -> Iterator[Entry]:
        use = item["inner"].get("use", {"id": item["id"], "name": item["name"], "is_glob": False})
        path = f"{module}::{use['name']}"
        if str(use["id"]) not in self.index:
            # Another crate's item, which is listed there with its members.
            yield path, False
        elif use["is_glob"]:
            yield from self.members(module, self.index[str(use["id"])])
        else:
            for target in self.public([use["id"]]):
                yield path, False
                yield from self.members(path, target)

    def names(self, path: str, ids: list[int], is_open: bool) -> Iterator[Entry]:
        return ((f"{path}::{item['name']}", is_open) for item in self.public(ids))

    def public(self, ids: list[int]) -> Iterator[Item]:
        for item in filter(None, (self.index.get(str(number)) for number in ids)):
            is_hidden = "doc(hidden)" in str(item["attrs"])
            if item["visibility"] in ("public", "default") and (self.with_hidden or not is_hidden):
                yield item


def fields_or_variants(definition: Item) -> list[int]:
    match definition:
        case {"variants": ids} | {"kind": {"plain": {"fields": ids}} | {"tuple": ids}}:
            return list(ids)
    return []


def read_list(file: Path) -> set[str]:
    """Each line has a module or a type, and then its members."""
    lines = map(str.split, file.read_text().splitlines())
    return {f"{parent}::{name}" for parent, *names in lines for name in names}


def write_list(file: Path, paths: set[str]) -> None:
    members: dict[str, list[str]] = {}
    for parent, name in sorted(path.rsplit("::", 1) for path in paths):
        members.setdefault(parent, []).append(name)
    file.write_text("".join(f"{parent} {' '.join(names)}\n" for parent, names in members.items()))


if __name__ == "__main__":
    sys.exit(main())
