"""Makes every Python process that has this folder on its path behave as on macOS.

``MACOS_LACKS`` has the names to remove, as JSON. Each sync adds a line to the file ``MACOS_SYNCS``.
"""

import errno
import fcntl
import importlib
import json
import os
import resource
import socket
import sys

F_FULLFSYNC = 51
OPEN_MAX = 10_240

_fsync, _fcntl, _setrlimit = os.fsync, fcntl.fcntl, resource.setrlimit
_getrlimit, _socketpair = resource.getrlimit, socket.socketpair


def _sync(kind, descriptor):
    with open(os.environ["MACOS_SYNCS"], "a") as syncs:
        syncs.write(f"{kind} {os.readlink(f'/dev/fd/{descriptor}')}\n")
    _fsync(descriptor)


def _control(descriptor, command, *arguments):
    if command == F_FULLFSYNC:
        return _sync("F_FULLFSYNC", descriptor)
    return _fcntl(descriptor, command, *arguments)


def _get_limit(kind):
    soft, hard = _getrlimit(kind)
    return soft, resource.RLIM_INFINITY if kind == resource.RLIMIT_NOFILE else hard


def _set_limit(kind, limits):
    if not 0 <= limits[0] <= OPEN_MAX:
        raise ValueError("current limit exceeds maximum limit")
    hard = _getrlimit(kind)[1]
    _setrlimit(kind, (min(limits[0], hard), hard))


def _pair(family=socket.AF_UNIX, type=socket.SOCK_STREAM, proto=0):
    if type == socket.SOCK_SEQPACKET:
        raise OSError(errno.EPROTONOSUPPORT, os.strerror(errno.EPROTONOSUPPORT))
    return _socketpair(family, type, proto)


def _hide_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc"):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


for module, names in json.loads(os.environ["MACOS_LACKS"]).items():
    for name in names:
        vars(importlib.import_module(module)).pop(name, None)
os.fsync = lambda descriptor: _sync("fsync", descriptor)
fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, _control
resource.getrlimit, resource.setrlimit = _get_limit, _set_limit
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.RLIM_INFINITY))
socket.socketpair = _pair
sys.addaudithook(_hide_proc)
