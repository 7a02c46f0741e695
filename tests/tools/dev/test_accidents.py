"""A test cluster has the same outcomes as Redis, in both directions. See `tools/dev/accidents`."""

import pytest
from attrs import evolve, fields_dict

from clustrio.node.safeguards import NO_SAFEGUARDS, Safeguards
from clustrio.tools.dev.accidents.running import ACCIDENTS, TARGETS, load_records, observe
from clustrio.tools.local import shape

from ...support.engines import REDIS_8_8, VALKEY_9_1, Engine

RECORDS = load_records()
DEPENDENCIES = [(name, each) for name in ACCIDENTS for each in ACCIDENTS[name].depends_on]


def test_every_accident_has_the_same_observations_recorded_for_all_targets() -> None:
    assert RECORDS.keys() == ACCIDENTS.keys()
    for name, record in RECORDS.items():
        assert record.keys() == set(TARGETS), name
        assert len({frozenset(each) for each in record.values()}) == 1, name


def test_exactly_the_accidents_that_differ_from_redis_give_a_reason() -> None:
    differing = {name for name, record in RECORDS.items() if record["test"] != record["redis"]}
    assert differing == {name for name, accident in ACCIDENTS.items() if accident.difference}


def test_every_safeguard_has_an_accident_that_it_changes() -> None:
    assert {safeguard for _, safeguard in DEPENDENCIES} >= fields_dict(Safeguards).keys()
    for name, _ in DEPENDENCIES:
        assert RECORDS[name]["production"] != RECORDS[name]["test"] == RECORDS[name]["redis"], name


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if accident.depends_on else pytest.mark.nightly)
        for name, accident in ACCIDENTS.items()
    ],
)
def test_accident_has_its_recorded_outcome_in_a_test_cluster(name: str) -> None:
    assert observe(ACCIDENTS[name]) == RECORDS[name]["test"]


@pytest.mark.slow
def test_paused_thread_wakes_up_like_a_paused_redis() -> None:
    name = "paused_primary_wakes_up_replaced"
    assert observe(ACCIDENTS[name], mode="threads") == RECORDS[name]["redis"]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("name", ACCIDENTS)
def test_accident_has_its_recorded_outcome_with_all_safeguards(name: str) -> None:
    assert observe(ACCIDENTS[name], like_redis=False) == RECORDS[name]["production"]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.redis_model
@pytest.mark.parametrize(
    ("target", "engine"), [("redis", REDIS_8_8), ("valkey", VALKEY_9_1)], ids=["redis", "valkey"]
)
@pytest.mark.parametrize("name", ACCIDENTS)
def test_accident_has_its_recorded_outcome_on_real_server(
    name: str, target: str, engine: Engine
) -> None:
    observations = observe(ACCIDENTS[name], server=engine.directory / engine.program)
    assert observations == RECORDS[name][target]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize(("name", "safeguard"), DEPENDENCIES)
def test_accident_notices_one_safeguard_that_is_left_on(
    name: str, safeguard: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    accident = ACCIDENTS[name]
    if safeguard in fields_dict(Safeguards):
        monkeypatch.setattr(shape, "NO_SAFEGUARDS", evolve(NO_SAFEGUARDS, **{safeguard: True}))
    else:
        options = accident.arguments.get("options", {}) | {safeguard: "yes"}
        accident = evolve(accident, arguments=accident.arguments | {"options": options})
    assert observe(accident) != RECORDS[name]["test"]
