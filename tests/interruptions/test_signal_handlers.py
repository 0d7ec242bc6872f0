"""The exception of a signal handler is told from that of a codec, in each form of handler."""

import errno
import signal
from functools import partial

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemDisk, SystemFile
from quorumlog.errors import InvalidArgument


def _plain(number, frame):
    raise TimeoutError


def _deleting(number, frame):
    del number, frame
    raise TimeoutError


class _Limit:
    def expire(self, *arguments):
        raise TimeoutError


def _append(encode):
    with quorumlog.open(None, codec=quorumlog.Codec(encode, bytes)) as log:
        log.append(b"value")


@pytest.mark.parametrize("handler", [_plain, _deleting, _Limit().expire, partial(_Limit.expire, 0)])
def test_the_exception_of_a_handler_passes_through_a_codec(handler):
    previous = signal.signal(signal.SIGUSR2, handler)
    try:
        with pytest.raises(TimeoutError):
            _append(lambda value: signal.raise_signal(signal.SIGUSR2))
    finally:
        signal.signal(signal.SIGUSR2, previous)


def test_the_same_exception_of_the_codec_itself_refuses_the_value():
    with pytest.raises(InvalidArgument, match="cannot encode"):
        _append(lambda value: _plain(0, None))


def test_the_exception_of_an_unrecognized_handler_is_the_cause_of_the_refusal():
    def hiding(*arguments):
        del arguments
        raise TimeoutError

    previous = signal.signal(signal.SIGUSR2, hiding)
    try:
        with pytest.raises(InvalidArgument) as refusal:
            _append(lambda value: signal.raise_signal(signal.SIGUSR2))
    finally:
        signal.signal(signal.SIGUSR2, previous)
    assert isinstance(refusal.value.__cause__, TimeoutError)


def test_a_method_that_deletes_its_data_frame_is_no_handler():
    class Frames:
        def encode(self, frame):
            del frame
            raise ValueError

    codec = quorumlog.Codec(Frames().encode, bytes)
    with quorumlog.open(None, codec=codec) as log, pytest.raises(quorumlog.InvalidArgument):
        log.append([1])


@pytest.mark.parametrize(("kind", "method"), [(SystemDisk, "list_directory"), (SystemFile, "sync")])
def test_a_timeout_with_an_errno_is_no_error_of_the_disk(tmp_path, monkeypatch, kind, method):
    def expire(number, frame):
        monkeypatch.undo()
        raise TimeoutError(errno.ETIMEDOUT, "too slow")

    quorumlog.open(tmp_path).close()
    monkeypatch.setattr(kind, method, lambda *_: signal.raise_signal(signal.SIGUSR2))
    previous = signal.signal(signal.SIGUSR2, expire)
    try:
        with pytest.raises(TimeoutError, match="too slow"), quorumlog.open(tmp_path) as log:
            log.append(b"value")
    finally:
        signal.signal(signal.SIGUSR2, previous)
