"""Keeps the names working that members of public classes had in an earlier release.

Some members were public by accident, and now begin with an underscore. Programs that use the old
name must keep working, but new programs should not find it (docs/design/compatibility.md)::

    class Node(KeepsFormerNames):
        _former_names = ("broker",)    # node.broker is node._broker, and dir(node) lacks it
"""

from abc import ABCMeta
from inspect import isfunction
from operator import attrgetter
from typing import TYPE_CHECKING, ClassVar


class _Unlisting(ABCMeta):
    """A metaclass that leaves the former names out of ``dir`` of the class."""

    def __dir__(cls) -> list[str]:
        return [name for name in super().__dir__() if name not in vars(cls)["_former_names"]]


class KeepsFormerNames(metaclass=_Unlisting):
    """A base class. For each ``name`` in ``_former_names``, the member ``_name`` also works as
    ``name``.

    Editors, ``dir`` and the reference do not show these names. ``__getattr__`` would do the same,
    but would slow down the access to all other attributes.
    """

    __slots__ = ()
    if TYPE_CHECKING:  # `get_type_hints` of a dataclass must have only its fields
        _former_names: ClassVar[tuple[str, ...]]
    _former_names = ()

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        own = vars(cls).get("_former_names", ())
        # The names of this class and of all its bases, each once.
        cls._former_names = tuple(
            {name: None for base in cls.__mro__ for name in vars(base).get("_former_names", ())}
        )
        for name in cls._former_names:
            member = vars(cls).get(f"_{name}")
            if isfunction(member) or isinstance(member, staticmethod):
                # Also for the name of a base class, so that it leads to this overriding method.
                setattr(cls, name, member)
            elif name in own:
                setattr(cls, name, _alias_of(f"_{name}"))

    def __dir__(self) -> list[str]:
        return [name for name in super().__dir__() if name not in self._former_names]


def _alias_of(name: str) -> property:
    return property(attrgetter(name), lambda self, value: setattr(self, name, value))
