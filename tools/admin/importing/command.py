"""Run `--follow`, `--finish` or `--verify` with the options of `clustrio cluster import`."""

import argparse
import getpass
import sys

from attrs import evolve

from ....node.platforms import detaching
from ....slots.address import Address
from ...common.urls import parse_url
from ..connection import ConnectionOptions, password_from_environment
from ..failures import AdminError, ClassifiedAdminError, UsageError
from ..options import parse_connection_options, seed_address, tls_settings
from ..screen import CommandOutput, CommandResult, format_count
from .comparing import verify
from .cutover import Cutover, disconnect_followers
from .endpoint import ImportEndpoint
from .errors import TransientImportError, unreachable_error
from .follower import follow
from .omissions import uncopied_state_warnings
from .planning import plan_import


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    _check_usage(options)
    try:
        with (
            detaching.interrupted_by_stop_requests(),
            ImportEndpoint(
                "target", seed_address(options), parse_connection_options(options)
            ) as target,
        ):
            if options.finish:
                return _run_cutover(target, options, screen)
            with ImportEndpoint("source", *parse_source(options)) as source:
                if options.follow:
                    return _run_follower(source, target, options, screen)
                return verify(source, target, screen)
    except TransientImportError as failure:
        raise unreachable_error(failure) from None
    except KeyboardInterrupt:
        raise ClassifiedAdminError(
            "interrupted", "the command was interrupted", "run it again to continue"
        ) from None


def _check_usage(options: argparse.Namespace) -> None:
    if options.finish:
        if options.source or options.follow or options.verify or options.replace:
            raise UsageError(
                "--finish can't be combined with --from, --follow, --verify or --replace"
            )
    elif options.force:
        raise UsageError("--force requires --finish")
    elif not options.source:
        raise UsageError("--follow and --verify require --from")
    elif options.replace and not options.follow:
        raise UsageError("--verify changes nothing, so --replace requires --follow")
    if options.from_db is not None:
        raise UsageError("--follow, --finish and --verify cover all databases: remove --from-db")


def parse_source(options: argparse.Namespace) -> tuple[Address, ConnectionOptions]:
    """Return the address and the credentials of the source."""
    url = parse_url(options.source)
    if url.database:
        raise UsageError("remove the database from the source's URL; see --from-db")
    user = options.from_user or url.user
    password = source_password(options, url.password)
    # --sni names the target, so verify the source against its own hostname instead.
    # With --cacert, no name would be verified unless we specify one.
    name = url.address.host if options.sni and options.cacert else None
    tls = evolve(tls_settings(options), server_name=name) if url.uses_tls else None
    access = ConnectionOptions(user, password, tls, options.connect_timeout, password is not None)
    return url.address, access


def source_password(options: argparse.Namespace, from_url: str | None = None) -> str | None:
    """Return the source's password from a prompt, the command line or the environment."""
    if options.from_askpass:
        return getpass.getpass("Password of the source: ", sys.stderr)
    password: str | None = from_url if options.from_pass is None else options.from_pass
    if password is not None:
        return password
    return password_from_environment("CLUSTRIO_SOURCE_PASSWORD_FILE", "CLUSTRIO_SOURCE_PASSWORD")


def _confirm(screen: CommandOutput, question: str, kind: str, options: argparse.Namespace) -> None:
    try:
        screen.confirm(question, assume_yes=options.yes)
    except AdminError as failure:
        raise ClassifiedAdminError(kind, failure.text, failure.hint) from None


def _run_follower(
    source: ImportEndpoint,
    target: ImportEndpoint,
    options: argparse.Namespace,
    screen: CommandOutput,
) -> CommandResult:
    plan = plan_import(source, target, should_replace=options.replace)
    screen.print_result(
        f"{format_count(plan.source_key_count, 'key')} will be copied from {source.seed}"
    )
    for warning in uncopied_state_warnings(source, target):
        screen.warn(warning)
    loses_data = options.replace and plan.target_contents
    if loses_data:
        screen.print_result(f"the target's {plan.target_contents} will be replaced", "yellow")
    if options.dry_run:
        return CommandResult.ok({"dry_run": True, "source_keys": plan.source_key_count})
    if loses_data:
        _confirm(screen, f"replace all data in {target.seed}?", "not-empty", options)
    follow(source, target, plan, screen, should_verify=options.verify)
    screen.print_result("The import is complete.", "green")
    return CommandResult.ok()


def _run_cutover(
    target: ImportEndpoint, options: argparse.Namespace, screen: CommandOutput
) -> CommandResult:
    cutover = Cutover(target, screen, options.timeout)
    cutover.connect()
    try:
        cutover.require_active_import()
    except ClassifiedAdminError:
        if options.force and not options.dry_run:
            # An earlier --force may have been interrupted after it deleted the marker.
            disconnect_followers(target)
        raise
    if options.dry_run:
        screen.print_result(f"the import into {target.seed} would be finished")
        return CommandResult.ok({"dry_run": True, "forced": options.force})
    if options.force:
        _confirm(screen, "end the import without the source's latest writes?", "refused", options)
    return cutover.run(is_forced=options.force)
