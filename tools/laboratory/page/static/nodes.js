// What a node does, as the state tells it.

import { count, rangesOf } from './slots.js';

export const isSilent = x => x.failed || ['kill', 'pause', 'cut', 'wipe'].includes(x.fault);
// A node that is cut off goes on serving its clients until it notices; one that was restarted begins
// when it is ready.
export const serves = x => (x.fault === 'cut' ? !x.stepped : !isSilent(x) && !(x.copying && !x.of));
export const slotsOf = (s, n) => count(rangesOf(s.map, n));
export const unserved = s => count(s.map.filter(range => !serves(s.all.get(range.n))));
export const copiesOf = (s, n) => [...s.all.values()].filter(x => x.of === n && !isSilent(x) && !x.copying);
