"""Every interface offers every fault under the same name, unless its declaration says why not."""

import inspect
from typing import Final

import pytest

from clustrio import LocalCluster, Server
from clustrio.tools.__main__ import SUBCOMMANDS
from clustrio.tools.chaos.plan import BadPlanError, plan_from_dict
from clustrio.tools.local import fault_kinds
from clustrio.tools.local.attached import AttachedCluster
from clustrio.tools.local.fault_kinds import FAULT_KINDS, INTERFACES, faults_of
from clustrio.tools.up.control import cli

CLASSES: Final[dict[str, type]] = {
    fault_kinds.SERVER: Server,
    fault_kinds.CLUSTER: LocalCluster,
    fault_kinds.ATTACHED: AttachedCluster,
}
#: What only the process that runs a cluster can do.
ONLY_FOR_OWNER: Final = {"attach", "remove_node", "start"}


def public_methods(cls: type) -> dict[str, inspect.Signature]:
    return {
        name: inspect.signature(method)
        for name, method in inspect.getmembers(cls, inspect.isfunction)
        if not name.startswith("_")
    }


def is_offered(interface: str, name: str) -> bool:
    if interface in CLASSES:
        return name in public_methods(CLASSES[interface])
    if interface == fault_kinds.SHELL:
        return name.replace("_", "-") in SUBCOMMANDS
    with pytest.raises(BadPlanError, match=r"not one of|is missing") as failure:
        plan_from_dict({"name": "plan", "fault": [{"kind": name}]})
    return "is missing" in str(failure.value)


@pytest.mark.parametrize("interface", INTERFACES)
def test_interface_only_omits_faults_for_a_stated_reason(interface: str) -> None:
    assert {name for name in FAULT_KINDS if is_offered(interface, name)} == {*faults_of(interface)}
    assert all(kind.missing_from.get(interface) != "" for kind in FAULT_KINDS.values())


@pytest.mark.parametrize("cls", CLASSES.values())
def test_every_method_that_returns_a_fault_is_declared(cls: type) -> None:
    methods = public_methods(cls)
    faults = {name for name in methods if "Fault" in str(methods[name].return_annotation)}
    assert "kill" in faults
    assert faults <= FAULT_KINDS.keys()


def test_attached_cluster_has_the_methods_and_parameters_of_a_local_cluster() -> None:
    local = public_methods(LocalCluster)
    attached = public_methods(AttachedCluster)
    assert local.keys() - attached.keys() == ONLY_FOR_OWNER
    for name in local.keys() - ONLY_FOR_OWNER - {"restart"}:
        assert [*local[name].parameters] == [*attached[name].parameters], name


@pytest.mark.parametrize(
    "name", [name for name in faults_of(fault_kinds.SHELL) if name != "failover"]
)
def test_shell_options_are_the_parameters_of_the_method(name: str) -> None:
    parameters = public_methods(AttachedCluster)[name].parameters
    usage = cli.make_parser(name.replace("_", "-")).format_help()
    for setting, default in FAULT_KINDS[name].settings.items():
        assert f"--{setting.replace('_', '-')}" in usage
        assert parameters[setting].default == (None if default == "" else default)
