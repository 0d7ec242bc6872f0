"""``dataclasses.dataclass``, with methods that are compiled when they are first needed.

The standard decorator compiles up to six methods for each class. That was a third of the time for
which a short program imported this package, although it calls few of them. The
classes are ordinary dataclasses.

The decorator lets the standard one collect the fields, and write no methods. In their place it puts
a ``_DeferredMethod`` each. Type checkers see the standard decorator.
"""

import sys
from dataclasses import MISSING, FrozenInstanceError, InitVar, fields, is_dataclass
from dataclasses import dataclass as _standard_dataclass
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from dataclasses import dataclass
else:

    def dataclass(**options):
        return lambda kind: _decorated(kind, options)


__all__ = ["dataclass"]

_OPTION_OF_METHOD: Final = {
    "__init__": "init",
    "__repr__": "repr",
    "__eq__": "eq",
    "__hash__": "unsafe_hash",
}
"""The option that makes the standard decorator write each method."""

_NO_METHODS: Final = dict.fromkeys(_OPTION_OF_METHOD.values(), False)
_USUAL_OPTIONS: Final = {"frozen", "slots", "eq", "kw_only"}


def _decorated(kind: type[Any], options: dict[str, bool]) -> type[Any]:
    """Return ``kind`` as a dataclass with deferred methods.

    Only a class with slots, the usual options, no ``InitVar`` and no dataclass as a base is handled
    here. Any other class gets the standard decorator.
    """
    is_usual = options.get("slots") and options.keys() <= _USUAL_OPTIONS
    has_init_var = any(isinstance(each, InitVar) for each in kind.__annotations__.values())
    if not is_usual or has_init_var or is_dataclass(kind):
        return _standard_dataclass(kind, **options)
    is_frozen = options.get("frozen", False)
    compares = options.get("eq", True)
    # Without a docstring, the standard decorator makes one from the signature, which is slow.
    kind.__doc__ = kind.__doc__ or kind.__name__
    kind = _standard_dataclass(
        kind, slots=True, kw_only=options.get("kw_only", False), **_NO_METHODS
    )
    # Subclasses, and libraries that inspect dataclasses, read these.
    stated = kind.__dataclass_params__
    stated.init = stated.repr = True
    stated.eq = compares
    stated.frozen = is_frozen

    for name in ("__init__", "__repr__", "__eq__") if compares else ("__init__", "__repr__"):
        if name not in vars(kind):
            setattr(kind, name, _DeferredMethod(kind, name))
    if compares and vars(kind).get("__hash__") is None:
        # As with the standard decorator, a mutable class that compares its fields has no hash.
        hashing: Any = _DeferredMethod(kind, "__hash__") if is_frozen else None
        kind.__hash__ = hashing
    if is_frozen:
        for name, method in _FROZEN_METHODS.items():
            if name not in vars(kind):
                setattr(kind, name, method)
    return kind


class _DeferredMethod:
    """A descriptor that replaces itself with the method when it is first looked up."""

    def __init__(self, kind: type[Any], name: str) -> None:
        self._kind = kind
        self._name = name

    def __get__(self, instance: object, owner: type[Any]) -> Any:
        # Two threads may both get here. Their methods are equal.
        kind, name = self._kind, self._name
        method = _init_of(kind) if name == "__init__" else _standard_method(kind, name)
        method.__module__, method.__qualname__ = kind.__module__, f"{kind.__qualname__}.{name}"
        setattr(kind, name, method)
        return method.__get__(instance, owner)


def _standard_method(kind: type[Any], name: str) -> Any:
    """Let the standard decorator write the method ``name``, and return it.

    It decorates another class with the same fields. That is no subclass of ``kind``, so that
    nothing else can find it. Nor is it frozen, which would take two more methods.
    """
    inherited = {
        "__dataclass_fields__": kind.__dataclass_fields__,
        "__dataclass_params__": SimpleNamespace(frozen=False),
    }
    base = type("Fields", (), inherited)
    twin = type(kind.__name__, (base,), {"__module__": kind.__module__, "__doc__": name})
    options = _NO_METHODS | {_OPTION_OF_METHOD[name]: True}
    return vars(_standard_dataclass(twin, **options))[name]


class _Factory:
    """The default of a parameter whose field has a ``default_factory``."""

    def __repr__(self) -> str:
        return "<factory>"


def _init_of(kind: type[Any]) -> Any:
    """Write the source of ``__init__`` as the standard decorator would, and compile it.

    A program needs this method of about a hundred classes, and :func:`_standard_method` takes four
    times as long.
    """
    # `typing.get_type_hints` looks for the types of quoted annotations among these names.
    names = vars(sys.modules[kind.__module__]) | {"_set": object.__setattr__}
    names["_FACTORY"] = _Factory()
    positional = ["self"]
    keyword_only: list[str] = []
    body = []
    for field in fields(kind):
        name = field.name
        default = f"_default_{name}"
        # The source of the parameter, and of the expression that is assigned to the field.
        parameter = value = name
        if field.default is not MISSING:
            names[default] = field.default
            parameter = f"{name}={default}"
            value = name if field.init else default
        elif field.default_factory is not MISSING:
            names[default] = field.default_factory
            parameter = f"{name}=_FACTORY"
            value = f"{default}()"
            if field.init:
                value += f" if {name} is _FACTORY else {name}"
        elif not field.init:
            continue
        if field.init:
            (keyword_only if field.kw_only else positional).append(parameter)
        is_frozen = kind.__dataclass_params__.frozen
        body.append(f"_set(self, {name!r}, {value})" if is_frozen else f"self.{name} = {value}")
    if hasattr(kind, "__post_init__"):
        body.append("self.__post_init__()")
    parameters = [*positional, "*", *keyword_only] if keyword_only else positional
    exec(f"def __init__({', '.join(parameters)}): {'; '.join(body) or 'pass'}", names)
    method = names["__init__"]
    types = {field.name: field.type for field in fields(kind) if field.init}
    method.__annotations__ = types | {"return": None}
    return method


def _set_unless_field(self: Any, name: str, value: object) -> None:
    if name in self.__dataclass_fields__:
        raise FrozenInstanceError(f"cannot assign to field {name!r}")
    object.__setattr__(self, name, value)


def _delete_unless_field(self: Any, name: str) -> None:
    if name in self.__dataclass_fields__:
        raise FrozenInstanceError(f"cannot delete field {name!r}")
    object.__delattr__(self, name)


def _state_of(self: Any) -> list[object]:
    return [getattr(self, field.name) for field in fields(self)]


def _set_state(self: Any, state: list[object]) -> None:
    # A pickle of an earlier release may lack the last fields.
    for field, value in zip(fields(self), state, strict=False):
        object.__setattr__(self, field.name, value)


_FROZEN_METHODS: Final = {
    "__setattr__": _set_unless_field,
    "__delattr__": _delete_unless_field,
    "__getstate__": _state_of,
    "__setstate__": _set_state,
}
"""They serve all frozen classes. Pickles have the same form as with the standard decorator."""
