"""As ``quix_program.py``, with a table of Faust. The table is in memory, which is the default."""

import sys

import faust

servers, name, directory = sys.argv[1:]
app = faust.App(
    name,
    broker=f"kafka://{servers}",
    datadir=directory,
    topic_partitions=1,
    web_enabled=False,
    broker_commit_interval=0.2,
)
table = app.Table("values")


@app.agent(app.topic(name, key_type=str, value_serializer="raw"))
async def apply(commands):
    async for key, command in commands.items():
        if command == b"set":
            table[key] = "stored"
        elif command == b"delete":
            del table[key]
        print(key, table.get(key), flush=True)


@app.task
async def report_ready():
    """Runs after the table is restored. Faust may drop an input record that arrives earlier."""
    print("ready", flush=True)


worker = faust.Worker(app, loglevel="info", quiet=True, redirect_stdouts=False, logfile=sys.stderr)
worker.execute_from_commandline()
