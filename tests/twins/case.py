"""A case runs one loop on some bytes. The tests and the fuzzer give it both twins in turn."""

from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from inspect import isfunction
from random import Random
from types import ModuleType

from quorumlog.errors import QuorumlogError

PACKAGE = "quorumlog.log.format.loops"


@dataclass(frozen=True)
class Case:
    """
    Attributes:
        subject: the module of the loop.
        run: calls the loop in a module with arguments that it derives from any bytes. It returns a
            result that `==` compares completely, with the types that matter.
        sample: returns valid bytes of a usual form, which the compiled loop handles itself.
        repair: corrects checksums, so that mutations reach the code behind them.
    """

    name: str
    subject: str
    run: Callable[[ModuleType, bytes], object]
    sample: Callable[[Random], bytes]
    repair: Callable[[bytes], bytes] = bytes

    def plain(self) -> ModuleType:
        return import_module(f"{PACKAGE}.plain.{self.subject}")

    def compiled(self) -> ModuleType:
        return import_module(f"{PACKAGE}.compiled.{self.subject}")

    def fallbacks(self) -> list[str]:
        """The names of the twin's functions that the compiled module may call for unusual input."""
        plain, compiled = self.plain(), self.compiled()
        return [
            name
            for name, value in vars(plain).items()
            if isfunction(value) and value.__module__ == plain.__name__
            if hasattr(compiled, name) and not name.startswith("__")
        ]

    def outcome(self, module: ModuleType, data: bytes) -> object:
        """The result, or the class and the message of one of our errors."""
        try:
            return self.run(module, data)
        except QuorumlogError as error:
            return type(error), str(error)
