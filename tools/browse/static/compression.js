// The sidebar's panel about value compression: the actual saving, or an estimate on request.

import { callApi, latest } from './api.js';
import { $, button, h, percentBar, updateChildren } from './dom.js';
import { formatCount, formatError, formatPercent, formatSize } from './format.js';

// Below this ratio, the gain is within the error of the estimate.
const USEFUL_RATIO = 1.1;
const BREAKDOWN_LABELS = {
  saved: 'Saved',
  compressed: 'Compressed values',
  keys: 'Key names and overhead',
  too_short: 'Values under 64 bytes',
  incompressible: 'Incompressible values',
  not_inline: 'Large values, other types',
};

let estimate = null;

const formatCapacityGain = ratio => `${ratio.toFixed(1)} times as many keys`;

async function runEstimate() {
  const { database } = latest.activity;
  estimate = { is_growing: true, read_keys: 0, database };
  showCompression();
  for (let again = true; estimate?.is_growing; again = false) {
    const response = await callApi('compression', { again });
    estimate = estimate?.database === database ? { ...response, database } : null;
    showCompression();
  }
}

function renderEstimate(isClustrio) {
  const { plain_bytes, compressed_bytes, current_bytes, parts, read_keys, notes } = estimate;
  const sizes = isClustrio
    ? `The data would take ${formatSize(compressed_bytes)} instead of ${formatSize(plain_bytes)}.`
    : `The data takes ${formatSize(current_bytes)} here. In Clustrio, it would take ${formatSize(plain_bytes)}, or ${formatSize(compressed_bytes)} compressed.`;
  return [
    h(
      'p',
      `${sizes} Estimated from ${formatCount(read_keys, 'value')}. `,
      notes.map(note => `${note} `),
      button('Estimate again', runEstimate),
    ),
    Object.entries(BREAKDOWN_LABELS)
      .filter(([part]) => parts[part] > 0)
      .map(([part, label]) =>
        h(
          'p.row',
          h('span.cut', label),
          percentBar(parts[part] / plain_bytes),
          h('span', formatPercent(parts[part] / plain_bytes)),
        ),
      ),
  ];
}

function renderPanel() {
  const { compression: actual, counts_as_use } = latest.activity;
  if (actual?.values) {
    return [
      `Compression saves ${formatSize(actual.saved_bytes)}.`,
      h(
        'p',
        `The same memory holds ${formatCapacityGain(actual.ratio)}, with ${formatCount(actual.values, 'compressed value')}.`,
        !actual.is_enabled && ' Compression is now disabled for new values.',
      ),
    ];
  }
  if (estimate?.is_growing) {
    return [
      'Estimating the gain …',
      h('p', `${formatCount(estimate.read_keys, 'value')} read so far.`),
    ];
  }
  if (estimate?.error) {
    return [
      'No estimate is available.',
      h('p', formatError(estimate), ' ', button('Try again', runEstimate)),
    ];
  }
  if (estimate) {
    return [
      estimate.ratio < USEFUL_RATIO
        ? 'Compression would barely help.'
        : `Compression would fit ${formatCapacityGain(estimate.ratio)}.`,
      renderEstimate(Boolean(actual)),
    ];
  }
  return [
    actual?.is_enabled ? 'Nothing is compressed yet.' : 'Would compression help?',
    h(
      'p',
      actual?.is_enabled && 'Compression starts at half of maxmemory, if it saves enough. ',
      'An estimate reads about 3 MB of values',
      counts_as_use ? ', which this server counts as accesses. ' : '. ',
      button('Estimate the gain', runEstimate),
    ),
  ];
}

export function showCompression() {
  if (estimate?.database !== latest.activity.database) estimate = null;
  const [headline, body] = renderPanel();
  updateChildren($('gain'), headline);
  updateChildren($('compression'), body);
}
