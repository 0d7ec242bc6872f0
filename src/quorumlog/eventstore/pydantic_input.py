"""Converts what pydantic writes for a class to what it reads for that class.

An event is stored as its model writes it, and must be read back as the same model. With
``user_id: int = Field(alias="userId")``, the stored ``{"user_id": 7}`` has to become
``{"userId": 7}`` first. The codecs of events call the converter before they validate.

Output and input differ in three ways. A model writes the names of its fields and reads their
aliases, it writes computed fields that it may forbid as input, and it writes the contents of a
``Json`` field but reads text. Data that already has the aliases, from other programs or from
upgrades, stays as it is.

The converter is a tree of functions with the shape of the class. For a model ``Order`` with the
field ``items: list[Book | Pen]``, it is::

    _Object (Order) -> _items (the list) -> _Union -> _Object (Book), _Object (Pen)

Each function takes *plain* data, the dicts and lists of decoded JSON. It returns data of an
unexpected type unchanged, so that pydantic reports the error. Only ``_Object`` renames keys.

The functions are put together once, from the core schema of the class. The argument ``by_name`` of
``model_validate`` cannot replace them: it is missing before pydantic 2.11, does not reach a model
with its own ``__init__``, and prefers an alias to another field of the same name.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from quorumlog.errors import ConfigError

Convert = Callable[[Any], Any]
_Schema = Mapping[str, Any]
"""A node of a core schema: the tree of dicts with which pydantic describes a class."""
_Path = Sequence[str | int]
"""The keys and indexes that lead to a value. A plain alias is a path with one key."""


def input_converter(cls: Any, *, has_names: bool = False) -> Convert | None:
    """Return the function for plain data of ``cls``, or None if the class reads what it writes.

    Args:
        has_names: the data has the names of the fields, even if the class writes aliases.

    Raises:
        ConfigError: the class would stop reading its data at some time.
        NameError: an annotation names a class that is not defined yet.
    """
    if hasattr(cls, "model_rebuild"):
        cls.model_rebuild()
    builder = _Builder(has_names)
    convert = builder.build(cls.__pydantic_core_schema__, {})
    return convert if builder.is_needed else None


class _Field(NamedTuple):
    """One field of a model: where pydantic writes it, and where pydantic reads it."""

    stored: str
    """The key that pydantic writes."""
    paths: Sequence[_Path]
    """Where pydantic looks for the value, in this order."""
    convert: Convert
    choices: Sequence[Any] | None
    """The values of a ``Literal``."""


class _Object:
    """The converter for the dict of a model, a dataclass or a TypedDict.

    Attributes:
        changes_keys: the class would not read its own output without this converter.
    """

    def __init__(self, fields: Sequence[_Field], dropped: frozenset[str], extra: Convert) -> None:
        """``dropped`` has the keys to remove, and ``extra`` converts the values of unknown keys."""
        self._dropped = dropped
        self._extra = extra
        self._stored = {each.stored for each in fields} | dropped
        """The keys that pydantic writes."""
        self._read = {path[0] for each in fields for path in each.paths}
        """The keys that pydantic looks for."""
        self._aliases = self._read - self._stored
        """The keys that pydantic reads but never writes. Data with one was not written by it."""
        renames = not all(map(self._is_found, fields))
        self.changes_keys = renames or bool(dropped)
        if not renames:
            # The class reads the names too, and its validators may look for them.
            fields = [each._replace(paths=[[each.stored], *each.paths]) for each in fields]
        # A longer path may lead into the value of another field, which must be there first.
        self._fields = sorted(fields, key=lambda each: len(each.paths[0]))
        self._has_paths = any(len(each.paths[0]) > 1 for each in fields)

    def _is_found(self, field: _Field) -> bool:
        """Whether pydantic would take the value of ``field`` from the key that it writes for it."""
        first = next((path for path in field.paths if path[0] in self._stored), ())
        return list(first) == [field.stored]

    def fit(self, plain: Any) -> tuple[bool, int]:
        """Return how well ``plain`` fits this member of a union. A greater result is better.

        The first part says whether its ``Literal`` fields match. The second is minus the number of
        keys that are missing or unknown.
        """
        has_literals = all(
            each.choices is None or plain.get(each.stored, each.choices[0]) in each.choices
            for each in self._fields
        )
        return has_literals, -min(len(plain.keys() ^ keys) for keys in (self._stored, self._read))

    def __call__(self, plain: Any) -> Any:
        """Return ``plain`` with each value converted, and at the place where pydantic reads it.

        With the alias ``userId`` for ``user_id``, and ``AliasPath("address", 0)`` for ``city``::

            {"user_id": 7, "city": "Oslo"}   ->  {"userId": 7, "address": ["Oslo"]}
            {"userId": 7, "city": "Oslo"}    ->  the same: `userId` stays, and `city` moves
        """
        if type(plain) is not dict:
            return plain
        if plain.keys() == self._stored and not self._has_paths:
            # The usual case, in a quarter of the time.
            return {each.paths[0][0]: each.convert(plain[each.stored]) for each in self._fields}
        # Data with any alias is in the form for input already. There, a key that is the name of one
        # field may be the alias of another one, and must stay in its place.
        has_aliases = not self._aliases.isdisjoint(plain)
        result = {
            key: each if key in self._stored or key in self._read else self._extra(each)
            for key, each in plain.items()
            if key not in self._dropped
        }
        moved = []
        for field in self._fields:
            # The first key of the data at which pydantic would look for this field, if any.
            input_key = next((path[0] for path in field.paths if path[0] in plain), None)
            stays = has_aliases and (input_key is not None or field.stored in self._read)
            if field.stored in plain and not stays:
                moved.append(field)
                result.pop(field.stored, None)
            elif [input_key] in field.paths:
                # The value is directly under a key that pydantic reads, so it is converted there.
                result[input_key] = field.convert(plain[input_key])
        # Only now, so that a moved value cannot be removed as the old key of another field.
        for field in moved:
            result = _put(result, field.paths[0], field.convert(plain[field.stored]))
        return result


def _put(container: Any, path: _Path, value: Any) -> Any:
    """Return ``container``, or a new list or dict, with ``value`` at ``path``."""
    if not path:
        return value
    step = path[0]
    if isinstance(step, str):
        members = container if type(container) is dict else {}
        members[step] = _put(members.get(step), path[1:], value)
        return members
    items = container if type(container) is list else []
    # Make the list long enough for the index, which can be negative.
    items += [None] * (max(step + 1, -step) - len(items))
    items[step] = _put(items[step], path[1:], value)
    return items


class _Builder:
    """A walk through a core schema, which builds the converter for each of its nodes.

    Attributes:
        is_needed: some converter changes data. Otherwise the class needs none.
    """

    def __init__(self, has_names: bool) -> None:
        self.is_needed = False
        self._has_names = has_names
        self._definitions: dict[str, _Schema] = {}
        self._built: dict[str, _Reference] = {}

    def build(self, schema: _Schema, config: _Schema) -> Convert:
        """Return the converter for ``schema``. ``config`` is that of the nearest
        enclosing class."""
        config = schema.get("config", config)
        self._definitions |= {each["ref"]: each for each in schema.get("definitions", ())}
        # A core schema has this for a date or a time that must be in the future.
        if schema.get("now_op") == "future":
            raise ConfigError(
                "a field of an event must not be a FutureDate or a FutureDatetime, because it "
                "could not be read once that time has passed: use date or datetime"
            )
        match schema["type"]:
            case "definition-ref":
                return self._reference(schema["schema_ref"], config)
            case "model-fields" | "typed-dict" | "dataclass-args":
                return self._object(schema, config)
            case "union" | "tagged-union":
                choices = schema["choices"]
                members = choices.values() if isinstance(choices, Mapping) else choices
                return _union([self.build(_unlabelled(each), config) for each in members])
            case "json":
                self.is_needed = True
                inner = self._container(schema, config)
                return lambda plain: plain if isinstance(plain, str) else json.dumps(inner(plain))
            case "call":  # a NamedTuple, in older releases of pydantic
                parts = schema["arguments_schema"].get("arguments_schema", ())
                return _items([self.build(each["schema"], config) for each in parts])
            case "named-tuple":
                return _items([self.build(each["schema"], config) for each in schema["fields"]])
            case "chain":
                return self.build(schema["steps"][0], config)
        return self._container(schema, config)

    def _container(self, schema: _Schema, config: _Schema) -> Convert:
        """Return the converter for a list, a tuple, a dict, or a node that wraps another one."""
        if items := schema.get("items_schema"):
            parts = items if isinstance(items, list) else [items]
            return _items([self.build(each, config) for each in parts])
        if values := schema.get("values_schema"):
            return _values(self.build(values, config))
        inner = schema.get("schema") or schema.get("json_schema") or schema.get("lax_schema")
        return self.build(inner, config) if inner else _same

    def _reference(self, name: str, config: _Schema) -> Convert:
        """Return the converter for the definition ``name``, which is built only once."""
        if name not in self._built:
            # Register it first, which ends the recursion for a class that contains itself.
            self._built[name] = _Reference()
            self._built[name].target = self.build(self._definitions[name], config)
        return self._built[name]

    def _object(self, schema: _Schema, config: _Schema) -> Convert:
        # A dataclass has a list of fields, and the other classes have a dict.
        declared = schema["fields"]
        if not isinstance(declared, Mapping):
            declared = {field["name"]: field for field in declared}
        writes_aliases = config.get("serialize_by_alias") and not self._has_names
        fields = [
            _Field(
                field.get("serialization_alias", name) if writes_aliases else name,
                _paths(name, field.get("validation_alias", name), config),
                self.build(field["schema"], config),
                _literals(field["schema"]),
            )
            for name, field in declared.items()
        ]
        extra = schema.get("extra_behavior") or config.get("extra_fields_behavior")
        # By default, pydantic ignores unknown keys, so computed fields can stay.
        computed = schema.get("computed_fields", ()) if extra in ("allow", "forbid") else ()
        dropped = frozenset(
            (writes_aliases and each.get("alias")) or each["property_name"] for each in computed
        )
        extras = schema.get("extras_schema")
        converter = _Object(fields, dropped, self.build(extras, config) if extras else _same)
        self.is_needed |= converter.changes_keys
        return converter


def _paths(name: str, alias: Any, config: _Schema) -> list[_Path]:
    """Return the paths at which pydantic looks for a field. ``alias`` is a key, a path or paths."""
    if isinstance(alias, str):
        paths = [[alias]]
    else:
        paths = alias if isinstance(alias[0], list) else [alias]
    if config.get("validate_by_alias") is False:
        return [[name]]
    reads_names = config.get("validate_by_name") or config.get("populate_by_name")
    return [*paths, [name]] if reads_names else [*paths]


def _literals(schema: _Schema) -> list[Any] | None:
    """Return the allowed values if ``schema`` is that of a ``Literal``, and otherwise None."""
    if schema["type"] == "default":
        return _literals(schema["schema"])
    if schema["type"] != "literal":
        return None
    return [getattr(each, "value", each) for each in schema["expected"]]


def _unlabelled(choice: Any) -> Any:
    """Return the schema of a member of a union, which pydantic may pair with a label."""
    return choice[0] if isinstance(choice, tuple) else choice


def _same(plain: Any) -> Any:
    return plain


def _items(parts: Sequence[Convert]) -> Convert:
    """Return the converter for a list. The last of ``parts`` also converts all further items."""
    if all(part is _same for part in parts):
        return _same

    def convert(plain: Any) -> Any:
        if type(plain) is not list:
            return plain
        return [parts[min(at, len(parts) - 1)](each) for at, each in enumerate(plain)]

    return convert


def _values(part: Convert) -> Convert:
    def convert(plain: Any) -> Any:
        return {key: part(each) for key, each in plain.items()} if type(plain) is dict else plain

    return _same if part is _same else convert


def _union(members: Sequence[Convert]) -> Convert:
    return _same if all(each is _same for each in members) else _Union(members)


class _Union:
    """The converter for a union. It converts a value as the member that the value fits best."""

    def __init__(self, members: Sequence[Convert]) -> None:
        self._members = members

    @cached_property
    def members(self) -> list[Convert]:
        """Without references, which are complete only now, and without unions in the union."""
        flattened: list[Convert] = []
        for member in self._members:
            target = member.target if isinstance(member, _Reference) else member
            flattened += target.members if isinstance(target, _Union) else [target]
        return flattened

    def __call__(self, plain: Any) -> Any:
        objects = [each for each in self.members if isinstance(each, _Object)]
        if objects and type(plain) is dict:
            best = max(objects, key=lambda each: each.fit(plain))
            # If a member is no model, it may be a dict that the data belongs to. Then only a
            # perfect fit counts: all literals match, and no key is missing or unknown.
            if len(objects) == len(self.members) or best.fit(plain) == (True, 0):
                return best(plain)
        # The first of the other members that changes the value is taken to be the right one.
        results = (member(plain) for member in self.members if not isinstance(member, _Object))
        return next((result for result in results if result != plain), plain)


class _Reference:
    """A stand-in for the converter of a class that may contain itself. ``target`` is set later."""

    target: Convert

    def __call__(self, plain: Any) -> Any:
        return self.target(plain)
