// The description of each event, with an optional follow-up question and its answer. All text that
// depends on the cluster is kept here, so that it can be translated in one place.

import { copiesOf, slotsOf } from './nodes.js';
import { SLOTS } from './slots.js';

const english = new Intl.NumberFormat('en');
export const num = n => english.format(Math.round(n));
export const sec = ms => `${(ms / 1000).toFixed(2)}\u00a0s`;
export const first = text => text[0].toUpperCase() + text.slice(1);
export const escape = text => String(text).replace(/[&<>"']/g, c => `&#${c.charCodeAt(0)};`);
export const clock = ms => {
  const seconds = Math.max(0, ms) / 1000;
  return `${Math.floor(seconds / 60)}:${(Math.floor((seconds % 60) * 100) / 100).toFixed(2).padStart(5, '0')}`;
};
export const sorted = ns => ns.toSorted((a, b) => a - b);
export const many = (n, word) => `${num(n)} ${word}${n === 1 ? '' : 's'}`;

export const nodes = ns =>
  ns.length === 1
    ? `node ${ns[0]}`
    : ns.length > 4
      ? `nodes ${ns[0]}, ${ns[1]} and ${ns.length - 2} others`
      : `nodes ${ns.slice(0, -1).join(', ')} and ${ns.at(-1)}`;

const SHARES = { 17: 'a sixth', 20: 'a fifth', 25: 'a quarter', 33: 'a third', 50: 'half', 67: 'two thirds', 100: 'all' };
function share(slots) {
  const percent = Math.round((slots / SLOTS) * 100);
  return SHARES[percent] ?? (percent ? `${percent}%` : 'less than 1%');
}
export const ofKeys = slots => (share(slots) === 'all' ? 'all keys' : `${share(slots)} of all keys`);

export const lately = s => (s.timeout === 1000 ? 'a second' : `${Math.round(s.timeout / 100) / 10}\u00a0seconds`);

// Why a node is suspected.
export const evidence = (s, x) => (x.refuses ? 'Its port refuses connections.' : `It has been silent for ${lately(s)}.`);

export const FAULTS = {
  kill: { verb: 'killed', state: 'killed', undo: 'Restart #', back: 'You restarted node #.' },
  pause: {
    verb: 'froze',
    state: 'frozen',
    undo: 'Unfreeze #',
    back: 'You unfroze node #. It has not noticed yet that it was frozen.',
  },
  isolate: { verb: 'cut off', state: 'cut off', undo: 'Reconnect #', back: 'You reconnected node #.' },
  slow: { verb: 'slowed down', state: 'slow', undo: 'Speed # up', back: 'Node # is back to full speed.' },
  // There is no undo, because the cluster repairs this fault automatically.
  wipe: { verb: 'wiped', state: 'wiped' },
};
export const shapeOf = ({ shards, replicas }) => `${many(shards, 'shard')} with ${many(replicas, 'replica')}${shards > 1 ? ' each' : ''}`;
// Prefixes for the plan states of a self-managing cluster. The nodes supply the reason.
const PLANS = { working: 'Next: ', waiting: 'Waiting: ', 'needs-nodes': 'More nodes are needed: ', blocked: 'The nodes need your help: ' };
export const isPending = s => Boolean(PLANS[s.plan?.state]);
export const planOf = ({ state, reason }) => `${escape(first((reason.startsWith('waiting') ? '' : PLANS[state] ?? '') + reason))}.`;

const STEPS = {
  forget: { ask: 'Why forget it?', why: 'A node with the same name but a new ID has appeared, which proves that the old node will never return with its data.' },
  follow: { ask: 'Who decides that?', why: 'There is no coordinator. Every node computes the next step from the state that the nodes gossip, and the node responsible for that step carries it out once a majority agrees. Replicas are spread across zones.' },
  'take-over': { ask: 'Why no election?', why: 'Too few primaries are left to vote. It is still safe, because the old primary has restarted without its data and cannot be serving these slots.' },
};

export const undo = (fault, who) => FAULTS[fault].undo.replace('#', who);

const REFUSALS = {
  ALREADY_VOTED: 'it has already voted in this round',
  VOTED_RECENTLY: 'it has just voted for another replica',
  PRIMARY_UP: 'it can still reach the primary',
  NO_MAJORITY: 'it cannot reach a majority itself',
  OLD_EPOCH: 'that round is over',
};

const WORDS = {
  fault(s, e) {
    const slots = slotsOf(s, e.n);
    const replicas = copiesOf(s, e.n).map(x => x.n);
    const x = s.all.get(e.n);
    let effect = `It held ${ofKeys(slots)}, and had no replica.`;
    if (e.fault === 'slow') effect = `Each of its replies now takes up to ${e.ms}\u00a0ms longer.`;
    else if (!slots) effect = x.of ? `It was a replica of node ${x.of}, so no requests are affected.` : 'It had no slots, so no requests are affected.';
    else if (replicas.length) effect = `It held ${ofKeys(slots)}. ${first(nodes(replicas))} ${replicas.length > 1 ? 'are its replicas' : 'is its replica'}.`;
    if (e.fault === 'wipe') return { text: `You wiped node ${e.n} and its disk. ${effect}` };
    const text = `${e.by === 'demo' ? 'To show you what happens, we' : 'You'} ${FAULTS[e.fault].verb} node ${e.n}. ${effect}`;
    if (e.fault !== 'isolate' || !slots) return { text };
    return {
      text,
      ask: `What does node ${e.n} think?`,
      why: 'From its point of view, all the other nodes have failed. It keeps serving its clients until it has been out of contact with the majority for a while.',
    };
  },
  healed: (s, e) => ({ text: FAULTS[e.fault].back.replace('#', e.n) }),
  suspected(s, e) {
    const doubts = sorted(s.all.get(e.n).doubts.map(doubt => doubt.by));
    const line = {
      join: `doubt${e.n}`,
      text: `${first(nodes(doubts))} suspect${doubts.length > 1 ? '' : 's'} that node ${e.n} has failed. ${evidence(s, e)}`,
    };
    if (e.refuses) {
      return {
        ...line,
        ask: 'Why so soon?',
        why: `When a process dies, its machine closes its connections and refuses new ones, so there is nothing to wait for. Freeze a node to see the difference: a frozen node just stops responding, so the others wait ${lately(s)} for it.`,
      };
    }
    return {
      ...line,
      ask: `Why wait ${lately(s)}?`,
      why: 'A silent node may just be slow. The node timeout sets how long to wait. A shorter timeout detects failures sooner, but raises more false alarms. Only a refused connection shows that the process is gone.',
    };
  },
  cleared: (s, e) => (e.left ? null : { join: `clear${e.n}`, text: `All primaries can reach node ${e.n} again.` }),
  failed: (s, e) => ({
    text: `${e.needed} of ${e.voters} primaries agree that node ${e.n} has failed.`,
    ask: `Why ${e.needed}?`,
    why: 'More than half of all primaries must agree, so a few nodes that are cut off can never declare the others dead.',
  }),
  stuck: (s, e) => ({
    text: e.voters
      ? `Only ${many(e.voters, 'primary').replace('primarys', 'primaries')} can be reached, but ${e.needed} must agree before another node can take over.`
      : 'No primary is left to approve a takeover.',
    ask: 'Why so strict?',
    why: 'To a node, "the others died" and "I was cut off" look the same. If no majority were needed, both halves would accept writes, and one half would lose them.',
  }),
  asks: (s, e) => ({
    text: `Node ${e.n} is a replica of node ${e.place} and asks for votes.`,
    ask: `Why node ${e.n}?`,
    why: 'The most up-to-date replica asks first. Each primary votes only once per round, so two replicas can never both win.',
  }),
  vote(s, e) {
    const votes = sorted(s.all.get(e.to).votes.map(vote => vote.by));
    const missing = e.needed - e.count;
    return {
      join: `vote${e.to}`,
      text: `${first(nodes(votes))} vote${votes.length > 1 ? '' : 's'} for node ${e.to}. ${missing > 0 ? `It needs ${many(missing, 'more vote')}.` : 'It now has a majority.'}`,
    };
  },
  refused: (s, e) => (REFUSALS[e.why] ? { text: `Node ${e.by} does not vote for node ${e.to}, because ${REFUSALS[e.why]}.` } : null),
  elected: (s, e) =>
    e.unvoted
      ? { text: `Node ${e.n} now serves the slots of node ${e.place}.` }
      : e.after === null
      ? { text: `Node ${e.n} takes over from node ${e.place}, in a graceful failover.` }
      : {
          text: `Node ${e.n} wins the election and takes over from node ${e.place}.`,
          ask: 'Can a write be lost?',
          why: s.durable.length
            ? 'Not if it was acknowledged. These shards are durable: a primary only replies once a majority has the write, and only a node with all of those writes can win an election.'
            : 'Yes. Replication is asynchronous: a primary replies to the client first and updates its replicas afterward. A write that it acknowledged just before it died may never have reached a replica. WAIT makes a write safer.',
        },
  orphaned: (s, e) => ({
    text: `${num(e.slots)} slots have no replica. ${s.all.get(e.n).fault === 'wipe' ? 'Their keys are lost' : `Their keys are unavailable until node ${e.n} returns`}.`,
  }),
  stepped: (s, e) => ({ text: `Node ${e.n} cannot reach a majority, so it stops serving.` }),
  lost: (s, e) => ({
    text: `While it was cut off, node ${e.n} accepted ${many(e.writes, 'write')} that never reached node ${e.to}. ${e.writes > 1 ? 'They are' : 'It is'} lost when node ${e.n} returns.`,
    ask: 'Why are writes lost?',
    why: 'For a moment, this node and the majority both served the same slots. Only one version of the data can survive, and the majority decides which.',
  }),
  role: (s, e) =>
    e.why === 'planned' ? { text: `Node ${e.n} starts a full sync from node ${e.of}.` } : e.why === 'ordered' ? { text: `Node ${e.n} is now a replica of node ${e.of} and syncs from it.` } : e.why === 'replaced' ? { text: `Node ${e.n} detects that it has been replaced. It is now a replica of node ${e.of} and syncs from it.` } : null,
  ready(s, e) {
    const x = s.all.get(e.n);
    if (x.of) return { text: `Node ${e.n} is now in sync and can take over if node ${x.of} fails.` };
    return { text: slotsOf(s, e.n) ? `Node ${e.n} serves its slots again.` : `Node ${e.n} is back.` };
  },
  joined: (s, e) => ({ text: `Node ${e.n} has joined${e.total ? ` but has no slots yet. ${num(e.total)} slots are moving to it` : ''}.` }),
  moving: (s, e) => ({ text: `You are moving ${many(e.total, 'slot')} from node ${e.from} to node ${e.to}.` }),
  slots(s, e) {
    if (e.why !== 'moved') return null;
    const x = s.all.get(e.to);
    if (s.plan) return { join: `slots${e.to}`, text: `Node ${e.to} now has ${num(slotsOf(s, e.to))} slots.` };
    const left = (x.wants ?? 0) - slotsOf(s, e.to);
    const rest = `The other ${num(SLOTS - slotsOf(s, e.to))} stayed where they were.`;
    return {
      join: `slots${e.to}`,
      text:
        left > 0
          ? `${num(x.moving - left)} of ${num(x.moving)} slots have moved.`
          : `${num(x.joined ? slotsOf(s, e.to) : (x.moving ?? slotsOf(s, e.to)))} slots have moved. ${x.joined ? rest : 'A single MOVED redirect is enough to update a client.'}`,
      ask: 'What do clients notice?',
      why: 'The first request for a moved slot gets a MOVED reply: "ask that node, and remember it". Cluster-aware clients follow the redirect automatically.',
    };
  },
  ordered: (s, e) => ({ text: `You asked node ${e.n} to take over from node ${e.place}. Node ${e.place} pauses its clients until node ${e.n} has caught up.` }),
  scripted: (s, e) => ({
    text: `The next ${e.times > 1 ? `${num(e.times)} requests` : 'request'} for ${escape(e.key)} will be answered with ${escape(e.reply)}.`,
  }),
  trouble: (s, e) => ({ text: `That did not work: ${escape(e.text)}` }),
  empty: (s, e) => ({ text: `Node ${e.n} restarts with the same name, but with no data and a new ID.` }),
  step: (s, e) => ({ join: e.verb === 'move' ? `move${e.n}` : undefined, text: `${escape(first(e.text))}.`, ...STEPS[e.verb] }),
  shape: (s, e) => ({ text: `The target size is now ${shapeOf(e)}.` }),
  plan(s, e) {
    if (e.state === 'blocked') return { join: 'blocked', text: planOf(e) };
    if (e.state !== 'done' || e.was === 'done') return null;
    return { join: 'whole', isLast: true, text: `The cluster is healthy: ${shapeOf(e)}.` };
  },
  left: (s, e) => ({ text: `Node ${e.n} is a spare with no data, so it was stopped.` }),
};
export const wordsFor = (s, e) => WORDS[e.what]?.(s, e);

// Return an incident's closing line. Keys become available first, and then requests succeed again.
export function endOf(tale) {
  if (!tale.well) return `All ${tale.gaveUp ? 'slots' : 'keys'} are available again after ${sec(tale.over - tale.t)}.`;
  const well = `All requests are answered again after ${sec(tale.well - tale.t)}.`;
  return tale.refused ? `${well} During the outage, ${num(tale.refused)} of ${num(tale.asked)} test requests failed.` : well;
}

export const titleOf = tale =>
  ({
    fault: () => (tale.wiped ? `${first(nodes(sorted([...tale.wiped])))} ${tale.wiped.size > 1 ? 'lose their disks' : 'loses its disk'}` : tale.successor ? `Node ${tale.successor} replaces node ${tale.lost}` : `Trouble with ${nodes(sorted([...new Set(tale.ns)]))}`),
    silence: () => (tale.successor ? `Node ${tale.successor} replaces node ${tale.lost}` : `Node ${tale.n} is silent`),
    joined: () => `Node ${tale.n} joins`,
    moving: () => `Slots move away from node ${tale.n}`,
    healed: () => `Node ${tale.n} returns`,
    ordered: () => `Node ${tale.n} takes over in a manual failover`,
    shape: () => 'The cluster is resized',
    scripted: () => 'An injected reply',
    trouble: () => 'Something did not work',
  })[tale.kind]();

// Explanations of the redirects and errors that a client can get.
export const HEARD = {
  MOVED: 'MOVED means: "I don\'t have this slot, ask that node." The client retries on that node and updates its slot map.',
  ASK: 'ASK means: "This key has moved already, ask that node, but only this time." The slot is being migrated.',
  CLUSTERDOWN: 'CLUSTERDOWN means: "Some slots have no owner." By default, nodes then reject all requests, so that applications never see partial data.',
  TRYAGAIN: 'TRYAGAIN means: "Some of these keys have moved already, and some have not." Retry in a moment.',
  LOADING: 'LOADING means: "I am still loading my data from disk."',
  'no reply': 'The node accepted the request but did not reply within half a second. It is frozen, or the machine is overloaded.',
  'no connection': 'Nothing is listening on the port of that node. The client tries another node.',
};
