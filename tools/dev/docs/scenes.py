"""Embeds the simulator in pages that contain a marker such as `<!-- simulator: move -->`."""

import json
import re
from collections.abc import Mapping
from typing import Final

from .simulator.build import record_scene

#: For each scene: the simulator's link parameters and the caption.
_SCENE_LINKS_AND_CAPTIONS: Final[Mapping[str, tuple[str, str]]] = {
    "calm": ("scene=calm", "Select a node and inject a fault."),
    "failover": ("scene=failover", "Node 1 is killed."),
    "partition": ("scene=partition", "A network partition isolates node 2."),
    "move": ("scene=move", "Slots move from node 1 to node 2."),
    "stampede": ("lesson=stampede", "A lease works like this lock."),
    "durable": ("lesson=durable", "Both clusters get the same writes and the same failure."),
}
_SCENE_MARKER_PATTERN: Final = re.compile(r"^<!-- simulator: (\w+) -->$", re.MULTILINE)
_KILL_PRIMARY_AT_MS: Final = 3_000
#: The steps that `failover.js` draws.
_FAILOVER_STEPS: Final = ["suspected", "suspected", "asks", "vote", "vote"]


def embed_scenes(text: str, depth: int) -> str:
    """Replace scene markers with placeholders for `site.js`. `depth` is the page's nesting."""

    def place(found: re.Match[str]) -> str:
        link, caption = _SCENE_LINKS_AND_CAPTIONS[found[1]]
        source = "../" * depth + "simulator/index.html"
        return (
            f'<div class="simulator" data-src="{source}" data-link="{link}"><p>{caption}</p></div>'
        )

    return _SCENE_MARKER_PATTERN.sub(place, text)


def failover_steps_script() -> str:
    """Return a script that lists each failover's steps, with their times and nodes."""
    steps = {}
    for killed_node in (1, 2, 3):
        events = record_scene([[_KILL_PRIMARY_AT_MS, "kill", killed_node, {}]])["events"]
        steps[killed_node] = [
            (event["what"], event["t"] - _KILL_PRIMARY_AT_MS, event.get("by") or event["n"])
            for event in events
            if event["what"] in _FAILOVER_STEPS
        ]
        if [what for what, _, _ in steps[killed_node]] != _FAILOVER_STEPS:
            raise SystemExit(
                f"docs/assets/failover.js cannot draw this failover: {steps[killed_node]}"
            )
    return f"const FAILOVER_EVENTS = {json.dumps(steps)};\n"
