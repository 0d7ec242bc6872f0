"""A function of a program runs to its end, or is refused."""

import asyncio

import pytest

from quorumlog import Codec, ConfigError, InMemoryGroup, open_tables
from quorumlog._base.runtime import callables
from quorumlog.errors import InvariantViolation
from quorumlog.eventstore import EventTypes
from support import function_kinds as kinds
from support.function_kinds import KINDS
from support.replicated_group import Ledger


@pytest.mark.parametrize("kind", kinds.PLAIN | kinds.WITH_OWN_LOOP)
def test_plain_function_is_accepted_with_its_result(kind: str) -> None:
    function = KINDS[kind](str.upper)
    callables.check_plain("the handler", function)
    assert callables.ran("the handler", function("a")) == "A"


@pytest.mark.parametrize("kind", kinds.ASYNC | kinds.GENERATORS)
def test_definition_that_is_not_plain_is_refused_before_a_call(kind: str) -> None:
    with pytest.raises(ConfigError, match=r"^the handler .*`(async|yield)`"):
        callables.check_plain("the handler", KINDS[kind](print))


@pytest.mark.parametrize("kind", kinds.HIDDEN_ASYNC | kinds.HIDDEN_GENERATORS)
def test_result_of_function_that_has_not_run_is_refused(kind: str) -> None:
    with pytest.raises(ConfigError, match=r"^the handler .*`(async|yield)`"):
        callables.ran("the handler", KINDS[kind](print)())


@pytest.mark.parametrize("kind", kinds.PLAIN | kinds.ASYNC | kinds.HIDDEN_ASYNC)
def test_awaited_function_runs_to_its_end(kind: str) -> None:
    calls: list[int] = []
    function = KINDS[kind](calls.append)
    callables.check_function("the handler", function)
    asyncio.run(callables.awaited(function(1)))
    assert calls == [1]
    assert callables.is_async(function) == (kind in kinds.ASYNC)


@pytest.mark.parametrize("kind", kinds.GENERATORS | kinds.HIDDEN_GENERATORS)
def test_awaited_generator_is_refused(kind: str) -> None:
    result = asyncio.run(callables.awaited(KINDS[kind](print)()))
    with pytest.raises(ConfigError, match="remove its `yield`"):
        callables.refuse_generator("the handler", result)


def test_value_that_is_not_callable_is_refused() -> None:
    with pytest.raises(ConfigError, match="the handler must be a function, not 'send'"):
        callables.check_function("the handler", "send")


def test_generator_expression_is_a_result() -> None:
    assert list(callables.ran("work", (each for each in "ab"))) == ["a", "b"]


@pytest.mark.parametrize("method", ["apply", "snapshot", "restore"])
def test_state_machine_with_async_method_is_refused(method: str) -> None:
    machine = Ledger()
    setattr(machine, method, KINDS["async function"](print))
    with pytest.raises(ConfigError, match=rf"{method}\(\) of the state machine .* `async`"):
        InMemoryGroup(machine)


def test_restore_that_has_not_run_stops_the_replica() -> None:
    machine = Ledger()
    machine.restore = KINDS["decorated async function"](print)
    with pytest.raises(InvariantViolation, match=r"failed in restore\(\).*`async`"):
        InMemoryGroup(Ledger()).restart(machine)


def test_codec_and_upgrade_that_would_not_run_are_refused() -> None:
    with pytest.raises(ConfigError, match="the codec's `decode` must be a plain function"):
        Codec(str.encode, KINDS["async function"](bytes.decode))
    with pytest.raises(ConfigError, match="the upgrade of 'paid' is a generator"):
        EventTypes().upgrade("paid", 1)(KINDS["generator"](dict))


@pytest.mark.parametrize("kind", ["async function", "decorated async function", "generator"])
def test_work_of_a_leader_in_a_thread_that_does_not_run_is_refused(kind: str, tmp_path) -> None:
    with open_tables(tmp_path) as tables, pytest.raises(ConfigError, match=r"^work "):
        tables.election("e").run(KINDS[kind](print))
