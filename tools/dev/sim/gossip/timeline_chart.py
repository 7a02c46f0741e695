"""Draw a simulated run as a timeline of faults, node states and slot ownership.

`NodeStateSampler` records the cluster's state periodically. `render_svg` and `render_html` render
the samples.
"""

from typing import Final

from attrs import Factory, define

from clustrio.gossip.model import events
from clustrio.tools.common.timeline.canvas import Bar, Canvas, node_css_class
from clustrio.tools.common.timeline.faults import Fault, draw_faults
from clustrio.tools.common.timeline.nodes import LEGEND, STATE_STYLES
from clustrio.tools.common.timeline.page import render_legend, render_page, render_table

from .faults import InjectedFault
from .run import Run
from .world import World

SAMPLE_INTERVAL_MS: Final = 100
MAX_CHART_ROWS: Final = 60
_WIDTH: Final = 1_100
_LEFT_MARGIN: Final = 54
_MAX_EVENT_ROWS: Final = 400


@define
class StateInterval:
    """An interval during which a row's value doesn't change."""

    start_ms: int
    end_ms: int
    state_label: str


@define(eq=False)
class NodeStateSampler:
    """The recorded states of each node and the owners of each shard."""

    world: World
    state_intervals: list[list[StateInterval]] = Factory(list)
    shard_owner_intervals: list[list[StateInterval]] = Factory(list)

    def start(self) -> None:
        """Start sampling."""
        self.state_intervals = [[] for _ in self.world.processes]
        self.shard_owner_intervals = [[] for _ in range(self.world.options.primary_count)]
        self._sample(None, None)

    def _sample(self, _unused: None, _unused2: None) -> None:
        world = self.world
        for row, process in zip(self.state_intervals, world.processes, strict=True):
            if not process.is_up:
                value = "down"
            elif process.is_paused:
                value = "paused"
            elif process.myself.is_replica:
                value = "replica"
            elif not process.myself.slot_mask:
                value = "empty"
            else:
                value = "primary" if process.core.state.is_ok else "closed"
            self._extend_row(row, value)
        bounds = world.options.slot_bounds
        for row, first_slot in zip(self.shard_owner_intervals, bounds[:-1], strict=True):
            owners = [
                process.name
                for process in world.live_processes()
                if (process.myself.slot_mask >> first_slot) & 1
            ]
            self._extend_row(row, " ".join(owners))
        world.queue.push(world.queue.now + SAMPLE_INTERVAL_MS, self._sample, None, None)

    def _extend_row(self, row: list[StateInterval], value: str) -> None:
        now = self.world.queue.now
        if row and row[-1].state_label == value and row[-1].end_ms == now:
            row[-1].end_ms = now + SAMPLE_INTERVAL_MS
        else:
            row.append(StateInterval(now, now + SAMPLE_INTERVAL_MS, value))


def render_svg(sampler: NodeStateSampler, run: Run) -> str:
    """Render the run as SVG."""
    world = run.world
    canvas = Canvas(_WIDTH, _LEFT_MARGIN, max(world.queue.now, 1))
    faults = [_to_timeline_fault(fault, world.queue.now) for fault in run.faults.fault_log]
    shade = draw_faults(canvas, faults)
    canvas.add_heading("nodes: a dot is an election won, or a node that stops serving")
    for index, intervals in enumerate(sampler.state_intervals[:MAX_CHART_ROWS]):
        canvas.add_row(world.processes[index].name, [_state_bar(index, each) for each in intervals])
        _draw_gossip_event_dots(canvas, world, index)
    canvas.add_heading("who owns the slots")
    for index, intervals in enumerate(sampler.shard_owner_intervals[:MAX_CHART_ROWS]):
        canvas.add_row(
            f"shard {index + 1}", [_owner_bar(each) for each in intervals if each.state_label]
        )
    shade()
    canvas.draw_time_axis()
    return canvas.to_svg(f"Timeline. {run.outcome.headline}")


def render_html(svg: str, run: Run) -> str:
    """Return an HTML page with the timeline, the nodes' events and the run's options."""
    event_rows = [
        (f"{now / 1000:.2f} s", run.world.processes[index].name, description)
        for now, index, event in run.world.event_trace
        if (description := _describe_event(run.world, event))
    ]
    more = len(event_rows) - _MAX_EVENT_ROWS
    rest = f'<p class="quiet">and {more} more: see --trace</p>' if more > 0 else ""
    options = [line.partition(" = ") for line in run.options.display_lines()]
    body = f"""<figure><div class="pan">{svg}</div>{render_legend(LEGEND)}</figure>
<h2>What the nodes decided</h2>{render_table(event_rows[:_MAX_EVENT_ROWS])}{rest}
<details><summary>All settings of this run</summary>
{render_table((name, value) for name, _, value in options)}</details>"""
    return render_page(f"clustrio sim gossip --seed {run.options.seed}", run.outcome.headline, body)


def _describe_event(world: World, event: events.Event) -> str | None:
    """Describe an event, or return None if it shouldn't be listed."""
    match event:
        case events.NodeUnreachable(node_id):
            return f"is refused by {world.name_of(node_id)}"
        case events.NodeSuspected(node_id):
            return f"suspects that {world.name_of(node_id)} has failed"
        case events.NodeFailed(node_id, via):
            return f"considers {world.name_of(node_id)} failed ({via.value})"
        case events.VotesAsked(epoch):
            return f"asks for votes in epoch {epoch}"
        case events.VoteReceived(by, count, needed):
            return f"has the vote of {world.name_of(by)}: {count} of {needed}"
        case events.ElectionWon(epoch):
            return f"wins epoch {epoch}"
        case events.BecamePrimary(reason):
            return f"is a primary now: {reason.value}"
        case events.BecameReplica(primary, reason):
            return f"follows {world.name_of(primary)}: {reason.value}"
        case events.HealthChanged(is_ok=True):
            return "serves requests"
        case events.HealthChanged(reason=reason) if reason is not None:
            return f"stops serving: {reason.value}"
    return None


def _to_timeline_fault(fault: InjectedFault, last_ms: int) -> Fault:
    end_ms = last_ms if fault.end_ms is None else fault.end_ms
    return Fault(fault.start_ms, end_ms, (fault.description, fault.description.partition(" ")[0]))


def _state_bar(node: int, interval: StateInterval) -> Bar:
    style, height, description = STATE_STYLES[interval.state_label]
    title = f"n{node + 1}: {description}, {interval.start_ms} to {interval.end_ms} ms"
    return Bar(interval.start_ms, interval.end_ms, style or node_css_class(node), title, height)


def _owner_bar(interval: StateInterval) -> Bar:
    title = f"{interval.state_label}, {interval.start_ms} to {interval.end_ms} ms"
    has_single_owner = " " not in interval.state_label
    if has_single_owner:
        node_number = int(interval.state_label[1:])  # Nodes are named n1, n2 and so on.
        style = node_css_class(node_number - 1)
    else:
        style = "signal"
    return Bar(interval.start_ms, interval.end_ms, style, title)


def _draw_gossip_event_dots(canvas: Canvas, world: World, row: int) -> None:
    name = world.processes[row].name
    for now, index, event in world.event_trace:
        if index != row:
            continue
        if isinstance(event, events.ElectionWon):
            canvas.draw_dot(now, f"{name} won epoch {event.epoch} at {now} ms")
        elif (
            isinstance(event, events.HealthChanged) and not event.is_ok and event.reason is not None
        ):
            canvas.draw_dot(now, f"{name} stops serving: {event.reason.value}, at {now} ms")
