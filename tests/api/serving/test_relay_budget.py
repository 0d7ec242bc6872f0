"""The limits of relayed calls and of their unread messages."""

from contextlib import ExitStack

import pytest

from quorumlog.api.serving import relay_budget as limits
from quorumlog.errors import Overloaded

MIB = 2**20


def granted(stack, take, *arguments):
    """Take until the budget refuses, and return how often it did not."""
    for count in range(10_000):
        try:
            stack.enter_context(take(*arguments))
        except Overloaded:
            return count
    pytest.fail("there is no limit")


def test_stalled_clients_leave_one_message_to_each_other_client_up_to_the_limit():
    budget = limits.RelayBudget()
    for _ in range(2):
        with ExitStack() as stack:
            counts = [granted(stack, budget.message, str(client), 16 * MIB) for client in range(12)]
            assert counts == [3, 3, 2, *[1] * 8, 0]
            stack.enter_context(budget.message("0", limits.UNCOUNTED_BYTES))


def test_no_client_gets_all_calls():
    budget = limits.RelayBudget()
    with ExitStack() as stack:
        assert [granted(stack, budget.call, client) for client in "abcde"] == [*[1024] * 4, 0]
