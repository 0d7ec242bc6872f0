"""A script that becomes a command which is killed when its parent process dies.

The arguments are the id of the parent process, a file descriptor, and the command. If the command
cannot be executed, the number of the error is written to the descriptor.

``preexec_fn`` of ``subprocess`` could do this too, but it is not safe while gRPC has threads.
"""

import ctypes
import errno
import os
import signal
import sys
from typing import Final

_PR_SET_PDEATHSIG: Final = 1


def launch(parent: int, errors: int, command: list[str]) -> None:
    os.set_inheritable(errors, False)
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if os.getppid() != parent:
        return
    # Python ignores these, and the command would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)
    except (OSError, ValueError) as error:  # ValueError: the name is empty
        os.write(errors, b"%d" % getattr(error, "errno", errno.ENOENT))


if __name__ == "__main__":
    launch(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
    sys.exit(1)
