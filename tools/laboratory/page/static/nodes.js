// Helpers that derive a node's status from the cluster state.

import { count, rangesOf } from './slots.js';

export const isSilent = x => x.failed || ['kill', 'pause', 'isolate', 'wipe'].includes(x.fault);
// A partitioned node keeps serving clients until it detects the partition. A restarted node only
// serves them once it is ready.
export const serves = x => (x.fault === 'isolate' ? !x.stepped : !isSilent(x) && !(x.copying && !x.of));
export const slotsOf = (s, n) => count(rangesOf(s.map, n));
export const unserved = s => count(s.map.filter(range => !serves(s.all.get(range.n))));
export const copiesOf = (s, n) => [...s.all.values()].filter(x => x.of === n && !isSilent(x) && !x.copying);
