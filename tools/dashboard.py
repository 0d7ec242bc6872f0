"""Writes monitoring/dashboard.json, the dashboard for Grafana: `make pages`."""

import json
import re
from pathlib import Path
from typing import Any, NamedTuple

PAGE = Path(__file__).parents[1] / "monitoring" / "dashboard.json"

SOURCE = {"type": "prometheus", "uid": "${datasource}"}
SELECTOR = 'job="$job",instance=~"$instance"'
WAITING = 'method!~".*/(Fetch|Watch|ReadLock|Receive)"'
"""Leaves out the methods that wait for news."""


class Panel(NamedTuple):
    """``queries`` has the expression of each legend."""

    title: str
    unit: str
    queries: dict[str, str]


def rate(metric: str, by: str) -> str:
    return f"sum by ({by}) (rate({metric}[$__rate_interval]))"


def quantile(share: float, buckets: str, by: str) -> str:
    return f"histogram_quantile({share}, {rate(buckets, f'le, {by}')})"


def by(label: str, title: str, unit: str, expression: str) -> Panel:
    legend = " ".join(f"{{{{{each}}}}}" for each in label.split(", "))
    return Panel(title, unit, {legend: expression})


def total(label: str, title: str, unit: str, metric: str, combine: str = "sum") -> Panel:
    return by(label, title, unit, f"{combine} by ({label}) ({metric})")


def per_second(label: str, title: str, unit: str, metric: str) -> Panel:
    return by(label, title, unit, rate(metric, label))


OVERVIEW = {
    "Ready nodes": "sum(quorumlog_node_ready)",
    "Partitions": "max(quorumlog_cluster_partitions)",
    "Partition leaders": 'sum(quorumlog_replicas{state="leader"})',
    "Under-replicated": "sum(quorumlog_under_replicated_partitions)",
    "Closed replicas": 'sum(quorumlog_replicas{state="closed"})',
    "Full disks": "sum(quorumlog_disk_full)",
}

REQUESTS = f"quorumlog_request_duration_seconds_bucket{{{WAITING}}}"
FLUSHES = "quorumlog_disk_flush_duration_seconds_bucket"
GROUP = "group, topic"
CHECKPOINT = "checkpoint, topic"

ROWS = {
    "Requests": [
        per_second("method", "Requests", "reqps", "quorumlog_request_duration_seconds_count"),
        by("method", "Latency, p99", "s", quantile(0.99, REQUESTS, "method")),
        per_second("reason", "Errors", "reqps", "quorumlog_request_errors_total"),
    ],
    "Topics": [
        per_second("topic", "Appended records", "cps", "quorumlog_topic_appended_records_total"),
        per_second("topic", "Appended bytes", "Bps", "quorumlog_topic_appended_bytes_total"),
        per_second("topic", "Fetched bytes", "Bps", "quorumlog_topic_fetched_bytes_total"),
    ],
    "Groups and queues": [
        total(GROUP, "Lag in records", "short", "quorumlog_group_lag_records"),
        total(GROUP, "Lag in seconds", "s", "quorumlog_group_lag_seconds", "max"),
        total(GROUP, "Members", "short", "quorumlog_group_members"),
        total(GROUP, "Jobs at consumers", "short", "quorumlog_queue_delivered_records"),
        total(GROUP, "Jobs that wait", "short", "quorumlog_queue_waiting_records"),
        total(GROUP, "Dead letters", "short", "quorumlog_queue_dead_letters"),
    ],
    "Checkpoints": [
        total(CHECKPOINT, "Lag in records", "short", "quorumlog_checkpoint_lag_records"),
        total(CHECKPOINT, "Lag in seconds", "s", "quorumlog_checkpoint_lag_seconds", "max"),
    ],
    "Kafka transactions": [
        total(
            "topic",
            "Oldest open transaction",
            "s",
            "quorumlog_topic_open_transaction_seconds",
            "max",
        ),
        total("topic", "Records held back", "short", "quorumlog_topic_held_back_records"),
        total(
            "topic", "Aborted, not purged", "short", "quorumlog_topic_aborted_transactions", "max"
        ),
    ],
    "Raft and gossip": [
        total("instance", "Leaders", "short", 'quorumlog_replicas{state="leader"}'),
        per_second("kind", "Leader changes", "cps", "quorumlog_raft_leader_changes_total"),
        total("peer", "Lag of followers", "s", "quorumlog_follower_lag_seconds", "max"),
        total("instance", "Uncommitted batches", "short", "quorumlog_raft_uncommitted_batches"),
        total("state", "Gossip members", "short", "quorumlog_gossip_members", "max"),
        total("peer", "Clock offsets", "s", "quorumlog_peer_clock_offset_seconds", "avg"),
    ],
    "Event loop": [
        Panel(
            "Delay of the event loop",
            "s",
            {"p99 {{instance}}": quantile(0.99, "quorumlog_loop_delay_seconds_bucket", "instance")},
        ),
        per_second(
            "work", "CPU time by class of work", "percentunit", "quorumlog_work_seconds_total"
        ),
        per_second(
            "instance", "Reads that wait for the disk", "short", "quorumlog_disk_read_seconds_total"
        ),
    ],
    "Disk and retention": [
        Panel(
            "Flush time (fsync)",
            "s",
            {
                "p50 {{instance}}": quantile(0.5, FLUSHES, "instance"),
                "p99 {{instance}}": quantile(0.99, FLUSHES, "instance"),
            },
        ),
        by(
            "instance",
            "Free space",
            "percentunit",
            "quorumlog_disk_free_bytes / quorumlog_disk_size_bytes",
        ),
        total("topic", "Size of all replicas", "bytes", "quorumlog_topic_size_bytes"),
        per_second(
            "instance", "Freed by retention", "Bps", "quorumlog_retention_freed_bytes_total"
        ),
        per_second(
            "instance", "Freed by compaction", "Bps", "quorumlog_compaction_freed_bytes_total"
        ),
        total("table", "Memory of tables", "bytes", "quorumlog_table_memory_bytes", "max"),
    ],
    "Leases and locks": [
        total("table", "Leases", "short", "quorumlog_table_leases"),
        per_second("table", "Expired leases", "cps", "quorumlog_table_expired_leases_total"),
        total("table", "Waiting for locks", "short", "quorumlog_table_lock_waiters"),
    ],
    "Certificates and tokens": [
        by(
            "instance, certificate",
            "Time until certificates expire",
            "s",
            "quorumlog_certificate_expiry_timestamp_seconds - time()",
        ),
        Panel(
            "Time until a token expires",
            "s",
            {"first token": "min(quorumlog_token_expiry_timestamp_seconds) - time()"},
        ),
        total("instance", "Failed reloads", "short", "quorumlog_certificate_reload_failed"),
    ],
    "Processes": [
        per_second("instance", "CPU", "percentunit", "process_cpu_seconds_total"),
        total("instance", "Memory", "bytes", "process_resident_memory_bytes"),
        by(
            "instance",
            "Memory of the limit",
            "percentunit",
            "process_resident_memory_bytes / quorumlog_memory_limit_bytes",
        ),
        by("instance", "Open files", "percentunit", "process_open_fds / process_max_fds"),
    ],
}


def selected(expression: str) -> str:
    """Restrict each metric to the job and the instances that the user has chosen."""

    def restrict(match: re.Match[str]) -> str:
        return f"{match[1]}{{{SELECTOR}{',' + match[2] if match[2] else ''}}}"

    return re.sub(r"\b((?:quorumlog|process)_\w+)(?:\{(.*?)\})?", restrict, expression)


def graph(panel: Panel, kind: str, **place: int) -> dict[str, Any]:
    targets = [
        {"refId": chr(ord("A") + number), "expr": selected(query), "legendFormat": legend}
        for number, (legend, query) in enumerate(panel.queries.items())
    ]
    defaults: dict[str, Any] = {"unit": panel.unit}
    if kind == "stat":
        # By default, Grafana shows values from 80 on in red.
        defaults["color"] = {"mode": "fixed", "fixedColor": "text"}
    return {
        "type": kind,
        "title": panel.title,
        "datasource": SOURCE,
        "gridPos": place,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "targets": targets,
    }


def panels() -> list[dict[str, Any]]:
    """The grid of Grafana has 24 columns."""
    found = [
        graph(Panel(title, "short", {"": query}), "stat", x=4 * number, y=0, w=4, h=4)
        for number, (title, query) in enumerate(OVERVIEW.items())
    ]
    y = 4
    for title, row in ROWS.items():
        found.append({"type": "row", "title": title, "gridPos": {"x": 0, "y": y, "w": 24, "h": 1}})
        for number, panel in enumerate(row):
            line, column = divmod(number, 3)
            found.append(graph(panel, "timeseries", x=8 * column, y=y + 1 + 8 * line, w=8, h=8))
        y += 1 + 8 * (line + 1)
    return [{"id": number, **panel} for number, panel in enumerate(found, 1)]


def variable(name: str, series: str, **more: Any) -> dict[str, Any]:
    query = f"label_values({series}, {name})"
    return {
        "type": "query",
        "name": name,
        "datasource": SOURCE,
        "query": query,
        "refresh": 2,
    } | more


def page() -> str:
    variables = [
        {"type": "datasource", "name": "datasource", "query": "prometheus"},
        variable("job", "quorumlog_node_info"),
        variable(
            "instance",
            'quorumlog_node_info{job="$job"}',
            multi=True,
            includeAll=True,
            allValue=".+",
        ),
    ]
    dashboard = {
        "uid": "quorumlog",
        "title": "quorumlog",
        "schemaVersion": 39,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": variables},
        "panels": panels(),
    }
    return json.dumps(dashboard, indent=1) + "\n"


if __name__ == "__main__":
    PAGE.write_text(page(), "utf-8")
