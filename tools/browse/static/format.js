// Formatting for numbers, sizes and durations. Estimates are rounded so that they don't look exact.

const SIZE_UNITS = [
  [1e12, 'TB'],
  [1e9, 'GB'],
  [1e6, 'MB'],
  [1e3, 'KB'],
];
const TIME_UNITS = [
  [86_400, 'day'],
  [3600, 'hour'],
  [60, 'minute'],
];

export const formatNumber = n => n.toLocaleString('en');
export const roundEstimate = n => +n.toPrecision(2);
export const roundForDisplay = n => (n < 10 ? +n.toFixed(1) : Math.round(n));

export function formatPercent(share) {
  return `${share > 0 && share < 0.005 ? '<1' : Math.round(share * 100)}%`;
}

export function formatCount(n, noun) {
  if (n === 1) return `one ${noun}`;
  const number = n >= 1e6 ? `${roundForDisplay(n / 1e6)} million` : formatNumber(n);
  return `${number} ${noun.replace(/ry$/, 'rie')}s`;
}

export const capitalize = text => text[0].toUpperCase() + text.slice(1);

export function formatError(response) {
  return `${capitalize(response.error.replace(/\.$/, ''))}: ${response.next}.`;
}

export function formatSize(bytes) {
  if (bytes == null) return 'unknown';
  const rounded = roundEstimate(bytes);
  const [unit, unitName] = SIZE_UNITS.find(([each]) => rounded >= each) ?? [];
  if (!unit) return `${Math.round(bytes)}\u00a0bytes`;
  const decimals = rounded < 10 * unit ? 1 : 0;
  return `${(rounded / unit).toFixed(decimals)}\u00a0${unitName}`;
}

export function formatDuration(ms) {
  const seconds = ms / 1000;
  const [unit, unitName] = TIME_UNITS.find(([each]) => seconds >= 2 * each) ?? [1, 'second'];
  return formatCount(Math.round(seconds / unit), unitName)
    .replace('60 minutes', 'an hour')
    .replace('24 hours', 'a day')
    .replace('60 seconds', 'a minute');
}

const YEAR_10000_MS = 253_402_300_800_000;

// Format a Unix time in milliseconds as UTC, or return null if it is out of range.
export function formatTimestamp(ms) {
  const isInRange = Number(ms) < YEAR_10000_MS;
  if (!isInRange) return null;
  const iso = new Date(Number(ms)).toISOString();
  return `${iso.replace('T', ' ').replace(/(\.000)?Z/, '')} UTC`;
}

// Labels for the access statistic that each kind of eviction policy provides.
export const USAGE_LABELS = {
  reads: {
    unused: 'not reused',
    classes: ['never', 'rarely or recently', 'often', 'very often'],
    title: 'How often keys were reused',
    describeKey: n => `Its use counter is ${n} out of 15.`,
  },
  frequency: {
    unused: 'rarely used',
    classes: ['rarely', 'occasionally', 'often', 'very often'],
    title: 'How often keys are used',
    describeKey: n => `Its use counter is ${n} out of 255.`,
  },
  idle_s: {
    unused: 'unused for a day',
    classes: ['last minute', 'last hour', 'last day', 'earlier'],
    title: 'When keys were last used',
    describeKey: s =>
      s < 2 ? 'It was used just now.' : `It was last used ${formatDuration(s * 1000)} ago.`,
  },
};
