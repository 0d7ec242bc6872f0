"""``python -m examples.shop`` serves the page until Ctrl-C."""

import argparse
import contextlib
import signal
from pathlib import Path

import quorumlog
from examples.shop.orders import types
from examples.shop.read_model import delete_read_model
from examples.shop.web import serving

parser = argparse.ArgumentParser(prog="python -m examples.shop")
parser.add_argument("--data", type=Path, default=Path(".run/shop"), help="directory of the data")
parser.add_argument("--server", metavar="HOST:PORT", help="store the events in this cluster")
parser.add_argument("--port", type=int, default=8000, help="port of the page")
parser.add_argument("--rebuild", action="store_true", help="build the read model again")
options = parser.parse_args()

# SIGTERM also stops the server, as Ctrl-C does.
signal.signal(signal.SIGTERM, signal.default_int_handler)
options.data.mkdir(parents=True, exist_ok=True)
# Positions belong to one event store, so each has a read model of its own.
database = options.data / ("cluster.db" if options.server else "local.db")
if options.rebuild and database.exists():
    delete_read_model(database)
with contextlib.ExitStack() as stack, contextlib.suppress(KeyboardInterrupt):
    client = stack.enter_context(quorumlog.connect(options.server or options.data / "store"))
    store = client.event_store("shop", types=types)
    url = stack.enter_context(serving(store, database, options.port))
    print(f"Open {url} in a browser.", flush=True)
    signal.pause()
