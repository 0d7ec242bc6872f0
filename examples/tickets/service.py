"""The HTTP service. uvicorn's workers share nothing but the address in ``QUORUMLOG_SERVER``."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import FastAPI, HTTPException, Path, Request

import quorumlog
from examples.tickets.sales import SEAT_SOLD, TOPIC, seats_by_show
from quorumlog.eventstore import AsyncEventStore, NewEvent

Name = Annotated[str, Path(pattern=r"^[\w-]{1,40}$")]


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, AsyncEventStore]]:
    async with quorumlog.connect_async() as client:
        yield {"store": client.event_store(TOPIC)}


app = FastAPI(lifespan=lifespan)


@app.post("/shows/{show}/seats/{seat}", status_code=201)
async def sell(show: Name, seat: Name, customer: str, request: Request) -> dict[str, int]:
    """Sell a seat. Each seat is a stream, so only one of several buyers finds it absent."""
    store: AsyncEventStore = request.state.store
    sold = NewEvent({"show": show, "seat": seat, "customer": customer}, SEAT_SOLD)
    try:
        appended = await store.append(f"{show}/{seat}", sold, expected=quorumlog.ABSENT)
    except quorumlog.WrongExpectedVersion as error:
        raise HTTPException(409, f"seat {seat} is already sold") from error
    return {"ticket": appended.position}


@app.get("/sales")
def sales() -> dict[str, int]:
    """Return the number of sold seats of each show, as far as the projection has counted."""
    return seats_by_show()
