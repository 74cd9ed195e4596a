"""Compares the proto file and the Python, Go and Java SDKs with their stable lists. See scripts/surface.

Each line of a list is something that programs may rely on. Only a breaking change removes a line.
This reads the sources, so it needs no compiler.
"""

import argparse
import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

# The connector's other public classes are for Flink itself.
FLINK_CLASSES = ("Change", "LogRecord", "MillraceOptions", "MillraceSink", "MillraceSource", "Mutation")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sdk", type=Path)
    parser.add_argument("lists", type=Path)
    parser.add_argument("--update", action="store_true")
    options = parser.parse_args()

    is_broken = False
    readers = {"proto": proto_items, "python": python_items, "go": go_items, "java": java_items}
    for language, read in readers.items():
        found = set(read(options.sdk / language))
        file = options.lists / f"stable-{language}.txt"
        listed = set(file.read_text().splitlines())
        removed = sorted(listed - found)
        for item in removed:
            print(f"{language}: `{item}` is stable, but is gone or has changed")
        if options.update and not removed:
            listed = found
            file.write_text("".join(f"{item}\n" for item in sorted(listed)))
        print(f"{language}: {len(listed)} stable items, {len(removed)} removed")
        is_broken |= bool(removed)
    return int(is_broken)


def proto_items(root: Path) -> Iterator[str]:
    """Every statement with its enclosing blocks. Names count, because JSON and generated code have them."""
    blocks: list[str] = []
    for statement, end in re.findall(r"([^;{}]*)([;{}])", read_code(root / "millrace/v1/millrace.proto")):
        text = " ".join(statement.replace("[deprecated = true]", "").split())
        if text:
            yield ": ".join([*blocks, text])
        if end == "{":
            blocks.append(text)
        elif end == "}":
            blocks.pop()


def go_items(root: Path) -> Iterator[str]:
    """The names of exported functions, types, methods and fields."""
    for file in set(root.glob("*.go")) - set(root.glob("*_test.go")):
        code = read_code(file)
        yield from re.findall(r"^(?:func|type|const|var) ([A-Z]\w*)", code, re.M)
        yield from map(".".join, re.findall(r"^func \(\w+ \*?([A-Z]\w*)\) ([A-Z]\w*)", code, re.M))
        for name, body in re.findall(r"^type ([A-Z]\w*) struct \{$(.*?)^\}", code, re.M | re.S):
            for fields in re.findall(r"^\t([A-Z]\w*(?:, [A-Z]\w*)*)", body, re.M):
                yield from (f"{name}.{field}" for field in fields.split(", "))


def java_items(root: Path) -> Iterator[str]:
    """The public declarations of public classes, with their types."""
    flink = [root / f"flink/src/main/java/millrace/flink/{name}.java" for name in FLINK_CLASSES]
    for file in [*root.glob("client/src/main/java/millrace/client/*.java"), *flink]:
        code = read_code(file)
        if not re.search(r"^public ", code, re.M):
            continue
        for declaration in re.findall(r"^ {0,4}public ([^{;=]+)", code, re.M):
            text = " ".join(declaration.split()).replace("( ", "(")
            # Only a record's parameter names are visible to callers.
            if not text.startswith("record "):
                text = re.sub(r" [a-z]\w*(?=[,)])", "", text)
            yield f"{file.stem}: {text}"


def python_items(root: Path) -> Iterator[str]:
    """The names in `__all__`, their members, and the names and positions of parameters."""
    for package in ("millrace", "millrace.aio"):
        file = root.joinpath("python", *package.split("."), "__init__.py")
        for node in ast.parse(file.read_text()).body:
            if isinstance(node, ast.Assign) and defined_name(node) == "__all__":
                for name in ast.literal_eval(node.value):
                    yield from python_global(f"{package}.{name}", file, name)


def python_global(path: str, file: Path, name: str) -> Iterator[str]:
    """Follows relative imports to the definition of a name."""
    for node in ast.parse(file.read_text()).body:
        if defined_name(node) == name:
            yield from python_definition(path, file, node)
        elif isinstance(node, ast.ImportFrom) and node.level and node.module:
            sources = file.parents[node.level - 1].glob(node.module.replace(".", "/") + ".py*")
            if name in (alias.name for alias in node.names):
                for source in sources:
                    yield from python_global(path, source, name)


def python_definition(path: str, file: Path, node: ast.stmt) -> Iterator[str]:
    yield path
    if isinstance(node, ast.ClassDef):
        for base in node.bases:
            yield from python_global(path, file, ast.unparse(base).partition("[")[0])
        for member in node.body:
            name = defined_name(member)
            if re.fullmatch(r"[^_]\w*|__a?(enter|exit|iter|next)__", name):
                yield from python_definition(f"{path}.{name}", file, member)
    elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        positional = [argument.arg for argument in node.args.args if argument.arg not in ("self", "cls")]
        yield from (f"{path}({index}: {name})" for index, name in enumerate(positional))
        yield from (f"{path}({argument.arg}=)" for argument in node.args.kwonlyargs)


def defined_name(node: ast.stmt) -> str:
    match node:
        case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
            return name
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return name
    return ""


def read_code(file: Path) -> str:
    """A source file without its comments. Strings may contain comment markers."""
    return re.sub(r'("(?:\\.|[^"\\\n])*")|//[^\n]*|/\*.*?\*/', r"\1", file.read_text(), flags=re.S)


if __name__ == "__main__":
    sys.exit(main())
