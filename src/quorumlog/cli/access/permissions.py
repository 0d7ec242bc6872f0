"""``quorumlog permissions`` and ``quorumlog can-i``.

A *rule* allows or denies one operation on one resource to a principal. ``allow``, ``deny`` and
``remove`` take the same arguments: operations and resources, or a role such as ``--producer``,
which the command expands to the rules that such a program needs.
"""

from collections.abc import Callable
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

import click

from quorumlog.cli.access.tokens import change
from quorumlog.cli.connect import CliContext, Command, client_options, pass_context, with_client
from quorumlog.cli.output import print_json, print_line, print_table

if TYPE_CHECKING:
    from quorumlog._shared.permissions.rules import Rule
    from quorumlog._shared.permissions.subjects import SubjectRule

_RULE_PARAMETERS: tuple[Callable[[Any], Any], ...] = (
    click.argument("principal"),
    click.argument("operations", required=False),
    click.argument("resources", nargs=-1),
    click.option("--producer", metavar="TOPIC", help="Shorthand for producing to TOPIC."),
    click.option(
        "--consumer",
        metavar="TOPIC",
        help="Shorthand for consuming TOPIC, including the group or checkpoint --group.",
    ),
    click.option(
        "--worker",
        metavar="TOPIC",
        help="Shorthand for consuming TOPIC in the queue --group.",
    ),
    click.option("--group", metavar="GROUP", help="The group for --consumer or --worker."),
    click.option("--operator", is_flag=True, help="Shorthand for all permissions."),
)


def _rule_parameters(command: Command) -> Command:
    command = client_options(pass_context(command))  # type: ignore[assignment]
    for parameter in reversed(_RULE_PARAMETERS):
        command = parameter(command)
    return command


def _rules_of(effect: str, principal: str, **given: Any) -> "list[Rule]":
    """Return the rules that the arguments of a command name, each once. Raises UsageError."""
    from quorumlog._shared.permissions.rules import Rule

    operations = given["operations"]
    resources = given["resources"]
    group = given["group"]
    if operations is not None and not resources:
        raise click.UsageError("name a resource after the operations, such as topic:orders")
    if group is not None and given["consumer"] is None and given["worker"] is None:
        raise click.UsageError("--group needs --consumer or --worker")
    rules = [
        Rule(principal, operation, resource)
        for resource in resources
        for operation in operations.split(",")
    ]
    if given["producer"] is not None:
        rules += Rule.producer(principal, given["producer"])
    if given["consumer"] is not None:
        rules += Rule.consumer(principal, given["consumer"], group)
    if given["worker"] is not None:
        if group is None:
            raise click.UsageError("--worker needs --group")
        rules += Rule.worker(principal, given["worker"], group)
    if given["operator"]:
        rules += Rule.operator(principal)
    if not rules:
        raise click.UsageError(
            "name operations and resources, or use --producer, --consumer, --worker or --operator"
        )
    return [replace(rule, effect=effect) for rule in dict.fromkeys(rules)]


def _change_rules(context: CliContext, verb: str, rules: "list[Rule]") -> None:
    _, nodes = change(context, lambda api: (api.add if verb == "added" else api.remove)(*rules))
    if context.json:
        print_json({verb: [asdict(rule) for rule in rules], **nodes})
        return
    for rule in rules:
        print_line(f"{verb}: {rule}")


@click.group()
def permissions() -> None:
    """Manage access control rules (ACLs), and turn them on."""


@permissions.command()
@_rule_parameters
def allow(context: CliContext, **given: Any) -> None:
    """Allow PRINCIPAL to perform OPERATIONS on RESOURCES.

    OPERATIONS are separated by commas: describe, read, write, create, manage, grant, or all. A
    resource is topic:NAME, group:NAME, table:NAME, transactional-id:NAME or cluster. A name that
    ends with * is a prefix. The principal * is every principal but anonymous.
    """
    _change_rules(context, "added", _rules_of("allow", **given))


@permissions.command()
@_rule_parameters
def deny(context: CliContext, **given: Any) -> None:
    """Deny PRINCIPAL the OPERATIONS on RESOURCES.

    This overrides any rule that allows them. The arguments are the same as for `allow`. The
    principal * includes anonymous.
    """
    _change_rules(context, "added", _rules_of("deny", **given))


@permissions.command()
@click.option("--deny", "denies", is_flag=True, help="Remove deny rules instead.")
@_rule_parameters
def remove(context: CliContext, denies: bool, **given: Any) -> None:
    """Remove the rules that `allow` added with the same arguments."""
    _change_rules(context, "removed", _rules_of("deny" if denies else "allow", **given))


@permissions.command("list")
@click.option("--principal", metavar="NAME", help="Show only the rules for NAME and for *.")
@client_options
@pass_context
def list_rules(context: CliContext, principal: str | None) -> None:
    """Show whether permissions are on, and all rules."""
    info = with_client(context, lambda client: client.permissions.describe())
    rules = [rule for rule in info.rules if principal is None or rule.principal in (principal, "*")]
    if context.json:
        print_json({"enabled": info.enabled, "rules": [asdict(rule) for rule in rules]})
        return
    print(_state(info.enabled))
    print_table(
        ["EFFECT", "PRINCIPAL", "OPERATION", "RESOURCE"],
        [[rule.effect, rule.principal, rule.operation, rule.resource] for rule in rules],
    )


@permissions.command()
@click.option(
    "--rule",
    "pairs",
    nargs=2,
    multiple=True,
    metavar="PATTERN PRINCIPAL",
    help="Replace all subject rules, for example by 'CN=*,O=Example' '$1'. Repeatable: the first "
    "rule that matches counts.",
)
@click.option("--clear", is_flag=True, help="Remove all subject rules.")
@client_options
@pass_context
def subjects(context: CliContext, pairs: tuple[tuple[str, str], ...], clear: bool) -> None:
    """Show or set the rules that map certificates to principals.

    Without rules, the principal is the common name. With rules, a certificate that matches none of
    them is refused.
    """
    from quorumlog._shared.permissions.subjects import SubjectRule

    if pairs and clear:
        raise click.UsageError("use --rule or --clear, not both")
    rules = tuple(SubjectRule(*pair) for pair in pairs)
    nodes: dict[str, Any] = {}
    if pairs or clear:
        _, nodes = change(context, lambda api: api.set_subject_rules(*rules))
    else:
        rules = with_client(context, lambda client: client.permissions.describe()).subject_rules
    if context.json:
        print_json({"subject_rules": [asdict(rule) for rule in rules], **nodes})
    else:
        _print_subjects(rules)


def _print_subjects(rules: "tuple[SubjectRule, ...]") -> None:
    if rules:
        print_table(["PATTERN", "PRINCIPAL"], [[rule.pattern, rule.principal] for rule in rules])
    else:
        print("the principal of a certificate is its common name")


@permissions.command()
@client_options
@pass_context
def enable(context: CliContext) -> None:
    """Turn permissions on: only what a rule allows is permitted."""
    _print_state(context, True, change(context, lambda api: api.enable())[1])


@permissions.command()
@client_options
@pass_context
def disable(context: CliContext) -> None:
    """Turn permissions off. Tokens and rules are kept."""
    _print_state(context, False, change(context, lambda api: api.disable())[1])


def _print_state(context: CliContext, is_on: bool, nodes: dict[str, Any]) -> None:
    if context.json:
        print_json({"enabled": is_on, **nodes})
    else:
        print(_state(is_on))


def _state(is_on: bool) -> str:
    return f"permissions are {'on' if is_on else 'off'}"


@click.command("can-i")
@click.argument("operation")
@click.argument("resource")
@click.option(
    "--as",
    "principal",
    metavar="PRINCIPAL",
    help="Ask what the rules allow PRINCIPAL, even while permissions are off.",
)
@client_options
@pass_context
def can_i(context: CliContext, operation: str, resource: str, principal: str | None) -> int:
    """Check whether this client has a permission.

    For example: `read topic:orders`. Exits with 0 if it is allowed, and with 1 otherwise.
    """
    (decision,) = with_client(
        context,
        lambda client: client.permissions.decide([(operation, resource)], principal=principal),
    )
    if context.json:
        print_json(asdict(decision))
    else:
        print_line(f"{'yes' if decision else 'no'}, because {decision.reason}")
    return 0 if decision else 1
