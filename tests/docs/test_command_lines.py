"""Each command and flag that the project names exists, and accepts the values that are shown."""

import pytest

from docs.command_lines import faults_in, may_name_commands
from docs.examples import ROOT
from docs.texts import files, texts_of

NOT_OURS = {
    "docs/guides/django.md": ["--no-migrations"],  # pytest-django
    "docs/guides/http.md": ["--data-binary"],  # curl
    "docs/guides/processes.md": ["--preload", "--enable-threads", "--lazy-apps"],  # web servers
    "docs/internals/testing.md": ["--no-skips", "--eager-tasks"],  # pytest
    "docs/operations/deployment.md": ["--set", "--user"],  # Helm, Docker
    "deploy/helm/quorumlog/templates/NOTES.txt": ["--reuse-values", "--set"],  # Helm
    "docs/operations/security.md": ["permissions are on"],  # a line of output
    "log/segments/cipher.py": ["segment v1"],
    "src/quorumlog/cli/topic.py": ["--bootstrap-server"],  # kafka-transactions
    "src/quorumlog/server/http/console/static/views/partitions.js": [
        "--bootstrap-server"
    ],  # the same
    "src/quorumlog/_base/runtime/affinity.py": ["--worker-class", "--pool"],  # gunicorn, Celery
    "src/quorumlog/testing/plugin.py": ["--quorumlog-data"],  # pytest
}
"""What only looks like a command or a flag of quorumlog. The flags of another program need no entry
if its name comes before them, as in `helm install --wait`."""


def faults_of(name, source):
    if not may_name_commands(source):
        return []
    texts = texts_of(name, source)
    return [f"{name}:{text.line}: {fault}" for text in texts for fault in faults_in(text)]


def test_the_parser_accepts_every_command_line_and_flag():
    faults = []
    for path in files():
        name = path.relative_to(ROOT).as_posix()
        for fault in faults_of(name, path.read_text("utf-8")):
            exceptions = NOT_OURS.get(name, [])
            if not any(fault.endswith(f" {it}") or f"`{it}`" in fault for it in exceptions):
                faults.append(fault)
    assert not faults, "\n".join(faults)


def test_all_kinds_of_files_are_read():
    assert {path.relative_to(ROOT).as_posix() for path in files()} >= {
        "README.md",
        "CHANGELOG.md",
        "docs/operations/object-storage.md",
        "examples/shop/README.md",
        "monitoring/alerts.yml",
        "deploy/compose.yaml",
        "deploy/systemd/quorumlog.service",
        "src/quorumlog/cli/serve.py",
        "src/quorumlog/server/http/console/static/views/topics.js",
        "log/opening/recovery.py",
    }


PLACES = [
    ("page.md", "<!-- not run: why -->\n```sh\nA=b quorumlog {0} \\\n  {1} | head\n```\n"),
    ("page.md", "```console\n$ seq 3 | quorumlog {0} {1} > out  # a comment\noutput\n```\n"),
    ("page.md", "<!-- before: quorumlog {0} {1} -->\n"),
    ("page.md", "| then | run `quorumlog {0} {1}`. |\n"),
    ("page.md", "Then `{0} {1}` helps.\n"),
    ("module.py", 'raise Error(f"{{name}} is wrong: run `quorumlog {0} "\n  "{1}`")\n'),
    ("module.py", 'print("see `quorumlog {0} " + "{1} --server " + address + "`")\n'),
    ("module.py", 'log.warning("event", advice=f"to go on, run quorumlog {0} {1}")\n'),
    ("module.py", 'def command():\n    """As ``quorumlog {0}\n    {1}`` does."""\n'),
    ("view.js", "empty(`quorumlog {0} {1} --server ${{address}}`);\n"),
    ("view.js", 'empty("quorumlog {0} " +\n  "{1}");\n'),
    ("alerts.yml", '  description: "See `quorumlog {0} {1}`."\n'),
    ("pod.yaml", "  command: [quorumlog, {0}, {1}]\n"),
    ("pod.yaml", "  args:\n    - quorumlog\n    - {0}\n    - {1}\n"),
    ("node.service", "ExecStart=/opt/quorumlog/bin/quorumlog {0} {1}\n"),
]


@pytest.mark.parametrize(("name", "template"), PLACES)
def test_a_wrong_command_flag_or_value_is_noticed_in_each_place(name, template):
    def faults(command, rest):
        return " ".join(faults_of(name, template.format(command, rest)))

    assert faults("topic create", "orders --cleanup compact") == ""
    assert "No such command" in faults("topic make", "orders")
    assert "No such option" in faults("topic create", "orders --rack a")
    assert "'shred' is not one of" in faults("topic create", "orders --cleanup shred")
    assert "not a valid integer" in faults("topic create", "orders --partitions many")
    assert "unexpected arguments" in faults("topic create", "orders 3")
    assert "Missing option '--partition'" in faults("topic trim", "orders --before 5")


@pytest.mark.parametrize(
    ("sentence", "fault"),
    [
        ("Start all nodes with the same --object-store.", "no command has --object-store"),
        ("Pass `--object-store LOCATION`.", "no command has --object-store"),
        ("Pass `--cleanup shred`.", "no command accepts --cleanup shred"),
        ("Run `serve --http-api maybe`.", "'maybe' is not one of"),
        ("Run `consume orders --since yesterday`.", "is not a time"),
        ("Run `quorumlog topics`.", "No such command"),
        ("Run `quorumlog --json topic list`.", "No such option"),
    ],
)
def test_a_wrong_mention_is_noticed(sentence, fault):
    (found,) = faults_of("page.md", sentence)
    assert fault in found


def test_the_flags_of_other_programs_and_parts_of_commands_are_no_faults():
    page = "Use `helm install --wait`, `topic trim`, `topic restore --at` or `--key-index on|off`."
    assert faults_of("page.md", page) == []
