"""The format of the events that the live page and `GET /events` receive."""

import re

#: `t` is the time in milliseconds, and `what` is the kind of event, on which other fields depend.
Event = dict[str, object]


def make_event(t: float, what: str, **fields: object) -> Event:
    return {"t": round(t, 1), "what": what, **fields}


def unhyphenate_node_names(text: str) -> str:
    """Rewrite "node-3" as "node 3", to match the wording of other events."""
    return re.sub(r"\bnode-(?=\d+\b)", "node ", text)
