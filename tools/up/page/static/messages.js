// The description of each event, with an optional follow-up question and its answer. All text that
// depends on the cluster is kept here, so that it can be translated in one place.

import { inSyncReplicasOf, slotCountOf } from './nodes.js';
import { SLOT_COUNT } from './slots.js';

const numberFormat = new Intl.NumberFormat('en');
export const formatNumber = n => numberFormat.format(Math.round(n));
export const formatSeconds = ms => `${(ms / 1000).toFixed(2)}\u00a0s`;
export const capitalize = text => text[0].toUpperCase() + text.slice(1);
export const escapeHtml = text => String(text).replace(/[&<>"']/g, c => `&#${c.charCodeAt(0)};`);

export function formatClock(ms) {
  const seconds = Math.max(0, ms) / 1000;
  const remainder = Math.floor((seconds % 60) * 100) / 100;
  return `${Math.floor(seconds / 60)}:${remainder.toFixed(2).padStart(5, '0')}`;
}

export const sortNumbers = nodeNumbers => nodeNumbers.toSorted((a, b) => a - b);
export const formatCount = (n, noun) => `${formatNumber(n)} ${noun}${n === 1 ? '' : 's'}`;

export function formatNodeList(nodeNumbers) {
  const [first, second] = nodeNumbers;
  const count = nodeNumbers.length;
  if (count === 1) return `node ${first}`;
  if (count > 4) return `nodes ${first}, ${second} and ${count - 2} others`;
  return `nodes ${nodeNumbers.slice(0, -1).join(', ')} and ${nodeNumbers.at(-1)}`;
}

const FRACTION_NAMES = {
  17: 'a sixth',
  20: 'a fifth',
  25: 'a quarter',
  33: 'a third',
  50: 'half',
  67: 'two thirds',
  100: 'all',
};
function formatShare(slots) {
  const percent = Math.round((slots / SLOT_COUNT) * 100);
  return FRACTION_NAMES[percent] ?? (percent ? `${percent}%` : 'less than 1%');
}

export function formatShareOfKeys(slots) {
  return formatShare(slots) === 'all' ? 'all keys' : `${formatShare(slots)} of all keys`;
}

export function formatNodeTimeout(state) {
  return state.nodeTimeout === 1000
    ? 'a second'
    : `${Math.round(state.nodeTimeout / 100) / 10}\u00a0seconds`;
}

// Why a node is suspected. The nodes don't report how it is unreachable, but the fault implies it.
const UNREACHABLE_REASONS = {
  kill: 'Its port refuses connections.',
  isolate: 'Not even its machine answers.',
};

export function suspicionReason(state, node) {
  return node.unreachable
    ? (UNREACHABLE_REASONS[node.fault] ?? 'It is unreachable.')
    : `It has been silent for ${formatNodeTimeout(state)}.`;
}

export const FAULT_LABELS = {
  kill: {
    verb: 'killed',
    state: 'killed',
    repair: 'Restart #',
    healedMessage: 'You restarted node #.',
  },
  pause: {
    verb: 'froze',
    state: 'frozen',
    repair: 'Unfreeze #',
    healedMessage: 'You unfroze node #. It has not noticed yet that it was frozen.',
  },
  isolate: {
    verb: 'cut off',
    state: 'cut off',
    repair: 'Reconnect #',
    healedMessage: 'You reconnected node #.',
  },
  throttle: {
    verb: 'slowed down',
    state: 'slow',
    repair: 'Speed # up',
    healedMessage: 'Node # is back to full speed.',
  },
  // There is no undo, because the cluster repairs this fault automatically.
  wipe: { verb: 'wiped', state: 'wiped' },
};

export function formatShape({ shards, replicas }) {
  const suffix = shards > 1 ? ' each' : '';
  return `${formatCount(shards, 'shard')} with ${formatCount(replicas, 'replica')}${suffix}`;
}

// Prefixes for the plan states of a self-managing cluster. The nodes supply the reason.
const PLAN_STATE_PREFIXES = {
  working: 'Next: ',
  waiting: 'Waiting: ',
  'needs-nodes': 'More nodes are needed: ',
  blocked: 'The nodes need your help: ',
};
export const isPlanPending = state => Boolean(PLAN_STATE_PREFIXES[state.plan?.state]);

export function describePlan({ state, reason }) {
  const prefix = reason.startsWith('waiting') ? '' : (PLAN_STATE_PREFIXES[state] ?? '');
  return `${escapeHtml(capitalize(prefix + reason))}.`;
}

const PLAN_STEP_QUESTIONS = {
  forget: {
    question: 'Why forget it?',
    answer:
      'A node with the same name but a new ID has appeared, which proves that the old node ' +
      'will never return with its data.',
  },
  follow: {
    question: 'Who decides that?',
    answer:
      'There is no coordinator. Every node computes the next step from the state that the ' +
      'nodes gossip, and the node responsible for that step carries it out once a majority ' +
      'agrees. Replicas are spread across zones.',
  },
  'take-over': {
    question: 'Why no election?',
    answer:
      'Too few primaries are left to vote. It is still safe, because the old primary has ' +
      'restarted without its data and cannot be serving these slots.',
  },
};

export const repairLabel = (fault, target) => FAULT_LABELS[fault].repair.replace('#', target);

// Who caused a fault, if it wasn't the user.
const FAULT_CAUSES = { demo: 'To show you what happens, we', outside: 'Another program' };

function describeFaultEffect(state, event) {
  if (event.fault === 'throttle') {
    return `Each of its replies now takes up to ${event.ms}\u00a0ms longer.`;
  }
  const slots = slotCountOf(state, event.n);
  if (!slots) {
    const { primary } = state.nodes.get(event.n);
    const role = primary ? `was a replica of node ${primary}` : 'had no slots';
    return `It ${role}, so no requests are affected.`;
  }
  const replicas = inSyncReplicasOf(state, event.n).map(node => node.n);
  if (!replicas.length) return `It held ${formatShareOfKeys(slots)}, and had no replica.`;
  const subject = capitalize(formatNodeList(replicas));
  const predicate = replicas.length > 1 ? 'are its replicas' : 'is its replica';
  return `It held ${formatShareOfKeys(slots)}. ${subject} ${predicate}.`;
}

function describeMigration(state, node) {
  const slots = slotCountOf(state, node.n);
  const remaining = (node.targetSlotCount ?? 0) - slots;
  if (remaining > 0) {
    const moved = formatNumber(node.movingSlotCount - remaining);
    return `${moved} of ${formatNumber(node.movingSlotCount)} slots have moved.`;
  }
  if (node.isNew) {
    const rest = formatNumber(SLOT_COUNT - slots);
    return `${formatNumber(slots)} slots have moved. The other ${rest} stayed where they were.`;
  }
  const moved = formatNumber(node.movingSlotCount ?? slots);
  return `${moved} slots have moved. A single MOVED redirect is enough to update a client.`;
}

const VOTE_DENIAL_REASONS = {
  ALREADY_VOTED: 'it has already voted in this round',
  VOTED_RECENTLY: 'it has just voted for another replica',
  PRIMARY_UP: 'it can still reach the primary',
  NO_MAJORITY: 'it cannot reach a majority itself',
  OLD_EPOCH: 'that round is over',
};

const EVENT_DESCRIPTIONS = {
  fault(state, event) {
    const effect = describeFaultEffect(state, event);
    if (event.fault === 'wipe') {
      return { text: `You wiped node ${event.n} and its disk. ${effect}` };
    }
    if (event.by === 'crash') {
      return {
        text: `Node ${event.n} has crashed. ${effect} To see why, run: clustrio logs ${event.n}`,
      };
    }
    const subject = FAULT_CAUSES[event.by] ?? 'You';
    const text = `${subject} ${FAULT_LABELS[event.fault].verb} node ${event.n}. ${effect}`;
    const isServingAlone = event.fault === 'isolate' && !event.clients;
    if (!isServingAlone || !slotCountOf(state, event.n)) return { text };
    return {
      text,
      question: `What does node ${event.n} think?`,
      answer:
        'From its point of view, all the other nodes have failed. It keeps serving its clients ' +
        'until it has been out of contact with the majority for a while.',
    };
  },
  healed: (state, event) => ({
    text: FAULT_LABELS[event.fault].healedMessage.replace('#', event.n),
  }),
  suspected(state, event) {
    const node = state.nodes.get(event.n);
    const reporters = sortNumbers(node.failureReports.map(report => report.by));
    const subject = capitalize(formatNodeList(reporters));
    const verb = reporters.length > 1 ? 'suspect' : 'suspects';
    const line = {
      mergeKey: `doubt${event.n}`,
      text: `${subject} ${verb} that node ${event.n} has failed. ${suspicionReason(state, node)}`,
    };
    if (event.unreachable) {
      return {
        ...line,
        question: 'Why so soon?',
        answer:
          'When a process dies, its machine closes its connections and refuses new ones. A ' +
          'machine that is dead or cut off does not even acknowledge packets. Either way, the ' +
          'node is not just slow. Freeze a node to see the difference: ' +
          `its machine still answers, so the others wait ${formatNodeTimeout(state)} for it.`,
      };
    }
    return {
      ...line,
      question: `Why wait ${formatNodeTimeout(state)}?`,
      answer:
        'A silent node may just be slow. The node timeout sets how long to wait. A shorter ' +
        'timeout detects failures sooner, but raises more false alarms. ' +
        'The others only act sooner if its machine refuses connections, or stops answering too.',
    };
  },
  cleared: (state, event) =>
    event.left
      ? null
      : { mergeKey: `clear${event.n}`, text: `All primaries can reach node ${event.n} again.` },
  failed: (state, event) => ({
    text: `${event.needed} of ${event.voters} primaries agree that node ${event.n} has failed.`,
    question: `Why ${event.needed}?`,
    answer:
      'More than half of all primaries must agree, so a few nodes that are cut off can never ' +
      'declare the others dead.',
  }),
  stuck: (state, { voters, needed }) => ({
    text: voters
      ? `Only ${formatNumber(voters)} ${voters === 1 ? 'primary' : 'primaries'} can be reached, ` +
        `but ${needed} must agree before another node can take over.`
      : 'No primary is left to approve a takeover.',
    question: 'Why so strict?',
    answer:
      'To a node, "the others died" and "I was cut off" look the same. If no majority were ' +
      'needed, both halves would accept writes, and one half would lose them.',
  }),
  asks: (state, event) => ({
    text: `Node ${event.n} is a replica of node ${event.place} and asks for votes.`,
    question: `Why node ${event.n}?`,
    answer:
      'The most up-to-date replica asks first. ' +
      'Each primary votes only once per round, so two replicas can never both win.',
  }),
  vote(state, event) {
    const votes = sortNumbers(state.nodes.get(event.to).votes.map(vote => vote.by));
    const missing = event.needed - event.count;
    const subject = capitalize(formatNodeList(votes));
    const verb = votes.length > 1 ? 'vote' : 'votes';
    const outlook =
      missing > 0 ? `It needs ${formatCount(missing, 'more vote')}.` : 'It now has a majority.';
    return {
      mergeKey: `vote${event.to}`,
      text: `${subject} ${verb} for node ${event.to}. ${outlook}`,
    };
  },
  refused(state, event) {
    const reason = VOTE_DENIAL_REASONS[event.why];
    if (!reason) return null;
    return { text: `Node ${event.by} does not vote for node ${event.to}, because ${reason}.` };
  },
  elected(state, { n, place, unvoted, after }) {
    if (unvoted) return { text: `Node ${n} now serves the slots of node ${place}.` };
    if (after === null) {
      return { text: `Node ${n} takes over from node ${place}, in a graceful failover.` };
    }
    return {
      text: `Node ${n} wins the election and takes over from node ${place}.`,
      question: 'Can a write be lost?',
      answer: state.durablePrimaries.length
        ? 'Not if it was acknowledged. These shards are durable: a primary only replies once a ' +
          'majority has the write, and only a node with all of those writes can win an ' +
          'election.'
        : 'Yes. Replication is asynchronous: a primary replies to the client first and updates ' +
          'its replicas afterward. A write that it acknowledged just before it died may never ' +
          'have reached a replica. WAIT makes a write safer.',
    };
  },
  orphaned(state, { n, slots }) {
    const isWiped = state.nodes.get(n).fault === 'wipe';
    const effect = isWiped ? 'Their keys are lost' : `No node serves them until node ${n} returns`;
    return { text: `${formatNumber(slots)} slots have no replica. ${effect}.` };
  },
  stepped: (state, event) => ({
    text: `Node ${event.n} cannot reach a majority, so it stops serving.`,
  }),
  lost: (state, event) => ({
    text:
      `While it was cut off, node ${event.n} accepted ${formatCount(event.writes, 'write')} that ` +
      `never reached node ${event.to}. ` +
      `${event.writes > 1 ? 'They are' : 'It is'} lost when node ${event.n} returns.`,
    question: 'Why are writes lost?',
    answer:
      'For a moment, this node and the majority both served the same slots. ' +
      'Only one version of the data can survive, and the majority decides which.',
  }),
  role(state, { n, of: primary, why }) {
    if (why === 'planned') return { text: `Node ${n} starts a full sync from node ${primary}.` };
    const newRole = `is now a replica of node ${primary} and syncs from it`;
    if (why === 'ordered') return { text: `Node ${n} ${newRole}.` };
    if (why !== 'replaced') return null;
    return { text: `Node ${n} detects that it has been replaced. It ${newRole}.` };
  },
  ready(state, event) {
    const node = state.nodes.get(event.n);
    if (node.primary) {
      return {
        text: `Node ${event.n} is now in sync and can take over if node ${node.primary} fails.`,
      };
    }
    if (state.emptiedNodes.includes(event.n)) {
      return { text: `Node ${event.n} serves its slots again, but their keys are lost.` };
    }
    return {
      text: slotCountOf(state, event.n)
        ? `Node ${event.n} serves its slots again.`
        : `Node ${event.n} is back.`,
    };
  },
  joined(state, { n, total }) {
    if (!total) return { text: `Node ${n} has joined.` };
    const slots = formatNumber(total);
    return { text: `Node ${n} has joined but has no slots yet. ${slots} slots are moving to it.` };
  },
  moving: (state, event) => ({
    text:
      `You are moving ${formatCount(event.total, 'slot')} from node ${event.from} to node ` +
      `${event.to}.`,
  }),
  slots(state, event) {
    if (event.why !== 'moved') return null;
    const mergeKey = `slots${event.to}`;
    if (state.plan) {
      const slots = formatNumber(slotCountOf(state, event.to));
      return { mergeKey, text: `Node ${event.to} now has ${slots} slots.` };
    }
    return {
      mergeKey,
      text: describeMigration(state, state.nodes.get(event.to)),
      question: 'What do clients notice?',
      answer:
        'The first request for a moved slot gets a MOVED reply: "ask that node, and remember ' +
        'it". Cluster-aware clients follow the redirect automatically.',
    };
  },
  ordered: (state, event) => ({
    text:
      `You asked node ${event.n} to take over from node ${event.place}. ` +
      `Node ${event.place} pauses its clients until node ${event.n} has caught up.`,
  }),
  trouble: (state, event) => ({ text: `That did not work: ${escapeHtml(event.text)}` }),
  empty: (state, event) => ({
    text: `Node ${event.n} restarts with the same name, but with no data and a new ID.`,
  }),
  step: (state, event) => ({
    mergeKey: event.verb === 'move' ? `move${event.n}` : undefined,
    text: `${escapeHtml(capitalize(event.text))}.`,
    ...PLAN_STEP_QUESTIONS[event.verb],
  }),
  shape: (state, event) => ({ text: `The target size is now ${formatShape(event)}.` }),
  plan(state, event) {
    if (event.state === 'blocked') return { mergeKey: 'blocked', text: describePlan(event) };
    if (event.state !== 'done' || event.was === 'done') return null;
    return {
      mergeKey: 'whole',
      isLast: true,
      text: `The cluster is healthy: ${formatShape(event)}.`,
    };
  },
  member(state, { n, removed }) {
    const change = removed ? 'was removed from the cluster' : 'has joined the cluster again';
    return { text: `Node ${n} ${change}.` };
  },
  left: (state, event) => ({ text: `Node ${event.n} is a spare with no data, so it was stopped.` }),
};
export const describeEvent = (state, event) => EVENT_DESCRIPTIONS[event.what]?.(state, event);

// Return an incident's closing line. Keys become available first, and then requests succeed again.
export function incidentSummary(incident) {
  if (!incident.recoveredAt) {
    const noun = incident.hasLostShard ? 'slots' : 'keys';
    const duration = formatSeconds(incident.availableAt - incident.t);
    return `All ${noun} are available again after ${duration}.`;
  }
  const duration = formatSeconds(incident.recoveredAt - incident.t);
  const recovery = `All requests are answered again after ${duration}.`;
  if (!incident.failedRequestCount) return recovery;
  const failed = formatNumber(incident.failedRequestCount);
  const total = formatNumber(incident.requestCount);
  return `${recovery} During the outage, ${failed} of ${total} test requests failed.`;
}

function failoverTitle({ successor, oldPrimary }) {
  return `Node ${successor} replaces node ${oldPrimary}`;
}

function faultTitle(incident) {
  const { wipedNodes, faultyNodes } = incident;
  if (wipedNodes) {
    const subject = capitalize(formatNodeList(sortNumbers([...wipedNodes])));
    return `${subject} ${wipedNodes.size > 1 ? 'lose their disks' : 'loses its disk'}`;
  }
  if (incident.successor) return failoverTitle(incident);
  return `Trouble with ${formatNodeList(sortNumbers([...new Set(faultyNodes)]))}`;
}

const INCIDENT_TITLES = {
  fault: faultTitle,
  silence: incident =>
    incident.successor ? failoverTitle(incident) : `Node ${incident.n} is silent`,
  joined: ({ n }) => `Node ${n} joins`,
  moving: ({ n }) => `Slots move away from node ${n}`,
  healed: ({ n }) => `Node ${n} returns`,
  ordered: ({ n }) => `Node ${n} takes over in a manual failover`,
  member: ({ n, isRemoval }) => `Node ${n} ${isRemoval ? 'is removed' : 'joins again'}`,
  shape: () => 'The cluster is resized',
  trouble: () => 'Something did not work',
};

export const incidentTitle = incident => INCIDENT_TITLES[incident.kind](incident);

// Explanations of the redirects and errors that a client can get.
export const REPLY_EXPLANATIONS = {
  MOVED:
    'MOVED means: "I don\'t have this slot, ask that node." The client retries on that node ' +
    'and updates its slot map.',
  ASK:
    'ASK means: "This key has moved already, ask that node, but only this time." The slot is ' +
    'being migrated.',
  CLUSTERDOWN:
    'CLUSTERDOWN means: "Some slots have no owner." By default, nodes then reject all ' +
    'requests, so that applications never see partial data.',
  TRYAGAIN:
    'TRYAGAIN means: "Some of these keys have moved already, and some have not." Retry in a ' +
    'moment.',
  LOADING: 'LOADING means: "I am still loading my data from disk."',
  'no reply':
    'The node accepted the request but did not reply within half a second. ' +
    'It is frozen, or the machine is overloaded.',
  'no connection': 'Nothing is listening on the port of that node. The client tries another node.',
};
