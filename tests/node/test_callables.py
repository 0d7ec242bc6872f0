"""A function of a program runs to its end, or is refused."""

import asyncio

import pytest

from quorumlog import ConfigError, callables
from support import function_kinds as kinds
from support.function_kinds import KINDS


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
