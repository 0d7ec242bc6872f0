"""Lets a test choose how long steps seem to take, so that it does not depend on the machine."""

import asyncio
from itertools import count

from quorumlog._base.runtime.scheduler import SCHEDULERS, Scheduler


def let_steps_take(duration_s: float) -> Scheduler:
    """Give the running loop a scheduler for which ``duration_s`` passes between any two calls."""
    scheduler = Scheduler(count(step=duration_s).__next__)
    SCHEDULERS[asyncio.get_running_loop()] = scheduler
    return scheduler
