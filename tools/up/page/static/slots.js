// The 16,384 hash slots: mapping keys to slots, and slot ranges to nodes.

export const SLOT_COUNT = 16384;

const LAST_SLOT = SLOT_COUNT - 1;

export function countSlots(ranges) {
  return ranges.reduce((sum, range) => sum + range.last - range.first + 1, 0);
}

export const rangesOf = (slotMap, n) => slotMap.filter(range => range.n === n);

// Return the parts of `range` that are outside of the slots `first` to `last`.
function subtractSlots(range, first, last) {
  if (range.last < first || range.first > last) return [range];
  const parts = [];
  if (range.first < first) parts.push({ ...range, last: first - 1 });
  if (range.last > last) parts.push({ ...range, first: last + 1 });
  return parts;
}

function canMerge(previous, range) {
  const isAdjacent = previous.last + 1 === range.first;
  return isAdjacent && previous.n === range.n && previous.electedAt === range.electedAt;
}

// Return a new map with `ranges` assigned to node `n`. `electedAt` marks the change for animation.
export function assignSlots(slotMap, ranges, n, electedAt) {
  let assigned = slotMap;
  for (const [first, last] of ranges) {
    assigned = assigned.flatMap(range => subtractSlots(range, first, last));
    assigned.push({ first, last, n, electedAt });
  }
  assigned.sort((x, y) => x.first - y.first);
  const merged = [];
  for (const range of assigned) {
    const previous = merged.at(-1);
    if (previous && canMerge(previous, range)) {
      merged[merged.length - 1] = { ...previous, last: range.last };
    } else {
      merged.push(range);
    }
  }
  return merged;
}

// Return a key's slot as Redis does: the CRC16 (XMODEM) of its hash tag, or else of the whole key.
export function keySlot(key) {
  const open = key.indexOf('{');
  const close = open < 0 ? -1 : key.indexOf('}', open + 1);
  const bytes = new TextEncoder().encode(close > open + 1 ? key.slice(open + 1, close) : key);
  let crc = 0;
  for (const byte of bytes) {
    crc ^= byte << 8;
    for (let bit = 0; bit < 8; bit++) {
      crc = (crc & 0x8000 ? (crc << 1) ^ 0x1021 : crc << 1) & 0xffff;
    }
  }
  return crc & LAST_SLOT;
}

export function ownerOf(slotMap, slot) {
  return slotMap.find(range => range.first <= slot && slot <= range.last)?.n;
}
