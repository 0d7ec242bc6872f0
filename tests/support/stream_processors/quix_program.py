"""Keeps a value for each key in the state of Quix Streams.

Arguments: the servers, the name of the input topic and of the group, and a directory for the state.
An input record has the value ``set``, ``delete`` or ``get``. After each, the program prints its key
and the stored value. Its first line is "ready", and tells that input can be sent.
"""

import sys

from quixstreams import Application

servers, name, directory = sys.argv[1:]
app = Application(
    servers, consumer_group=name, auto_offset_reset="earliest", commit_every=1, state_dir=directory
)


def apply(command, key, timestamp, headers, state):
    if command == "set":
        state.set("value", "stored")
    elif command == "delete":
        state.delete("value")
    print(key.decode(), state.get("value"), flush=True)


commands = app.dataframe(app.topic(name, value_deserializer="str"))
commands.update(apply, stateful=True, metadata=True)
print("ready", flush=True)
app.run()
