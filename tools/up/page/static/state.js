// Reduces the event stream to the cluster's state at a point in time. The rest of the page relies
// on this state.

import { describeEvent } from './messages.js';
import { slotCountOf, unservedSlotCount } from './nodes.js';
import { assignSlots } from './slots.js';

const LOAD_SAMPLES_MAX = 20;
const INCIDENTS_MAX = 40;
// Another fault within this time belongs to the same incident.
const INCIDENT_WINDOW_MS = 15000;
const INCIDENT_START_EVENTS = new Set([
  'fault',
  'joined',
  'moving',
  'healed',
  'ordered',
  'suspected',
  'trouble',
  'shape',
  'member',
]);

export function initialState() {
  return {
    t: 0,
    nodeTimeout: 1000,
    slotMap: [],
    nodes: new Map(),
    loadSamples: [],
    lagBytes: {},
    durablePrimaries: [],
    // Only set for a self-managing cluster.
    plan: null,
    incidents: [],
    // The primaries that have restarted without their data since the last fault.
    emptiedNodes: [],
    shownQuestions: new Map(),
  };
}

// Return a node. `fields` has at least its number `n`, `id`, `addr` and `zone`.
function withNodeDefaults(fields) {
  return {
    // The number of the node's primary, or null if it is a primary itself.
    primary: null,
    // The index of the shard's color.
    shard: undefined,
    isSyncing: false,
    // Whether the other nodes have forgotten this node.
    removed: false,

    // What was done to the node: a key of FAULT_LABELS, or null.
    fault: null,
    crashed: false,
    // Whether the node was started after a kill, and isn't in sync yet.
    isRestarting: false,

    // The primaries that suspect the node, each as { by, t }.
    failureReports: [],
    // Whether the suspicion is due to a refused connection instead of a timeout.
    unreachable: false,
    // When a majority agreed that the node has failed, or false.
    failedAt: false,
    // How many primaries could have agreed.
    voters: undefined,
    // How many failure reports or votes are a majority.
    needed: undefined,
    hasLostMajority: false,
    isFailoverBlocked: false,

    // During an election, the number of the primary that this node wants to replace.
    candidateFor: null,
    votesRequestedAt: undefined,
    // Each vote is { by, t }.
    votes: [],

    // For the latest migration to this node: its slots at the end, and how many of them move.
    targetSlotCount: undefined,
    movingSlotCount: undefined,
    // Whether that migration is the first one since the node joined.
    isNew: false,
    ...fields,
  };
}

// Return an incident: an event, and everything that followed from it.
function newIncident(event) {
  return {
    t: event.t,
    kind: event.what === 'suspected' ? 'silence' : event.what,
    n: event.n ?? event.from,
    // The lines of its log, and the sequence number of the last event that changed it.
    lines: [],
    lastSeq: undefined,
    faultyNodes: [],
    wipedNodes: undefined,
    isRemoval: false,
    hasLostShard: false,
    failedRequestCount: 0,
    requestCount: 0,

    // These are set by a failover.
    failoverMs: undefined,
    successor: undefined,
    oldPrimary: undefined,

    // When all slots were served again.
    availableAt: undefined,
    // When requests succeeded after that.
    recoveredAt: undefined,
    // When a self-managing cluster finished its repairs.
    healthyAt: undefined,
  };
}

export function applyEvent(state, event) {
  state.t = event.t;
  if (event.what === 'hello') return applyHello(state, event);
  if (event.what === 'load') return applyLoadSample(state, event);
  const incident = findOrStartIncident(state, event);
  if (incident) incident.lastSeq = event.seq;
  EVENT_HANDLERS[event.what]?.(state, event, state.nodes.get(event.n), incident);
  logEvent(state, event, incident);
  closeIncidentIfAvailable(state, event, incident);
}

function applyHello(state, event) {
  // After a reset, nothing that has happened to the nodes applies anymore.
  if (event.reset) Object.assign(state, initialState(), { t: event.t });
  state.nodeTimeout = event.timeout;
  state.isSendingRequests = event.sending;
  state.plan = event.plan ?? null;
  const previousNodes = state.nodes;
  state.nodes = new Map();
  for (const { of: primary, copying: isSyncing, ...rest } of event.nodes) {
    const previous = { ...previousNodes.get(rest.n), removed: false, crashed: false };
    state.nodes.set(rest.n, withNodeDefaults({ ...previous, ...rest, primary, isSyncing }));
  }
  state.slotMap = event.slots
    .map(([first, last, n]) => ({ first, last, n }))
    .sort((a, b) => a.first - b.first);
  for (const range of state.slotMap) state.nodes.get(range.n).shard ??= unusedShardIndex(state);
  for (const node of state.nodes.values()) {
    if (!node.primary) node.shard ??= unusedShardIndex(state);
  }
  for (const node of state.nodes.values()) node.shard ??= state.nodes.get(node.primary).shard;
}

// The nodes of a shard share a color, so the slots keep their color after a failover.
function unusedShardIndex(state) {
  const used = new Set([...state.nodes.values()].map(node => node.shard));
  let shard = 0;
  while (used.has(shard)) shard++;
  return shard;
}

function applyLoadSample(state, event) {
  state.lagBytes = event.behind ?? {};
  state.durablePrimaries = event.durable ?? [];
  state.loadSamples.push(event);
  if (state.loadSamples.length > LOAD_SAMPLES_MAX) state.loadSamples.shift();
  const incident = state.incidents.at(-1);
  if (!incident || incident.recoveredAt) return;
  incident.failedRequestCount += event.refused;
  incident.requestCount += event.ok + event.refused;
  // The incident only ends once requests succeed, even if the keys are available earlier.
  if (!incident.availableAt || event.refused || !event.ok) return;
  incident.recoveredAt = event.t;
  incident.lines.findLast(line => line.isSummary).t = event.t;
  incident.lastSeq = event.seq;
}

function belongsToIncident(state, event, incident) {
  // New nodes and suspected failures belong to the repair or scaling operation in progress.
  if (state.plan && !incident.healthyAt) {
    if (event.what === 'suspected') return true;
    if (event.what === 'joined' && incident.kind === 'shape') return true;
  }
  if (incident.availableAt) return false;
  if (event.what === 'healed') return true;
  if (event.t - incident.t > INCIDENT_WINDOW_MS) return false;
  return event.what === 'suspected' || (event.what === 'fault' && incident.kind === 'fault');
}

function findOrStartIncident(state, event) {
  const last = state.incidents.at(-1);
  if (!INCIDENT_START_EVENTS.has(event.what)) return last;
  if (last && belongsToIncident(state, event, last)) return last;
  state.incidents.push(newIncident(event));
  if (state.incidents.length > INCIDENTS_MAX) state.incidents.shift();
  return state.incidents.at(-1);
}

const EVENT_HANDLERS = {
  fault(state, event, node, incident) {
    Object.assign(node, {
      fault: event.fault,
      crashed: event.by === 'crash',
      failureReports: [],
      votes: [],
      candidateFor: null,
      failedAt: false,
      hasLostMajority: false,
    });
    state.emptiedNodes = [];
    incident.faultyNodes.push(event.n);
    if (event.fault === 'wipe') (incident.wipedNodes ??= new Set()).add(event.n);
  },
  healed(state, event, node) {
    const isSyncing = event.fault !== 'throttle' && !node.removed;
    Object.assign(node, {
      fault: null,
      crashed: false,
      failureReports: [],
      failedAt: false,
      hasLostMajority: false,
      isSyncing,
    });
    node.isRestarting ||= event.fault === 'kill';
    for (const other of state.nodes.values()) other.isFailoverBlocked = false;
  },
  suspected(state, event, node) {
    node.unreachable = Boolean(event.unreachable);
    if (!node.failureReports.some(report => report.by === event.by)) {
      node.failureReports.push({ by: event.by, t: event.t });
    }
    node.needed = event.needed;
  },
  cleared(state, event, node) {
    node.failureReports = node.failureReports.filter(report => report.by !== event.by);
    if (!event.left) node.failedAt = false;
  },
  stuck(state, event, node) {
    node.isFailoverBlocked = true;
  },
  failed(state, event, node) {
    Object.assign(node, { failedAt: event.t, voters: event.voters });
  },
  stepped(state, event, node) {
    node.hasLostMajority = true;
  },
  asks(state, event, node) {
    Object.assign(node, {
      candidateFor: event.place,
      votesRequestedAt: event.t,
      votes: [],
      needed: event.needed,
    });
  },
  vote(state, event) {
    state.nodes.get(event.to).votes.push({ by: event.by, t: event.t });
  },
  elected(state, event, node, incident) {
    Object.assign(node, { primary: null, candidateFor: null, votes: [], isSyncing: false });
    Object.assign(state.nodes.get(event.place), { primary: event.n, failureReports: [] });
    if (incident) {
      Object.assign(incident, {
        failoverMs: event.after,
        successor: event.n,
        oldPrimary: event.place,
      });
    }
  },
  slots(state, event) {
    state.slotMap = assignSlots(
      state.slotMap,
      event.ranges,
      event.to,
      event.why === 'elected' ? event.t : undefined,
    );
  },
  joined(state, event) {
    const migration = { targetSlotCount: event.total, movingSlotCount: event.total, isNew: true };
    const shard = unusedShardIndex(state);
    state.nodes.set(
      event.n,
      withNodeDefaults({
        n: event.n,
        id: event.id,
        addr: event.addr,
        zone: event.zone,
        shard,
        ...migration,
      }),
    );
  },
  left(state, event) {
    state.nodes.delete(event.n);
    for (const node of state.nodes.values()) {
      if (node.primary === event.n) node.primary = null;
    }
  },
  member(state, event, node, incident) {
    Object.assign(node, {
      removed: event.removed,
      primary: null,
      isSyncing: false,
      failedAt: false,
    });
    incident.isRemoval = event.removed;
  },
  role(state, event, node) {
    const shard = event.of === null ? unusedShardIndex(state) : state.nodes.get(event.of).shard;
    Object.assign(node, { primary: event.of, shard, isSyncing: event.of !== null });
  },
  // The number now refers to the empty replacement node, which keeps its color until it joins a
  // shard.
  renewed(state, event, node) {
    state.nodes.set(
      event.n,
      withNodeDefaults({
        n: event.n,
        id: event.id,
        addr: node.addr,
        zone: node.zone,
        shard: node.shard,
      }),
    );
  },
  step(state, event, node, incident) {
    if (incident && event.verb === 'give-up') incident.hasLostShard = true;
  },
  plan(state, event, node, incident) {
    state.plan = event;
    if (incident && event.state === 'done' && event.was !== 'done') incident.healthyAt = event.t;
  },
  sending(state, event) {
    state.isSendingRequests = event.on;
  },
  ready(state, event, node, incident) {
    if (node.isRestarting && event.restored === false && slotCountOf(state, event.n)) {
      state.emptiedNodes.push(event.n);
      if (incident) incident.hasLostShard = true;
    }
    node.isSyncing = false;
    node.isRestarting = false;
  },
  moving(state, event) {
    Object.assign(state.nodes.get(event.to), {
      targetSlotCount: slotCountOf(state, event.to) + event.total,
      movingSlotCount: event.total,
      isNew: false,
    });
  },
};

// Add the event to the incident's log. Lines with the same `mergeKey` are merged.
function logEvent(state, event, incident) {
  const line = incident && describeEvent(state, event);
  if (!line) return;
  const id = line.mergeKey ?? event.seq;
  // Show each question only once. An unreachable node and a timeout have different questions.
  const topic = event.unreachable ? 'unreachable' : (event.verb ?? event.what);
  if ((state.shownQuestions.get(topic) ?? id) !== id) {
    delete line.question;
  } else if (line.question) {
    state.shownQuestions.set(topic, id);
  }
  const existing = line.mergeKey && incident.lines.find(other => other.mergeKey === line.mergeKey);
  // The cluster may briefly appear healthy between two steps.
  if (existing && line.isLast) incident.lines.splice(incident.lines.indexOf(existing), 1);
  if (existing && !line.isLast) {
    Object.assign(existing, line);
  } else {
    incident.lines.push({ t: event.t, id: `${event.seq}`, ...line });
  }
}

function closeIncidentIfAvailable(state, event, incident) {
  if (!incident || incident.availableAt) return;
  if (!['slots', 'ready', 'renewed'].includes(event.what) || unservedSlotCount(state)) return;
  const wasDown =
    ['fault', 'silence'].includes(incident.kind) &&
    (event.why === 'elected' || incident.failedRequestCount);
  if (!wasDown) return;
  incident.availableAt = event.t;
  incident.lines.push({ t: event.t, id: `over${event.seq}`, isSummary: true });
}
