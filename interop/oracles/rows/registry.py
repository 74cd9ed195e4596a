"""Collects events, writers or readers, each with the subjects that it applies to."""

from collections.abc import Callable
from typing import Generic, TypeVar

from interop.oracles.rows.subject import Subject

T = TypeVar("T")


class Registry(Generic[T]):
    def __init__(self) -> None:
        self.functions: dict[T, Callable[[Subject], bool]] = {}

    def register(self, applies: Callable[[Subject], bool] = lambda _: True) -> Callable[[T], T]:
        def decorate(function: T) -> T:
            self.functions[function] = applies
            return function

        return decorate

    def of(self, subject: Subject) -> list[T]:
        return [function for function, applies in self.functions.items() if applies(subject)]
