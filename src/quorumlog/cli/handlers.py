"""Imports the handlers, codecs and Django settings that commands name.

``quorumlog work`` and ``quorumlog outbox`` run code of the user, which they get as ``MODULE:NAME``,
such as ``shop.tasks:send``. The current directory is searched too. Every failure becomes a
ConfigError of one line that says where the user's code has failed, instead of a traceback through
this package.
"""

import importlib
import inspect
import os
import sys
import traceback
from collections.abc import Callable
from typing import Any

from quorumlog._base.quoting import escaped
from quorumlog._base.runtime import callables
from quorumlog.codec import Codec
from quorumlog.errors import ConfigError

Handler = Callable[[Any], Any]


def import_handler(name: str) -> Handler:
    """Return the function ``module:name``. Raises ConfigError."""
    handler: Handler = _imported("handler", name)
    if not callable(handler):
        raise ConfigError(f"the handler {name!r} must be a function, not {type(handler).__name__}")
    callables.check_function(f"the handler {name!r}", handler)
    try:
        inspect.signature(handler, follow_wrapped=False).bind(None)
    except TypeError:
        raise ConfigError(f"the handler {name!r} must take one argument, the job") from None
    except ValueError:
        pass  # functions in C may have no signature
    return handler


def import_codec(name: str) -> Codec[Any]:
    """Return the codec ``module:name``. Raises ConfigError."""
    codec = _imported("codec", name)
    if not isinstance(codec, Codec):
        raise ConfigError(
            f"the codec {name!r} must be a quorumlog.Codec, not {type(codec).__name__}"
        )
    return codec


def set_up_django(settings: str) -> None:
    """Load the module ``settings`` and its apps. Raises ConfigError."""
    if settings.endswith(".py") or not all(part.isidentifier() for part in settings.split(".")):
        raise ConfigError(
            "--django must be a module, such as shop.settings for shop/settings.py, "
            f"not {settings!r}"
        )
    try:
        import django
    except ImportError as error:
        raise ConfigError("--django needs Django: install it beside quorumlog") from error
    _search_current_directory()
    os.environ["DJANGO_SETTINGS_MODULE"] = settings
    try:
        django.setup()
    except (Exception, SystemExit) as error:
        raise ConfigError(
            f"Django cannot be set up with {settings!r}: {_why(settings, error)}"
        ) from error


def _search_current_directory() -> None:
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())


def import_event_types(name: str) -> object:
    """Return the ``EventTypes`` ``module:name``. Raises ConfigError."""
    from quorumlog.eventstore.event_types import EventTypes

    types = _imported("registry of events", name)
    if not isinstance(types, EventTypes):
        raise ConfigError(f"{name!r} must be an EventTypes, not {type(types).__name__}")
    return types


def _imported(what: str, name: str) -> Any:
    """Return the object ``module:name``. ``what`` says in an error what it was meant to be."""
    module, _, path = name.partition(":")
    parts = [*module.split("."), *path.split(".")]
    if module.endswith(".py") or not all(part.isidentifier() for part in parts):
        raise ConfigError(
            f"the {what} must be MODULE:NAME, such as shop.tasks:send for shop/tasks.py, "
            f"not {name!r}"
        )
    _search_current_directory()
    try:
        found = importlib.import_module(module)
    except (Exception, SystemExit) as error:
        why = _why(module, error)
        apps = sys.modules.get("django.apps")
        if type(error).__module__ == "django.core.exceptions" and not (apps and apps.apps.ready):
            why += ". To set Django up first, add --django SETTINGS"
        raise ConfigError(f"the {what} {name!r} cannot be imported: {why}") from error
    for part in path.split("."):
        try:
            found = getattr(found, part)
        except AttributeError:
            raise ConfigError(
                f"the {what} {name!r} does not exist: module {module!r} has no {path!r}"
            ) from None
    return found


def _why(module: str, error: BaseException) -> str:
    """Describe why ``module`` could not be imported: it is missing itself, or its code
    has raised."""
    if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
        return f"there is no module {error.name!r} in the current directory or on Python's path"
    text = f"{type(error).__name__}: {error}"
    if not isinstance(error, SyntaxError):  # its text has the place
        frame = traceback.extract_tb(error.__traceback__)[-1]
        text += f" ({frame.filename}, line {frame.lineno})"
    return escaped(text, keep="\n")
