"""A node consents to one step at a time."""

from clustrio.node.planner.protocol.consent import ConsentPromise


def test_planner_consent_is_exclusive_until_released_or_expired() -> None:
    promise = ConsentPromise()
    assert [promise.try_grant(actor, now, 100) for actor, now in (("a", 0), ("b", 99))] == [
        True,
        False,
    ]
    promise.release("b")
    assert [promise.try_grant(actor, now, 100) for actor, now in (("b", 99), ("b", 100))] == [
        False,
        True,
    ]
    promise.release("b")
    assert promise.try_grant("a", 101, 100)
