// Helpers that derive a node's status from the cluster state.

import { countSlots, rangesOf } from './slots.js';

export function isDown(node) {
  return node.failedAt || ['kill', 'pause', 'isolate', 'wipe'].includes(node.fault);
}

// A partitioned node keeps serving clients until it detects the partition. A restarted node only
// serves them once it is ready.
export function isServing(node) {
  if (node.fault === 'isolate') return !node.hasLostMajority;
  const isStarting = node.isSyncing && !node.primary;
  return !isDown(node) && !isStarting;
}

export const slotCountOf = (state, n) => countSlots(rangesOf(state.slotMap, n));

export function unservedSlotCount(state) {
  return countSlots(state.slotMap.filter(range => !isServing(state.nodes.get(range.n))));
}

export function inSyncReplicasOf(state, n) {
  return [...state.nodes.values()].filter(
    node => node.primary === n && !isDown(node) && !node.isSyncing,
  );
}
