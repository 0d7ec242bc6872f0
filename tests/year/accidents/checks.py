"""Asks the checks of the product, each in the way of its manual."""

import asyncio
import re
from dataclasses import dataclass
from typing import Final

from quorumlog.protocol.topic_id import first_group_of, parse_topic_id
from sim.history import Violation
from year.office import Office
from year.world import EXITED, Ended, Host

START: Final = "the start of the node"
STATUS: Final = "cluster status"
LOG_VERIFY: Final = "log verify"
NODE_BACKUP: Final = "backup"
CHECK_OBJECTS: Final = "cluster check-objects"

_POLL_S: Final = 1.0

_PAST: Final = re.compile(r"\bin the last (hour|\d+ minutes)|\bhas repaired (?!some of)")
"""Such a problem ends by itself, whether its cause does or not. So it does not count. A repair that
has given up records does."""
_CHOSEN: Final = ("GroupLags", "TwoReplicas")
"""The scenario lets the group fall behind, and has topics with two replicas on purpose."""


@dataclass(frozen=True, slots=True)
class Complaint:
    """What a failing check has said. ``host`` is the machine that it is about, if it names one."""

    check: str
    text: str
    host: Host | None = None


class Checks:
    """Each check returns its complaints, and none if it passes.

    Attributes:
        wait_s: the time for a cluster to heal by itself, and the limit of calls that may fail.
        partitions: the topic and number of each partition, by its name and by its directory's.
    """

    def __init__(self, office: Office) -> None:
        self.wait_s = office.world.patience_s / 6
        self.partitions: dict[str, tuple[str, int]] = {}
        self._office = office
        self._logged: dict[str, list[dict[str, object]]] = {}
        """The warnings and errors of each host since the start of its node."""
        self._usual_lines: set[str] | None = None

    async def learn_partitions(self) -> None:
        async with self._office.site.new_client() as client:
            for name in self._office.ledger.topics:
                topic = await client.describe_topic(name)
                first = first_group_of(parse_topic_id(topic.id))
                for number in range(len(topic.partitions)):
                    self.partitions[f"{name}/{number}"] = name, number
                    self.partitions[f"groups/{first + number}"] = name, number

    def start(self, host: Host) -> None:
        self._read_logs()
        self._logged[host.name] = []
        self._office.site.start(host)

    def exits(self) -> list[Complaint]:
        """The last errors with which nodes and their workers have exited."""
        return list(dict.fromkeys(reversed([it for it in self.logs() if it.check == START])))

    def logs(self) -> list[Complaint]:
        self._read_logs()
        return [
            Complaint(START if event["event"] == EXITED else "the log", _text_of(event), host)
            for host in self._office.site.hosts
            for event in self._logged.get(host.name, ())
        ]

    def _read_logs(self) -> None:
        for event in self._office.world.new_log_events():
            # A busy machine can delay the event loop, which tells nothing of an accident.
            if event["level"] in ("warning", "error") and event["event"] != "loop_blocked":
                self._logged.setdefault(event["host"], []).append(event)

    async def settled_status(self, wait_s: float | None = None) -> list[Complaint]:
        """The status, as soon as it has been without problems twice, or else after ``wait_s``."""
        office = self._office
        deadline_s, passes = office.world.awake_s() + (wait_s or self.wait_s), 0
        while True:
            await asyncio.sleep(_POLL_S)
            complaints = await self.status()
            passes = 0 if complaints else passes + 1
            is_late = office.world.awake_s() > deadline_s
            if passes == 2 or is_late or not any(it.is_running for it in office.site.hosts):
                return complaints

    async def status(self) -> list[Complaint]:
        site = self._office.site
        ended = await site.run("cluster", "status", timeout_s=self.wait_s / 3)
        if not ended.stdout:
            return [Complaint(STATUS, ended.text)]
        hosts = {host.name: host for host in site.hosts}
        names = {node["id"]: node["name"] for node in ended.document["nodes"]}
        return [
            Complaint(STATUS, f"{it['message']}. {it['action']}", hosts.get(names.get(it["node"])))
            for it in ended.document["problems"]
            if it["name"] not in _CHOSEN and not _PAST.search(it["message"])
        ]

    async def log_verify(self, host: Host) -> list[Complaint]:
        ended = await self._run("log", "verify", host.data_dir, self._keys, host=host)
        return [Complaint(LOG_VERIFY, ended.text, host)] if ended.code else []

    async def node_backup(self, host: Host) -> list[Complaint]:
        """Always to the same directory. The first call is for a healthy node.

        The command exits with 1 for any records in the bucket. That counts only as a failure if it
        says something else than it has said then.
        """
        ended = await self._run("backup", host.data_dir, _backup_of(host), self._keys, host=host)
        lines = {re.sub(r"[\d.]+|shop\S+|:.* copied.*", "", it) for it in ended.text.splitlines()}
        if self._usual_lines is None:
            self._usual_lines = lines
        has_failed = ended.code and not lines <= self._usual_lines
        return [Complaint(NODE_BACKUP, ended.text, host)] if has_failed else []

    async def ends_in_backup(self, host: Host) -> dict[tuple[str, int], int]:
        return await self.ends_in(_backup_of(host), host)

    async def ends_in(self, directory: str, host: Host) -> dict[tuple[str, int], int]:
        """The end offset of each partition that has an intact log in ``directory``."""
        ended = await self._run("log", "verify", directory, self._keys, "--json", host=host)
        logs = ended.document["logs"] if ended.stdout else []
        names = {f"groups/{log['directory'].rpartition('/')[2]}": log for log in logs}
        return {
            self.partitions[name]: log["end_offset"]
            for name, log in names.items()
            if name in self.partitions and all(it["severity"] != "damage" for it in log["findings"])
        }

    async def check_objects(self) -> list[Complaint]:
        ended = await self._run("cluster", "check-objects", f"--wait={self.wait_s / 3}")
        return [Complaint(CHECK_OBJECTS, ended.text)] if ended.code else []

    async def verified_backups(self) -> dict[str, bool]:
        """Whether each backup that is listed verifies, by its id, from the oldest on."""
        verify = "cluster", "backups", self._office.backup_location, "--verify", "--json"
        ended = await self._run(*verify)
        listed = ended.document["backups"] if ended.stdout else []
        verdicts = {
            it["backup"]: not (it["damage"] or it["lacking"] or it["unchecked"]) for it in listed
        }
        if (ended.code == 0) != (bool(verdicts) and all(verdicts.values())):
            raise Violation(f"the exit code of --verify does not agree with its list: {ended}")
        return verdicts

    @property
    def _keys(self) -> str:
        return f"--keys={self._office.site.keys}"

    async def _run(self, *arguments: str, host: Host | None = None) -> Ended:
        return await paste(self._office, arguments, host)


async def paste(office: Office, arguments: tuple[str, ...], host: Host | None = None) -> Ended:
    """Run a command in a shell that knows the cluster, and on a host the settings of its node."""
    variables = {"QUORUMLOG_SERVER": ",".join(each.listen for each in office.site.hosts)}
    if host is not None:
        variables["QUORUMLOG_CONFIG"] = str(host.config_file)
    ended = await office.world.run(arguments, host, variables)
    if "this is a bug in quorumlog" in ended.stderr:
        raise Violation(f"`quorumlog {' '.join(arguments)}` fails with {ended}")
    return ended


def _text_of(event: dict[str, object]) -> str:
    said = (str(event[key]) for key in ("error", "hint", "way_out") if key in event)
    return ": ".join([str(event["event"]), *said])


def _backup_of(host: Host) -> str:
    return f"{host.data_dir}-backup"
