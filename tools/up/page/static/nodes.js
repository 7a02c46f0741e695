// Helpers that derive a node's status from the cluster state.

import { countSlots, rangesOf } from './slots.js';

export const isDown = node =>
  node.failedAt || ['kill', 'pause', 'isolate', 'wipe'].includes(node.fault);
// A partitioned node keeps serving clients until it detects the partition. A restarted node only
// serves them once it is ready.
export const isServing = node =>
  node.fault === 'isolate'
    ? !node.hasLostMajority
    : !isDown(node) && !(node.isSyncing && !node.primary);
export const slotCountOf = (state, n) => countSlots(rangesOf(state.slotMap, n));
export const unservedSlotCount = state =>
  countSlots(state.slotMap.filter(range => !isServing(state.nodes.get(range.n))));
export const inSyncReplicasOf = (state, n) =>
  [...state.nodes.values()].filter(node => node.primary === n && !isDown(node) && !node.isSyncing);
