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

function describeEstimatedSizes(isClustrio) {
  const plain = formatSize(estimate.plain_bytes);
  const compressed = formatSize(estimate.compressed_bytes);
  if (isClustrio) return `The data would take ${compressed} instead of ${plain}.`;
  return (
    `The data takes ${formatSize(estimate.current_bytes)} here. ` +
    `In Clustrio, it would take ${plain}, or ${compressed} compressed.`
  );
}

function renderBreakdownRow([part, label]) {
  const share = estimate.parts[part] / estimate.plain_bytes;
  return h('p.row', h('span.cut', label), percentBar(share), h('span', formatPercent(share)));
}

function renderEstimate(isClustrio) {
  const { ratio, parts, read_keys, notes } = estimate;
  const headline =
    ratio < USEFUL_RATIO
      ? 'Compression would barely help.'
      : `Compression would fit ${formatCapacityGain(ratio)}.`;
  const summary = h(
    'p',
    `${describeEstimatedSizes(isClustrio)} Estimated from ${formatCount(read_keys, 'value')}. `,
    notes.map(note => `${note} `),
    button('Estimate again', runEstimate),
  );
  const breakdown = Object.entries(BREAKDOWN_LABELS).filter(([part]) => parts[part] > 0);
  return [headline, [summary, breakdown.map(renderBreakdownRow)]];
}

function renderActualSaving({ saved_bytes, ratio, values, is_enabled }) {
  const count = formatCount(values, 'compressed value');
  const body = h(
    'p',
    `The same memory holds ${formatCapacityGain(ratio)}, with ${count}.`,
    !is_enabled && ' Compression is now disabled for new values.',
  );
  return [`Compression saves ${formatSize(saved_bytes)}.`, body];
}

function renderOfferToEstimate(isEnabled, countsAsUse) {
  const headline = isEnabled ? 'Nothing is compressed yet.' : 'Would compression help?';
  const body = h(
    'p',
    isEnabled && 'Compression starts at half of maxmemory, if it saves enough. ',
    'An estimate reads about 3 MB of values',
    countsAsUse ? ', which this server counts as accesses. ' : '. ',
    button('Estimate the gain', runEstimate),
  );
  return [headline, body];
}

// Return the panel's headline and body.
function renderPanel() {
  const { compression: actual, counts_as_use } = latest.activity;
  if (actual?.values) return renderActualSaving(actual);
  if (!estimate) return renderOfferToEstimate(actual?.is_enabled, counts_as_use);
  if (estimate.is_growing) {
    const progress = h('p', `${formatCount(estimate.read_keys, 'value')} read so far.`);
    return ['Estimating the gain …', progress];
  }
  if (estimate.error) {
    const problem = h('p', formatError(estimate), ' ', button('Try again', runEstimate));
    return ['No estimate is available.', problem];
  }
  return renderEstimate(Boolean(actual));
}

export function showCompression() {
  if (estimate?.database !== latest.activity.database) estimate = null;
  const [headline, body] = renderPanel();
  updateChildren($('gain'), headline);
  updateChildren($('compression'), body);
}
