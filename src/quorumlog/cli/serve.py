"""``quorumlog serve``: runs a node.

The options are settings of the node, and ``node/config.py`` merges them with the environment and
the file. So none has a default here: an option that is not given must not hide those sources. A
node with several workers gets a supervisor that starts their processes.
"""

import os

import click

from quorumlog._base.runtime.system import SystemDisk, require_posix


@click.command()
@click.option(
    "--config", metavar="FILE", help="Read settings from this TOML file. [env: QUORUMLOG_CONFIG]"
)
@click.option(
    "--data-dir", metavar="DIR", help="Store the node's data in DIR. [default: ./quorumlog-data]"
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help="Listen for gRPC at this address. [default: 127.0.0.1:7400]",
)
@click.option(
    "--advertise",
    metavar="HOST:PORT",
    help="Tell other nodes and clients to use this address for gRPC. [default: --listen]",
)
@click.option(
    "--gossip",
    metavar="HOST:PORT",
    help=(
        "Listen for gossip at this address, UDP and TCP. [default: the host of --listen, port 7946]"
    ),
)
@click.option(
    "--gossip-advertise",
    metavar="HOST:PORT",
    help="Tell other nodes to use this address for gossip. [default: --gossip; the host of "
    "--advertise where gossip listens on all interfaces]",
)
@click.option(
    "--stream-port",
    metavar="PORT",
    type=int,
    help="Let nodes and Python clients move busy gRPC streams to this TCP port, which is faster. "
    "0: keep them on gRPC. [default: a free port]",
)
@click.option(
    "--http",
    metavar="HOST:PORT",
    help="Serve metrics, health checks and the JSON API at this address. off: do not. [default: "
    "the host of --listen, port 7480, if it is free]",
)
@click.option(
    "--http-api",
    metavar="auto|on|off",
    help="Let HTTP callers read and change data. [default: auto, which is on at a loopback address "
    "or with TLS]",
)
@click.option(
    "--http-hosts",
    metavar="NAME",
    multiple=True,
    help="Accept HTTP requests for this host name too. Repeatable.",
)
@click.option(
    "--kafka",
    metavar="HOST:PORT",
    help="Serve Kafka clients at this address. Set it on every node. [default: none]",
)
@click.option(
    "--kafka-advertise",
    metavar="HOST:PORT",
    help="Tell Kafka clients to use this address. [default: --kafka]",
)
@click.option(
    "--join",
    metavar="SEED",
    multiple=True,
    help=(
        "Join the cluster of the node with this gossip address: HOST:PORT, "
        "dns+a://HOST:PORT or dns+srv://_SERVICE._PROTOCOL.NAME. Repeatable."
    ),
)
@click.option(
    "--gossip-keys",
    metavar="FILE",
    help='Encrypt gossip with the keys in FILE, a list like ["BASE64"]; the same on every node.',
)
@click.option("--tls-ca", metavar="FILE", help="Use TLS, and trust the CA certificates in FILE.")
@click.option(
    "--tls-cert",
    metavar="FILE",
    help="The node's certificate. `quorumlog certs` creates one.",
)
@click.option("--tls-key", metavar="FILE", help="Private key for --tls-cert.")
@click.option(
    "--tls-mode",
    metavar="MODE",
    help="Change a running cluster to TLS in three steps: accept, prefer, require. "
    "[default: require]",
)
@click.option(
    "--auth-mode",
    metavar="MODE",
    help="Authenticate callers by certificates, or only by tokens, which needs --gossip-keys. "
    "[default: certificates]",
)
@click.option(
    "--audit-log",
    metavar="FILE",
    help="Append administrative calls and refusals to FILE. [default: the log of the node]",
)
@click.option(
    "--workers",
    metavar="N",
    type=int,
    help="Run N processes, to use N cores. Each additional worker adds 2 to every port except the "
    "HTTP port. [default: as many as the data directory has, at first 1]",
)
@click.option(
    "--memory-bytes",
    metavar="BYTES",
    type=int,
    help="Size all buffers and caches so that the node, with all its workers, stays below this "
    "much memory. [default: the limit of its container, or 2 GiB for each worker]",
)
@click.option("--name", help="The node's display name. [default: derived from its id]")
@click.option("--rack", help="The node's rack or availability zone.")
@click.option(
    "--bootstrap-expect",
    metavar="N",
    type=int,
    help=(
        "Form a cluster when N nodes have found each other. 0: only join an existing one."
        " [default: 1, or 0 with --join]"
    ),
)
@click.option(
    "--initial-feature-level",
    metavar="LEVEL",
    help="Form a new cluster at this feature level. [default: this release's level]",
)
@click.option(
    "--keys",
    metavar="FILE",
    help="Encrypt the logs with the keys in FILE. `quorumlog log new-key FILE` creates a key.",
)
@click.option(
    "--object-storage",
    metavar="LOCATION",
    help="Tiered storage: move the old records of topics with local retention to this bucket or "
    "shared folder, such as s3://BUCKET/FOLDER. All nodes need the same one.",
)
@click.option(
    "--scrub-bytes-s",
    metavar="BYTES",
    type=int,
    help=(
        "Check stored data for corruption at this rate, in bytes per second. 0: never. "
        "[default: 4 MiB]"
    ),
)
@click.option(
    "--stop-at-eof",
    is_flag=True,
    hidden=True,
    help="Stop when stdin ends, as it does when the parent process dies.",
)
def serve(config: str | None, stop_at_eof: bool, **flags: object) -> int:
    """Run a node until SIGTERM or Ctrl-C.

    Without options, this is a durable single node, with its data in ./quorumlog-data. Flags
    override the environment (QUORUMLOG_DATA_DIR, ...), which overrides the configuration file.

    Exit codes: 0 stopped, 1 failed, 2 invalid settings, 78 no longer a member of its cluster. A
    supervisor should not restart the node after 2 or 78.
    """
    require_posix("a node")
    from quorumlog.server.node.config import load_config
    from quorumlog.server.node.log_output import print_in_background
    from quorumlog.server.node.main import run
    from quorumlog.server.node.workers.directories import has_workers

    # Before any output, so that the process ends after a wrong setting even if its output is
    # blocked.
    print_in_background()
    settings = load_config(flags, os.environ, config)
    if has_workers(SystemDisk(), settings):
        from quorumlog.server.node.workers.supervisor import supervise

        return supervise(settings, stop_at_eof=stop_at_eof)
    return run(settings, stop_at_eof=stop_at_eof)
