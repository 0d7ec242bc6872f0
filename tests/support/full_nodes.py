"""Makes a node overloaded for as long as a test wants."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import patch

from quorumlog._base.runtime import admission
from quorumlog._base.runtime.admission import RUNNING_WEIGHT, AdmissionControl, Ticket


@asynccontextmanager
async def without_room(control: AdmissionControl):
    """Calls that run until the end of the block have all places."""
    tickets = []
    with patch.object(admission, "PLACE_S", 3600):
        try:
            while sum(ticket.weight for ticket in tickets) < RUNNING_WEIGHT:
                tickets.append(Ticket(0, RUNNING_WEIGHT))
                await asyncio.wait_for(control.wait(tickets[-1], None), 30)
            yield
        finally:
            for ticket in tickets:
                control.end(ticket)
