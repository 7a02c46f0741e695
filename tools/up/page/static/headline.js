// The headline: a summary of the cluster's state, the suggested next step and a button to take it.

import {
  FAULT_LABELS,
  REPLY_EXPLANATIONS,
  capitalize,
  describePlan,
  escapeHtml,
  formatCount,
  formatNodeList,
  formatNumber,
  formatSeconds,
  formatShareOfKeys,
  isPlanPending,
  sortNumbers,
  suspicionReason,
} from './messages.js';
import { inSyncReplicasOf, isDown, isServing, slotCountOf, unservedSlotCount } from './nodes.js';

// Ignore isolated failures, which can also occur in a healthy cluster.
const FAILED_REQUESTS_MIN = 3;

const formatPrimaryCount = n => (n === 1 ? '1 primary' : `${formatNumber(n)} primaries`);

function describeElection({ n, candidateFor, votes, needed }) {
  if (!votes.length) {
    return {
      text: `Node ${n} asks: vote for me?`,
      advice: `It is a replica of node ${candidateFor}.`,
    };
  }
  const { by } = votes.at(-1);
  if (votes.length >= needed) {
    return {
      text: `Node ${by} votes for it, too: a majority.`,
      advice: `${needed} votes are more than half, so no other replica can win.`,
    };
  }
  return {
    text: votes.length > 1 ? `Node ${by} votes for it, too.` : `Node ${by} votes for node ${n}.`,
    advice: `It needs ${formatCount(needed - votes.length, 'more vote')}.`,
  };
}

function describeFailureDetection(state, node) {
  if (node.failedAt) {
    return {
      text: `They agree: node ${node.n} has failed.`,
      advice: node.unreachable
        ? 'The other primaries keep serving their keys.'
        : 'Until another node takes over, all requests are refused.',
    };
  }
  const count = node.failureReports.length;
  const { by } = node.failureReports.at(-1);
  if (count === 1) {
    return {
      text: `Node ${by} suspects that node ${node.n} has failed.`,
      advice: `${suspicionReason(state, node)} One report is not enough.`,
    };
  }
  return {
    text: `Node ${by} suspects it, too.`,
    advice: `${formatPrimaryCount(count)} suspect node ${node.n}; ${node.needed} must agree.`,
  };
}

// Summarize the latest test requests, or return null if they succeed.
function requestFailures(state) {
  const samples = state.loadSamples.filter(sample => sample.ok + sample.refused);
  const error = samples.findLast(sample => sample.refused)?.hear;
  // A timeout takes half a second, so most samples don't contain one.
  const windowMs = error === 'no reply' ? 1000 : 350;
  const recent = samples.filter(sample => sample.t > samples.at(-1).t - windowMs);
  const sum = name => recent.reduce((total, sample) => total + sample[name], 0);
  const percent = Math.round((100 * sum('refused')) / (sum('ok') + sum('refused')));
  return sum('refused') < FAILED_REQUESTS_MIN || percent < 5 ? null : { percent, error };
}

// Describe any problems that clients have even though all slots have an owner, or return null.
function describeClientProblem(state, incident, failures) {
  const isRecovering = incident?.successor && incident.availableAt && !incident.recoveredAt;
  if (isRecovering && state.t - incident.availableAt < 400) {
    return {
      text: `Node ${incident.successor} takes over from node ${incident.oldPrimary}.`,
      advice: 'Same slots, same keys, new primary. A MOVED redirect sends clients to it.',
    };
  }
  if (!failures) return null;
  const { percent, error } = failures;
  if (error === 'no reply') {
    return {
      text: 'Replies are slow.',
      advice: `${percent}% of the test requests got no reply within half a second.`,
    };
  }
  const explanation = REPLY_EXPLANATIONS[error] ?? `Clients get ${escapeHtml(error)}.`;
  return {
    text: percent === 100 ? 'All requests fail.' : 'Some requests fail.',
    advice: `${percent}% of the test requests failed. ${explanation}`,
  };
}

function describeFault({ fault }) {
  if (fault === 'wipe') return 'has lost its disk';
  if (fault === 'kill') return 'is dead';
  return fault ? `is ${FAULT_LABELS[fault].state}` : 'is silent';
}

function unreplicatedPrimaries(state) {
  const owners = [...new Set(state.slotMap.map(range => range.n))];
  const running = owners.filter(n => !isDown(state.nodes.get(n)));
  return sortNumbers(running.filter(n => !inSyncReplicasOf(state, n).length));
}

export function headlineFor(state, problem) {
  const nodes = [...state.nodes.values()];
  if (!nodes.length) return { text: problem || 'Waiting for the cluster.', advice: '' };
  const unservedCount = unservedSlotCount(state);
  const down = nodes.filter(node => isDown(node) && (!node.removed || slotCountOf(state, node.n)));
  const repairable = down.find(node => FAULT_LABELS[node.fault]?.repair);
  const incident = state.incidents.at(-1);
  const candidate = nodes.find(node => node.candidateFor);
  const failedPrimary = down.find(node => slotCountOf(state, node.n));
  const hasNoSuccessor = failedPrimary && !inSyncReplicasOf(state, failedPrimary.n).length;
  const failures = requestFailures(state);
  // By default, one shard's outage makes the other shards reject their requests too.
  const unavailable =
    failures?.percent === 100
      ? 'All requests fail'
      : `${capitalize(formatShareOfKeys(unservedCount))} are unavailable`;

  if (failedPrimary?.fault === 'wipe' && (failedPrimary.isFailoverBlocked || hasNoSuccessor)) {
    return {
      text: `Node ${failedPrimary.n} has lost its disk. ${unavailable}.`,
      advice: isPlanPending(state) ? describePlan(state.plan) : '',
      nodeToRepair: repairable,
    };
  }
  if (unservedCount && down.some(node => node.isFailoverBlocked)) {
    return {
      text: 'No majority is left, so no node can take over.',
      advice: 'All requests are refused. Bring a node back:',
      nodeToRepair: repairable,
    };
  }
  if (failedPrimary?.failedAt && hasNoSuccessor) {
    return {
      text: `${unavailable}, and node ${failedPrimary.n} has no replica to take over.`,
      advice:
        failedPrimary.fault === 'kill'
          ? 'Its keys are lost unless a disk or another node has a copy.'
          : 'Its slots will be served again when it returns:',
      nodeToRepair: failedPrimary.fault && failedPrimary,
    };
  }
  if (candidate) return describeElection(candidate);
  if (failedPrimary?.failureReports.length) return describeFailureDetection(state, failedPrimary);
  if (failedPrimary) {
    const effect = unservedCount ? ` ${unavailable}.` : '';
    return {
      text: `Node ${failedPrimary.n} ${describeFault(failedPrimary)}.${effect}`,
      advice: 'The other nodes have not noticed yet.',
    };
  }
  if (unservedCount) {
    const node = nodes.find(other => !isServing(other) && slotCountOf(state, other.n));
    return {
      text: `Node ${node.n} is starting. ${unavailable}.`,
      advice: 'It will serve its slots again in a moment.',
    };
  }
  const clientProblem =
    state.loadSamples.length && describeClientProblem(state, incident, failures);
  if (clientProblem) return { ...clientProblem, nodeToRepair: repairable };
  const unreplicated = unreplicatedPrimaries(state);
  return stableHeadline(state, { nodes, down, repairable, unreplicated, incident });
}

function describeRedundancy(unreplicated) {
  if (!unreplicated.length) return 'Every key still has a replica.';
  const verb = unreplicated.length > 1 ? 'have' : 'has';
  const subject = capitalize(formatNodeList(unreplicated));
  return `${subject} now ${verb} no replica. To restore redundancy:`;
}

function describeFailover({ successor, oldPrimary, failoverMs }) {
  return `Node ${successor} took over from node ${oldPrimary} after ${formatSeconds(failoverMs)}.`;
}

function idleAdvice(state, unreplicated, incident) {
  if (unreplicated.length) {
    const verb = unreplicated.length > 1 ? 'have' : 'has';
    return `${capitalize(formatNodeList(unreplicated))} ${verb} no replica.`;
  }
  if (incident) return 'Every key has a replica.';
  const explanation = state.durablePrimaries.length
    ? 'Each write reaches a replica before it is acknowledged.'
    : 'Primaries are outside the ring of slots, and replicas are inside.';
  return `${explanation} Kill a node to see a failover.`;
}

// Return the headline for when nothing is urgent.
function stableHeadline(state, { nodes, down, repairable, unreplicated, incident }) {
  const hasLostShard = state.incidents.some(each => each.hasLostShard);
  const available = hasLostShard ? 'All slots are served.' : 'All keys are available.';
  if (state.emptiedNodes.length) {
    const subject = capitalize(formatNodeList(state.emptiedNodes));
    return {
      text: 'Requests are answered again, but keys were lost.',
      advice: `${subject} restarted empty. To keep data on disk, use clustrio up --dir.`,
      nodeToRepair: repairable,
    };
  }
  if (down.length) {
    const advice = describeRedundancy(unreplicated);
    if (!incident?.failoverMs) return { text: available, advice, nodeToRepair: repairable };
    return {
      text: 'All requests are answered again.',
      advice: `${describeFailover(incident)} ${advice}`,
      nodeToRepair: repairable,
    };
  }
  const slow = nodes.find(node => node.fault === 'throttle');
  if (slow) {
    return {
      text: `Node ${slow.n} is slow but still alive.`,
      advice: 'The cluster does not replace slow nodes. To fix it:',
      nodeToRepair: slow,
    };
  }
  const syncing = nodes.find(node => node.isSyncing);
  if (syncing) return { text: available, advice: `Node ${syncing.n} is syncing its data.` };
  if (isPlanPending(state)) return { text: available, advice: describePlan(state.plan) };
  if (incident?.hasLostShard) {
    return {
      text: 'The cluster is healthy again, but keys were lost.',
      advice: 'All nodes of a shard lost their data, so the shard is now empty.',
    };
  }
  if (state.plan?.state === 'done' && !unreplicated.length) {
    if (incident?.healthyAt) {
      return {
        text: 'The cluster is healthy.',
        advice: 'Every key has a replica. The cluster repaired itself.',
      };
    }
    if (!incident) {
      return {
        text: available,
        advice:
          'This cluster manages itself. The letters show the zones. ' +
          'Wipe a node and watch it recover.',
      };
    }
  }
  return { text: available, advice: idleAdvice(state, unreplicated, incident) };
}
