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

// Describe the current step of failure detection or the election.
function describeDecision(state, node, candidate) {
  if (candidate) {
    const { votes, needed } = candidate;
    const by = votes.at(-1)?.by;
    if (!votes.length) {
      return [
        `Node ${candidate.n} asks: vote for me?`,
        `It is a replica of node ${candidate.candidateFor}.`,
      ];
    }
    if (votes.length >= needed) {
      return [
        `Node ${by} votes for it, too: a majority.`,
        `${needed} votes are more than half, so no other replica can win.`,
      ];
    }
    return [
      votes.length > 1
        ? `Node ${by} votes for it, too.`
        : `Node ${by} votes for node ${candidate.n}.`,
      `It needs ${formatCount(needed - votes.length, 'more vote')}.`,
    ];
  }
  const [count, by] = [node.failureReports.length, node.failureReports.at(-1).by];
  if (node.failedAt) {
    return [
      `They agree: node ${node.n} has failed.`,
      node.unreachable
        ? 'The other primaries keep serving their keys.'
        : 'Until another node takes over, all requests are refused.',
    ];
  }
  if (count === 1) {
    return [
      `Node ${by} suspects that node ${node.n} has failed.`,
      `${suspicionReason(state, node)} One report is not enough.`,
    ];
  }
  return [
    `Node ${by} suspects it, too.`,
    `${formatPrimaryCount(count)} suspect node ${node.n}; ${node.needed} must agree.`,
  ];
}

// Summarize the latest test requests, or return null if they succeed.
function requestFailures(state) {
  const samples = state.loadSamples.filter(sample => sample.ok + sample.refused);
  const error = samples.findLast(sample => sample.refused)?.hear;
  // A timeout takes half a second, so most samples don't contain one.
  const recent = samples.filter(
    sample => sample.t > samples.at(-1).t - (error === 'no reply' ? 1000 : 350),
  );
  const sum = name => recent.reduce((total, sample) => total + sample[name], 0);
  const percent = Math.round((100 * sum('refused')) / (sum('ok') + sum('refused')));
  return sum('refused') < FAILED_REQUESTS_MIN || percent < 5 ? null : { percent, error };
}

// Describe any problems that clients have even though all slots have an owner, or return null.
function describeClientProblem(state, incident, failures) {
  if (
    incident?.successor &&
    incident.availableAt &&
    !incident.recoveredAt &&
    state.t - incident.availableAt < 400
  ) {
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
  return {
    text: `${percent === 100 ? 'All' : 'Some'} requests fail.`,
    advice: `${percent}% of the test requests failed. ${REPLY_EXPLANATIONS[error] ?? `Clients get ${escapeHtml(error)}.`}`,
  };
}

export function headlineFor(state, problem) {
  const nodes = [...state.nodes.values()];
  const unservedCount = unservedSlotCount(state);
  const down = nodes.filter(node => isDown(node) && (!node.removed || slotCountOf(state, node.n)));
  const repairable = down.find(node => FAULT_LABELS[node.fault]?.repair);
  const incident = state.incidents.at(-1);
  const candidate = nodes.find(node => node.candidateFor);
  const unreplicated = sortNumbers(
    [...new Set(state.slotMap.map(range => range.n))].filter(
      n => !isDown(state.nodes.get(n)) && !inSyncReplicasOf(state, n).length,
    ),
  );
  if (!nodes.length) return { text: problem || 'Waiting for the cluster.', advice: '' };
  const failedPrimary = down.find(node => slotCountOf(state, node.n));
  const failures = requestFailures(state);
  // By default, one shard's outage makes the other shards reject their requests too.
  const unavailable =
    failures?.percent === 100
      ? 'All requests fail'
      : `${capitalize(formatShareOfKeys(unservedCount))} are unavailable`;
  if (
    failedPrimary?.fault === 'wipe' &&
    (failedPrimary.isFailoverBlocked || !inSyncReplicasOf(state, failedPrimary.n).length)
  ) {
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
  if (failedPrimary?.failedAt && !inSyncReplicasOf(state, failedPrimary.n).length) {
    return {
      text: `${unavailable}, and node ${failedPrimary.n} has no replica to take over.`,
      advice:
        failedPrimary.fault === 'kill'
          ? 'Its keys are lost unless a disk or another node has a copy.'
          : 'Its slots will be served again when it returns:',
      nodeToRepair: failedPrimary.fault && failedPrimary,
    };
  }
  if (candidate || failedPrimary?.failureReports.length) {
    const [text, advice] = describeDecision(state, failedPrimary, candidate);
    return { text, advice };
  }
  if (failedPrimary) {
    const state =
      failedPrimary.fault === 'kill'
        ? 'dead'
        : failedPrimary.fault
          ? FAULT_LABELS[failedPrimary.fault].state
          : 'silent';
    return {
      text: `Node ${failedPrimary.n} ${failedPrimary.fault === 'wipe' ? 'has lost its disk' : `is ${state}`}.${unservedCount ? ` ${unavailable}.` : ''}`,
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
  return stableHeadline(state, { nodes, down, repairable, unreplicated, incident });
}

// Return the headline for when nothing is urgent.
function stableHeadline(state, { nodes, down, repairable, unreplicated, incident }) {
  const available = state.incidents.some(each => each.hasLostShard)
    ? 'All slots are served.'
    : 'All keys are available.';
  const slow = nodes.find(node => node.fault === 'throttle');
  if (state.emptiedNodes.length) {
    return {
      text: 'Requests are answered again, but keys were lost.',
      advice: `${capitalize(formatNodeList(state.emptiedNodes))} restarted empty. To keep data on disk, use clustrio up --dir.`,
      nodeToRepair: repairable,
    };
  }
  if (down.length) {
    const redundancy = unreplicated.length
      ? `${capitalize(formatNodeList(unreplicated))} now ha${unreplicated.length > 1 ? 've' : 's'} no replica. To restore redundancy:`
      : 'Every key still has a replica.';
    const failoverSummary = incident?.failoverMs
      ? `Node ${incident.successor} took over from node ${incident.oldPrimary} after ${formatSeconds(incident.failoverMs)}. `
      : '';
    return {
      text: failoverSummary ? 'All requests are answered again.' : available,
      advice: failoverSummary + redundancy,
      nodeToRepair: repairable,
    };
  }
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
          'This cluster manages itself. The letters show the zones. Wipe a node and watch it recover.',
      };
    }
  }
  const advice = unreplicated.length
    ? `${capitalize(formatNodeList(unreplicated))} ha${unreplicated.length > 1 ? 've' : 's'} no replica.`
    : incident
      ? 'Every key has a replica.'
      : state.durablePrimaries.length
        ? 'Each write reaches a replica before it is acknowledged. Kill a node to see a failover.'
        : 'Primaries are outside the ring of slots, and replicas are inside. Kill a node to see a failover.';
  return { text: available, advice };
}
