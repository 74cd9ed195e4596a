"""Finds a cycle that is short enough to read, in a directed graph with labelled edges."""

from collections import defaultdict, deque
from collections.abc import Iterable
from graphlib import CycleError, TopologicalSorter
from typing import Generic, TypeVar

Node = TypeVar("Node")
SEARCHES_MAX = 100


class Graph(Generic[Node]):
    def __init__(self) -> None:
        self.edges: dict[Node, dict[Node, str]] = defaultdict(dict)

    def add(self, label: str, edges: Iterable[tuple[Node, Node]]) -> None:
        """Ignores self-loops. An existing edge keeps its label."""
        for source, target in edges:
            if source != target:
                self.edges[source].setdefault(target, label)

    def find_cycle(self) -> list[tuple[Node, str]]:
        """Each node with the label of its outgoing edge; empty if the graph is acyclic."""
        try:
            TopologicalSorter(self.edges).prepare()
        except CycleError as error:
            return min(map(self._shortest_cycle, error.args[1][:SEARCHES_MAX]), key=len)
        return []

    def _shortest_cycle(self, start: Node) -> list[tuple[Node, str]]:
        paths: dict[Node, list[tuple[Node, str]]] = {}
        queue = deque([start])
        while start not in paths:
            source = queue.popleft()
            path = paths.get(source, [])
            for target, label in self.edges[source].items():
                if target not in paths:
                    paths[target] = [*path, (source, label)]
                    queue.append(target)
        return paths[start]
