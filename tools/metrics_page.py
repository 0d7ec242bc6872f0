"""Writes docs/reference/metrics.md from the metrics of nodes and clients: `make pages`."""

from pathlib import Path

from quorumlog._base.runtime.metrics import BUCKETS_S, Family
from quorumlog.client import metrics as client
from quorumlog.server.node.metrics import families as node

PAGE = Path(__file__).parents[1] / "docs" / "reference" / "metrics.md"

INTRODUCTION = f"""# Metrics

Nodes serve these metrics on `/metrics`, except for the client metrics of the last section.
[Monitoring](../operations/monitoring.md#metrics) describes how to collect them. Labels are in
braces.

| label | values |
|---|---|
| `method` | a gRPC method, such as `quorumlog.v1.Log/ProduceStream`. Its series begin with its \
first call. |
| `reason` | the `reason` of an [error](errors.md), such as `NOT_LEADER` |
| `topic`, `table`, `group` | a name, or `(other)` for all names beyond the limit. `(internal)` \
has the tables of groups, queues, deduplication and outboxes. |
| `peer` | the name of another node |

All histograms have these buckets, in seconds: {", ".join(f"{each:g}" for each in BUCKETS_S)}.
"""


def row(family: Family) -> str:
    labels = "{" + ",".join(family.labels) + "}" if family.labels else ""
    return f"| `{family.name}{labels}` | {family.kind} | {family.help} |\n"


def page() -> str:
    text = INTRODUCTION
    for heading, families in (node.CATALOG.sections | client.CATALOG.sections).items():
        text += f"\n## {heading}\n\n| metric | type | meaning |\n|---|---|---|\n"
        text += "".join(map(row, families))
    return text


if __name__ == "__main__":
    PAGE.write_text(page(), "utf-8")
