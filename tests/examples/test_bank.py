"""The example ``bank``, in memory and in a directory."""

import re
from pathlib import Path

import pytest

import quorumlog
from examples.bank import MoneyMoved, main, transfer, types


@pytest.mark.long
@pytest.mark.parametrize("is_stored", [False, True])
def test_concurrent_transfers_keep_the_sum(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], is_stored: bool
) -> None:
    main(f"file:{tmp_path}/bank?exclusive=1" if is_stored else "memory:")
    before, after, _, *balances = map(int, re.findall(r"-?\d+", capsys.readouterr().out))
    assert before == after == 800
    assert len(balances) == 8
    assert min(balances) >= 0


def test_a_transfer_needs_enough_money() -> None:
    with quorumlog.connect("memory:") as client:
        store = client.event_store("bank", types=types)
        store.append("ada", MoneyMoved(10))
        transfer(store, "ada", "bob", 11)
        assert [event.data.amount for event in store.load("ada")] == [10]
        transfer(store, "ada", "bob", 10)
        assert [event.data.amount for event in store.load("bob")] == [10]
