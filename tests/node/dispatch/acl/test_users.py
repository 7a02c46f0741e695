"""ACL users: authentication, user-level rules and ACL files."""

import pytest

from clustrio.node.dispatch.acl.userfile import UserFileError, format_users, parse_users_untrusted
from clustrio.node.dispatch.acl.users import User, make_default_user, merge_selector_args


def user_with_rules(rules: str) -> User:
    tokens = merge_selector_args([token.encode() for token in rules.split()])
    return User(b"alice", all_channels_by_default=False).copy_with_rules(
        tokens, all_channels_by_default=False
    )


def test_acl_user_accepts_login_only_if_enabled_and_password_matches() -> None:
    assert user_with_rules("on >secret").accepts_password(b"secret")
    assert not user_with_rules("on >secret").accepts_password(b"")
    assert not user_with_rules("off >secret").accepts_password(b"secret")
    assert user_with_rules("on nopass").accepts_password(b"whatever")
    assert not user_with_rules("off nopass").accepts_password(b"whatever")
    assert not user_with_rules("on").accepts_password(b"")


def test_default_acl_user_is_unrestricted() -> None:
    default = make_default_user()
    assert default.describe() == b"on nopass sanitize-payload ~* &* +@all"
    assert default.is_unrestricted
    assert not user_with_rules("+@all ~*").is_unrestricted
    assert user_with_rules("(+@all ~* &*)").is_unrestricted


# --- files -----------------------------------------------------------------------------------


def parse_acl_file(text: bytes) -> dict[bytes, User]:
    return parse_users_untrusted(text, b"users.acl", all_channels_by_default=False)


def test_acl_file_comments_are_ignored() -> None:
    assert list(parse_acl_file(b"# The team\n  #user eve on\nuser bob\n")) == [b"bob"]


def test_acl_file_round_trips_through_read_and_write() -> None:
    text = b"\n  user alice on  >secret ~a (+get ~b) \r\n\nuser bob\n"
    users = parse_acl_file(text)
    assert [*users] == [b"alice", b"bob"]
    written = format_users(users.values())
    assert written.splitlines()[1] == b"user bob off sanitize-payload resetchannels -@all"
    assert format_users(parse_acl_file(written).values()) == written


@pytest.mark.parametrize(
    ("text", "mistakes"),
    [
        (b"a comment", b"users.acl:1 should start with user keyword followed by the username. "),
        (b"\nuser", b"users.acl:2 should start with user keyword followed by the username. "),
        (b"user a\x0bb", b"'users.acl:1: username 'a\x0bb' contains invalid characters. "),
        (b"user a\nuser a", b"WARNING: Duplicate user 'a' found on line 2. "),
        (b"user a (+get", b"users.acl:1: Unmatched parenthesis in selector definition."),
        (
            b"user a +nosuch +other",
            b"users.acl:1: Error in applying operation '+nosuch': Unknown command or category "
            b"name in ACL. users.acl:1: Error in applying operation '+other': Unknown command or "
            b"category name in ACL. ",
        ),
        (
            b"user a #secret foo\nuser b bar",
            b"users.acl:1: The password hash must be exactly 64 "
            b"characters and contain only lowercase hexadecimal characters. "
            b"users.acl:2: Syntax error. ",
        ),
    ],
)
def test_invalid_acl_file_is_rejected_with_its_errors_listed(text: bytes, mistakes: bytes) -> None:
    with pytest.raises(UserFileError) as failure:
        parse_acl_file(text)
    assert failure.value.text == mistakes + (
        b"WARNING: ACL errors detected, no change to the previously active ACL rules was performed"
    )
