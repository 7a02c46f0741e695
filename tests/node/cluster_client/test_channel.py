"""Tests for the client's Channel, which encodes commands and parses replies and push messages."""

import hiredis
import pytest

from clustrio.node.cluster_client.channel import Channel, PipelineReplies, Push, encode


def test_client_encodes_commands_as_resp_arrays() -> None:
    assert encode(["SET", "k", 1], [b"GET", "k"]) == (
        b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\n1\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"
    )


def test_client_channel_matches_replies_to_pipelines_when_fed_byte_by_byte() -> None:
    channel = Channel()
    first, _ = channel.encode_pipeline(["GET", "a"], ["GET", "b"])
    second, _ = channel.encode_pipeline(["EXISTS", "a"])
    data = b"$1\r\n1\r\n_\r\n>2\r\n+invalidate\r\n*1\r\n$1\r\na\r\n#f\r\n"
    events = [event for byte in data for event in channel.receive(bytes([byte]))]
    assert events == [
        PipelineReplies(first, [b"1", None]),
        Push([b"invalidate", [b"a"]]),
        PipelineReplies(second, [False]),
    ]


def test_client_channel_treats_subscribe_push_as_reply_to_subscribe() -> None:
    channel = Channel()
    first, _ = channel.encode_pipeline(["SUBSCRIBE", "news"])
    second, _ = channel.encode_pipeline(["PING"])
    message = b">3\r\n+message\r\n+news\r\n+hello\r\n"
    assert [*channel.receive(b">3\r\n+subscribe\r\n+news\r\n:1\r\n" + message + b"+PONG\r\n")] == [
        PipelineReplies(first, [[b"subscribe", b"news", 1]]),
        Push([b"message", b"news", b"hello"]),
        PipelineReplies(second, [b"PONG"]),
    ]


def test_client_channel_send_raises_for_unencodable_argument() -> None:
    channel = Channel()
    with pytest.raises(UnicodeEncodeError):
        channel.encode_pipeline(["GET", "\ud800"])


def test_client_channel_returns_error_reply_instead_of_raising() -> None:
    channel = Channel()
    channel.encode_pipeline(["GET"])
    (answer,) = channel.receive(b"-ERR no\r\n")
    assert isinstance(answer, PipelineReplies)
    assert isinstance(answer.replies[0], hiredis.ReplyError)


@pytest.mark.parametrize("data", [b"hello\r\n", b"+OK\r\n+OK\r\n", b"%1\r\n*1\r\n+a\r\n:1\r\n"])
def test_client_channel_raises_protocol_error_on_invalid_or_unexpected_reply(data: bytes) -> None:
    channel = Channel()
    channel.encode_pipeline(["PING"])
    with pytest.raises(hiredis.ProtocolError):
        list(channel.receive(data))
