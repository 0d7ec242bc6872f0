"""Runs Kafka's own programs, and those in kafka_programs/, with the jars of tools/kafka.sh."""

import atexit
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

_ROOT = Path(__file__).parents[2]
_JARS = _ROOT / ".cache" / "kafka"
_NAMES = (_ROOT / "tools" / "kafka" / "sha256sums").read_text().split()[1::2]

HAS_JAVA = bool(shutil.which("java")) and all((_JARS / name).exists() for name in _NAMES)
needs_java = pytest.mark.skipif(not HAS_JAVA, reason="needs java and tools/kafka.sh")


def _needs_jars(directory):
    is_missing = not HAS_JAVA or not directory.exists()
    return pytest.mark.skipif(is_missing, reason="needs java and tools/kafka.sh")


DEBEZIUM_JARS = _ROOT / ".cache" / "debezium"
needs_debezium = _needs_jars(DEBEZIUM_JARS)
FLINK_JARS = _ROOT / ".cache" / "flink"
needs_flink = _needs_jars(FLINK_JARS)
MIRRORMAKER_JARS = _ROOT / ".cache" / "mirrormaker"
needs_mirrormaker = _needs_jars(MIRRORMAKER_JARS)

# These options shorten the start, which is most of the time of a test.
_JAVA = ("java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")


def java(main, *arguments, classes=None, log_level="WARN", jars=_JARS):
    """The command for a class of Kafka, or for one in ``classes``, which come before Kafka's."""
    path = f"{jars}/*" if classes is None else f"{classes}:{jars}/*"
    return [*_JAVA, f"-Dlog4j2.level={log_level}", "-cp", path, main, *map(str, arguments)]


def tool(cluster, name, *arguments):
    main = f"org.apache.kafka.tools.{name}"
    return java(main, "--bootstrap-server", cluster.kafka_servers, *arguments)


def properties(path, settings):
    path.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    return path


@cache
def compiled_programs():
    """Return a directory with the classes of kafka_programs/. A process compiles them once."""
    classes = Path(tempfile.mkdtemp(prefix="kafka-programs-"))
    atexit.register(shutil.rmtree, classes)
    # Debian's JRE has the compiler's module, but not the command javac.
    compiler = [*_JAVA, "--module", "jdk.compiler/com.sun.tools.javac.Main", "-proc:none"]
    jars = ":".join(str(_JARS / name) for name in _NAMES)
    sources = Path(__file__).with_name("kafka_programs")
    output_of([*compiler, "-cp", jars, "-d", classes, *sources.glob("*.java")])
    shutil.copytree(sources / "META-INF", classes / "META-INF")
    return classes


def output_of(command):
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@contextmanager
def running(command, output=None, errors=None):
    """Yields the process, and kills it at the end. The files are for its stdout and stderr."""
    with subprocess.Popen(command, stdout=output, stderr=errors) as process:
        try:
            yield process
        finally:
            process.kill()
