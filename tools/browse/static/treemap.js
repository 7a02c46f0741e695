// A treemap of memory usage, with one tile per key pattern.

import { latest, shardColorClass } from './api.js';
import { $, h, narrowScreen, screenHref, truncate, updateChildren } from './dom.js';
import { USAGE_LABELS, formatCount, formatDuration, formatSize, roundEstimate } from './format.js';

// Smaller tiles would be too small to click.
const TILE_SHARE_MIN = 0.002;
// The positions where a name is preferably wrapped.
const WRAP_POINTS = /(?<=[:./| ])(?!\*)/;

// Tiles are keyed by link, so that a redraw moves existing elements instead of replacing them.
let tiles = new Map();

export function formatKeyCount(group) {
  return formatCount(latest.memory.is_estimate ? roundEstimate(group.keys) : group.keys, 'key');
}

export const groupTitle = group => group.only_key ?? group.pattern;
export const isWasted = group => group.expiring_share < 0.05 && group.unused_bytes > 0;

export function describeExpiration(group) {
  if (!group.expiring_share) return group.keys === 1 ? 'never expires' : 'never expire';
  if (group.expiring_share < 0.95) {
    return group.expiring_share < 0.5 ? 'most never expire' : 'some never expire';
  }
  return `${group.keys === 1 ? 'expires' : 'expire'} within ${formatDuration(group.longest_lifetime_ms)}`;
}

// Return the most distinctive part of a name, for tiles that are too small for the full name.
function abbreviate(title) {
  const parts = title.split(/[:./|]/).filter(part => part && part !== '*');
  // Django's keys start with a version number, and continue with a dotted path.
  if (/^:[\d*]+:/.test(title)) return `…${parts.at(-1) ?? title}`;
  const isShared =
    latest.memory.patterns.filter(group => groupTitle(group).startsWith(`${parts[0]}:`)).length > 1;
  return isShared ? `…${parts.at(-1)}` : `${parts[0] ?? title}…`;
}

function patternTile(group) {
  const title = truncate(groupTitle(group), 100);
  const shortTitle = abbreviate(title);
  const share = group.unused_bytes / group.bytes;
  const stripes =
    share > 0.02 &&
    h(
      `span.unread.${isWasted(group) ? 'bad' : ''}`,
      { style: { '--share': `${share * 100}%` } },
      h('span', `${formatSize(group.unused_bytes)} ${USAGE_LABELS[latest.memory.usage].unused}`),
    );
  const label = h(
    'span.words',
    h(
      'span.name.whole',
      title.split(WRAP_POINTS).map(part => [part, h('wbr')]),
    ),
    h('span.name.brief', shortTitle),
    group.bytes > 0 && h('span.size', formatSize(group.bytes)),
    h(
      'span.small',
      h('span', formatKeyCount(group), group.node && ` on node ${group.node}`),
      h('span', describeExpiration(group)),
    ),
  );
  return {
    id: screenHref(group.only_key === null ? 'pattern' : 'key', groupTitle(group)),
    area: latest.memory.bytes ? group.bytes : group.keys,
    title,
    share,
    pattern: group.pattern,
    className: group.node ? `skewed ${shardColorClass(group.node)}` : '',
    tooltip: `${title}: ${formatSize(group.bytes)}, ${formatKeyCount(group)}, ${describeExpiration(group)}`,
    children: [stripes, label],
  };
}

function remainderTile(id, area, title, shortTitle, tooltip) {
  return {
    id,
    area,
    title,
    className: 'rest',
    tooltip: `${title}: ${formatSize(area)}. ${tooltip}`,
    children: h(
      'span.words',
      h('span.name.whole', title),
      h('span.name.brief', shortTitle),
      h('span.size', formatSize(area)),
    ),
  };
}

export function drawTreemap() {
  const { patterns, other_bytes, other_patterns, unseen_bytes } = latest.memory;
  const small = patterns.filter(group => group.share !== null && group.share < TILE_SHARE_MIN);
  const newTiles = [
    ...patterns.filter(group => !small.includes(group)).map(patternTile),
    remainderTile(
      screenHref('search', '*'),
      small.reduce((total, group) => total + group.bytes, other_bytes),
      formatCount(other_patterns + small.length, 'other pattern'),
      'others',
      'These patterns are too small to display.',
    ),
    remainderTile(
      '#more',
      unseen_bytes,
      'not in the sample',
      'unseen',
      'This is often a few very large keys, which "clustrio cluster bigkeys" can find. Click to sample more keys.',
    ),
  ]
    .filter(tile => tile.area > 0)
    .sort((a, b) => b.area - a.area);
  const oldTiles = tiles;
  tiles = new Map(
    newTiles.map(tile => [
      tile.id,
      { ...tile, element: oldTiles.get(tile.id)?.element ?? h('a', { href: tile.id }) },
    ]),
  );
  for (const { element, className, tooltip, children } of tiles.values()) {
    Object.assign(element, { className: `tile ${className}`, title: tooltip });
    updateChildren(element, children);
  }
  const elements = [...tiles.values()].map(tile => tile.element);
  const focused = document.activeElement;
  if (
    elements.length !== $('map').children.length ||
    elements.some((each, i) => each !== $('map').children[i])
  ) {
    $('map').replaceChildren(...elements);
  }
  if (elements.includes(focused)) focused.focus({ preventScroll: true });
  layOutTiles();
}

export function highlightTile(pattern) {
  for (const tile of tiles.values()) {
    tile.element.ariaCurrent = pattern != null && tile.pattern === pattern ? 'true' : null;
  }
}

const totalArea = items => items.reduce((total, each) => total + each.area, 0);

// Squarified treemap layout: add tiles to a row as long as its worst aspect ratio improves.
function squarify(items, x, y, width, height) {
  if (!items.length) return [];
  const side = Math.min(width, height);
  const scale = (width * height) / totalArea(items);
  const depthOf = row => (totalArea(row) * scale) / side || 0;
  const worstAspectRatio = row =>
    Math.max(
      ...row
        .map(each => (each.area * scale) / depthOf(row) ** 2)
        .flatMap(ratio => [ratio, 1 / ratio]),
    );
  let count = 1;
  let offset = 0;
  while (
    count < items.length &&
    worstAspectRatio(items.slice(0, count + 1)) <= worstAspectRatio(items.slice(0, count))
  ) {
    count++;
  }
  const depth = depthOf(items.slice(0, count));
  const rest = items.slice(count);
  const row = items.slice(0, count).map(each => {
    const length = (each.area * scale) / depth || 0;
    const from = (offset += length) - length;
    return width >= height ? [x, y + from, depth, length] : [x + from, y, length, depth];
  });
  return [
    ...row,
    ...(width >= height
      ? squarify(rest, x + depth, y, width - depth, height)
      : squarify(rest, x, y + depth, width, height - depth)),
  ];
}

function layOutStrip(items, width, height) {
  let offset = 0;
  return items
    .map(each => (each.area / totalArea(items)) * width)
    .map(length => [(offset += length) - length, 0, length, height]);
}

// Return the number of lines that the parts of a name take when they are wrapped.
function countWrappedLines(parts, columns) {
  if (columns < 1) return Infinity;
  let lines = 1;
  let used = 0;
  for (const { length } of parts) {
    if (used && used + length > columns) {
      lines++;
      used = 0;
    }
    for (used += length; used > columns; used -= columns) lines++;
  }
  return lines;
}

export function layOutTiles() {
  const { clientWidth, clientHeight } = $('map');
  const isStrip = !$('inside').hidden;
  const items = [...tiles.values()];
  const boxes = isStrip
    ? layOutStrip(items, clientWidth, clientHeight)
    : squarify(items, 0, 0, clientWidth, clientHeight);
  boxes.forEach(([x, y, width, height], i) => {
    const left = Math.round(x);
    const top = Math.round(y);
    const {
      title,
      share,
      element: { style, classList },
    } = items[i];
    Object.assign(style, {
      left: `${left}px`,
      top: `${top}px`,
      width: `${Math.round(x + width) - left}px`,
      height: `${Math.round(y + height) - top}px`,
    });
    // Show the full name if it fits, wrapping it if necessary. Otherwise show its short form, which
    // the style sheet truncates.
    const isSmall =
      isStrip ||
      width < (narrowScreen.matches ? 120 : 135) ||
      height < (narrowScreen.matches ? 80 : 125);
    const isLarge = clientHeight > 560 && width > 220 && height > 220;
    const columns = Math.floor(
      (width - (isSmall ? (isStrip ? 11 : 7) : 30)) /
        (isSmall ? (narrowScreen.matches ? 6 : 6.65) : isLarge ? 9.1 : 7.9),
    );
    // Leave room for the size below the name. Only break words in tiles that are wide enough.
    const lines = isStrip
      ? 1
      : Math.max(
          1,
          Math.floor((height - (isSmall ? 34 : isLarge ? 70 : 50)) / (isSmall ? 15 : 20)),
        );
    const parts = title.split(WRAP_POINTS);
    const isAbbreviated =
      countWrappedLines(parts, columns) > lines ||
      (columns < 12 && parts.some(part => part.length > columns));
    classList.toggle('large', isLarge);
    classList.toggle('long', width > 290);
    classList.toggle('little', !isStrip && isSmall);
    classList.toggle('short', isAbbreviated);
    classList.toggle('cramped', width < 50 || height < 46);
    classList.toggle('tiny', (isAbbreviated && columns < 3) || (!isStrip && height < 28));
    classList.toggle(
      'unlabelled',
      share * height < 42 || width < 190 || height < (narrowScreen.matches ? 100 : 170),
    );
  });
}
