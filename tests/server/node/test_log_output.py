"""Output never blocks a process: full pipes, paused terminals and full disks."""

import contextlib
import fcntl
import os
import termios
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from queue import SimpleQueue

import pytest

from quorumlog.server.node.log_output import BackgroundOutput

LIMIT_S = 10.0
PIPE_BYTES = 4096


@dataclass
class Pipe:
    reading: int
    writing: int
    reports: "SimpleQueue[tuple[int, str]]" = field(default_factory=SimpleQueue)
    """The reports about dropped lines."""

    def output(self, max_waiting_bytes: int = 1 << 20) -> BackgroundOutput:
        return BackgroundOutput(
            self.writing,
            on_recovery=lambda lines, reason: self.reports.put((lines, reason)),
            max_waiting_bytes=max_waiting_bytes,
        )

    def fill(self) -> None:
        """Fill the pipe."""
        os.set_blocking(self.writing, False)
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(self.writing, b"\n")
        os.set_blocking(self.writing, True)


@pytest.fixture
def pipe() -> Iterator[Pipe]:
    reading, writing = os.pipe()
    fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    yield Pipe(reading, writing)
    for descriptor in (reading, writing):
        with contextlib.suppress(OSError):  # a test closed it
            os.close(descriptor)


def read_lines(descriptor: int, count: int) -> list[str]:
    """Return the next ``count`` lines that are not empty."""
    text = b""
    while len(lines := [line for line in text.split(b"\n")[:-1] if line]) < count:
        text += os.read(descriptor, 1 << 16)
    return [line.decode() for line in lines]


def within_limit(condition: Callable[[], bool]) -> bool:
    end_s = time.monotonic() + LIMIT_S
    while not condition() and time.monotonic() < end_s:
        time.sleep(0.01)
    return condition()


def test_lines_are_written_completely_and_in_order(pipe: Pipe) -> None:
    output = pipe.output()
    print("one", 1, file=output)
    output.write("half ")
    other = threading.Thread(target=lambda: print("from a thread", file=output))
    other.start()
    other.join()
    output.write("and half\nunfinished")
    assert output.finish(LIMIT_S)
    os.close(pipe.writing)
    with os.fdopen(os.dup(pipe.reading)) as reader:
        assert reader.read() == "one 1\nfrom a thread\nhalf and half\nunfinished"


def test_text_that_cannot_be_encoded_is_escaped(pipe: Pipe) -> None:
    output = pipe.output()
    print("a\udc80b", file=output)
    assert read_lines(pipe.reading, 1) == ["a\\udc80b"]
    output.finish(LIMIT_S)


def test_a_full_pipe_does_not_block_and_dropped_lines_are_reported(pipe: Pipe) -> None:
    pipe.fill()
    output = pipe.output(max_waiting_bytes=1000)
    for number in range(1000):
        print(f"line {number:04}", file=output)
    assert not output.finish(0.1)
    # The reader continues. The queued lines arrive first.
    assert read_lines(pipe.reading, 100) == [f"line {number:04}" for number in range(100)]
    lines, reason = pipe.reports.get(timeout=LIMIT_S)
    assert lines == 900
    assert "slowly" in reason


def test_a_closed_pipe_raises_nothing_and_a_new_reader_gets_the_next_lines(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    path = tmp_path_factory.mktemp("fifo") / "log"
    os.mkfifo(path)
    reading = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    pipe = Pipe(reading, os.open(path, os.O_WRONLY))
    output = pipe.output()
    os.close(reading)
    for number in range(3):
        print("lost", number, file=output)
    assert within_limit(lambda: output._is_failing and output._queue.empty())
    reading = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    print("heard", file=output)
    lines, reason = pipe.reports.get(timeout=LIMIT_S)
    assert (lines, reason) == (3, "the output failed: Broken pipe")
    assert read_lines(reading, 1) == ["heard"]
    assert output.finish(LIMIT_S)
    os.close(reading)
    os.close(pipe.writing)


def test_a_full_disk_raises_nothing() -> None:
    descriptor = os.open("/dev/full", os.O_WRONLY)
    output = BackgroundOutput(descriptor)
    print("lost", file=output)
    assert output.finish(LIMIT_S)
    os.close(descriptor)


def test_a_paused_terminal_does_not_block() -> None:
    keyboard, terminal = os.openpty()
    termios.tcflow(terminal, termios.TCOOFF)  # like Ctrl-S
    output = BackgroundOutput(terminal)
    print("later", file=output)
    assert output.isatty()
    assert not output.finish(0.2)
    termios.tcflow(terminal, termios.TCOON)
    assert read_lines(keyboard, 1)[0].endswith("later\r")
    assert output.finish(LIMIT_S)
    os.close(keyboard)
    os.close(terminal)


def test_writing_waits_for_a_non_blocking_descriptor(pipe: Pipe) -> None:
    pipe.fill()
    os.set_blocking(pipe.writing, False)
    output = pipe.output()
    print("patient", file=output)
    assert not output.finish(0.1)
    assert read_lines(pipe.reading, 1) == ["patient"]
    assert output.finish(LIMIT_S)
    assert pipe.reports.empty()
