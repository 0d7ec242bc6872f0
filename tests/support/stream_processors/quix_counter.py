"""Counts the keys of the topic "words" into "counts", exactly once.

Arguments: the servers, the group, and a directory for the state.
"""

import faulthandler
import sys

from quixstreams import Application

# If the program hangs, the failed test shows where.
faulthandler.dump_traceback_later(100, repeat=True)

servers, group, directory = sys.argv[1:]
no_telemetry = {"enable.metrics.push": False}
app = Application(
    servers,
    consumer_group=group,
    processing_guarantee="exactly-once",
    auto_offset_reset="earliest",
    state_dir=directory,
    commit_interval=0.3,
    # With these ids, the next run does not wait for the timeouts of a killed one.
    consumer_extra_config=no_telemetry | {"group.instance.id": "only"},
    producer_extra_config=no_telemetry | {"transactional.id": "only"},
    consumer_poll_timeout=0.1,
)


def count(value, state):
    total = state.get("total", 0) + 1
    state.set("total", total)
    return str(total)


words = app.dataframe(app.topic("words", value_deserializer="bytes"))
words.apply(count, stateful=True).to_topic(app.topic("counts", value_serializer="str"))
app.run()
