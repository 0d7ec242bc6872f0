"""The limits of relayed calls."""

from contextlib import ExitStack

import pytest

from quorumlog.api.serving import grpc_relay as limits
from quorumlog.errors import Overloaded


def granted(stack, take, *arguments):
    """Take until the budget refuses, and return how often it did not."""
    for count in range(10_000):
        try:
            stack.enter_context(take(*arguments))
        except Overloaded:
            return count
    pytest.fail("there is no limit")


def test_no_client_gets_all_calls():
    budget = limits.RelayBudget()
    with ExitStack() as stack:
        assert [granted(stack, budget.call, client) for client in "abcde"] == [*[1024] * 4, 0]
