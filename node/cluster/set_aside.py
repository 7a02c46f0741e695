"""Saves keys that may exist nowhere else, before a node discards them."""

from collections.abc import Callable

from ..dispatch.context import NodeContext


def set_aside_keys(context: NodeContext, reason: str, save: Callable[[], str]) -> OSError | None:
    """Call `save`, unless `cluster-set-aside` is `no`, and tell the operator what happened.

    `reason` completes "because ..." in the log, and `save` returns the path of the new file. If it
    fails, this returns the error, and the caller must keep the keys.
    """
    log = context.log
    text = f"This node must discard keys because {reason}, but no other node is known to have them."
    if not context.config.cluster_set_aside:
        log.warning(f"{text} They were discarded, because cluster-set-aside is no.")
        return None
    try:
        path = save()
    except OSError as failure:
        log.warning(f"{text} It keeps them, because it cannot save them: {failure.strerror}.")
        return failure
    log.warning(
        f"{text} They were set aside in {path} in its data directory. List them with "
        "'clustrio dump FILE'. To add the keys that the cluster doesn't have, run 'clustrio "
        "cluster restore HOST:PORT FILE --skip-existing'. Delete the file when you are done."
    )
    return None
