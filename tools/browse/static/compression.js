// The sidebar's panel about value compression: the actual saving, or an estimate on request.

import { $, bar, button, h, update } from './dom.js';
import { ask, known } from './server.js';
import { many, percent, sentence, size } from './words.js';

// Below this ratio, the gain is within the error of the estimate.
const USEFUL_RATIO = 1.1;
const PARTS = {
  saved: 'Saved',
  compressed: 'Compressed values',
  keys: 'Key names and overhead',
  too_short: 'Values under 64 bytes',
  incompressible: 'Incompressible values',
  not_inline: 'Large values, other types',
};

let estimate = null;

const times = ratio => `${ratio.toFixed(1)} times as many keys`;

async function run() {
  const { database } = known.activity;
  estimate = { is_growing: true, read_keys: 0, database };
  showCompression();
  for (let again = true; estimate?.is_growing; again = false) {
    const answer = await ask('compression', { again });
    estimate = estimate?.database === database ? { ...answer, database } : null;
    showCompression();
  }
}

function details(isClustrio) {
  const { plain_bytes, compressed_bytes, current_bytes, parts, read_keys, notes } = estimate;
  const sizes = isClustrio ? `The data would take ${size(compressed_bytes)} instead of ${size(plain_bytes)}.`
    : `The data takes ${size(current_bytes)} here. In Clustrio, it would take ${size(plain_bytes)}, or ${size(compressed_bytes)} compressed.`;
  return [h('p', `${sizes} Estimated from ${many(read_keys, 'value')}. `, notes.map(note => `${note} `), button('Estimate again', run)),
    Object.entries(PARTS).filter(([part]) => parts[part] > 0).map(([part, label]) =>
      h('p.row', h('span.cut', label), bar(parts[part] / plain_bytes), h('span', percent(parts[part] / plain_bytes))))];
}

function contents() {
  const { compression: actual, counts_as_use } = known.activity;
  if (actual?.values) {
    return [`Compression saves ${size(actual.saved_bytes)}.`,
      h('p', `The same memory holds ${times(actual.ratio)}, with ${many(actual.values, 'compressed value')}.`, !actual.is_enabled && ' Compression is now disabled for new values.')];
  }
  if (estimate?.is_growing) return ['Estimating the gain …', h('p', `${many(estimate.read_keys, 'value')} read so far.`)];
  if (estimate?.error) return ['No estimate is available.', h('p', sentence(estimate), ' ', button('Try again', run))];
  if (estimate) return [estimate.ratio < USEFUL_RATIO ? 'Compression would barely help.' : `Compression would fit ${times(estimate.ratio)}.`, details(Boolean(actual))];
  return [actual?.is_enabled ? 'Nothing is compressed yet.' : 'Would compression help?',
    h('p', actual?.is_enabled && 'Compression starts at half of maxmemory, if it saves enough. ',
      'An estimate reads about 3 MB of values', counts_as_use ? ', which this server counts as accesses. ' : '. ', button('Estimate the gain', run))];
}

export function showCompression() {
  if (estimate?.database !== known.activity.database) estimate = null;
  const [headline, body] = contents();
  update($('gain'), headline);
  update($('compression'), body);
}
