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
  const count = latest.memory.is_estimate ? roundEstimate(group.keys) : group.keys;
  return formatCount(count, 'key');
}

export const groupTitle = group => group.only_key ?? group.pattern;
export const isWasted = group => group.expiring_share < 0.05 && group.unused_bytes > 0;

export function describeExpiration(group) {
  if (!group.expiring_share) return group.keys === 1 ? 'never expires' : 'never expire';
  if (group.expiring_share < 0.95) {
    return group.expiring_share < 0.5 ? 'most never expire' : 'some never expire';
  }
  return (
    `${group.keys === 1 ? 'expires' : 'expire'} within ` +
    `${formatDuration(group.longest_lifetime_ms)}`
  );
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

function renderUnusedStripes(group, share) {
  const selector = isWasted(group) ? 'span.unread.bad' : 'span.unread';
  const label = `${formatSize(group.unused_bytes)} ${USAGE_LABELS[latest.memory.usage].unused}`;
  return h(selector, { style: { '--share': `${share * 100}%` } }, h('span', label));
}

function renderTileLabel(group, title) {
  const wrappableTitle = title.split(WRAP_POINTS).map(part => [part, h('wbr')]);
  const count = h('span', formatKeyCount(group), group.node && ` on node ${group.node}`);
  return h(
    'span.words',
    h('span.name.whole', wrappableTitle),
    h('span.name.brief', abbreviate(title)),
    group.bytes > 0 && h('span.size', formatSize(group.bytes)),
    h('span.small', count, h('span', describeExpiration(group))),
  );
}

function patternTile(group) {
  const title = truncate(groupTitle(group), 100);
  const share = group.unused_bytes / group.bytes;
  const facts = [formatSize(group.bytes), formatKeyCount(group), describeExpiration(group)];
  return {
    id: screenHref(group.only_key === null ? 'pattern' : 'key', groupTitle(group)),
    area: latest.memory.bytes ? group.bytes : group.keys,
    title,
    share,
    pattern: group.pattern,
    className: group.node ? `skewed ${shardColorClass(group.node)}` : '',
    tooltip: `${title}: ${facts.join(', ')}`,
    children: [share > 0.02 && renderUnusedStripes(group, share), renderTileLabel(group, title)],
  };
}

function remainderTile({ id, area, title, shortTitle, hint }) {
  const size = formatSize(area);
  const children = h(
    'span.words',
    h('span.name.whole', title),
    h('span.name.brief', shortTitle),
    h('span.size', size),
  );
  return { id, area, title, className: 'rest', tooltip: `${title}: ${size}. ${hint}`, children };
}

// Return the tiles for the latest sample, largest first.
function currentTiles() {
  const { patterns, other_bytes, other_patterns, unseen_bytes } = latest.memory;
  const small = patterns.filter(group => group.share !== null && group.share < TILE_SHARE_MIN);
  const large = patterns.filter(group => !small.includes(group));
  const others = remainderTile({
    id: screenHref('search', '*'),
    area: small.reduce((total, group) => total + group.bytes, other_bytes),
    title: formatCount(other_patterns + small.length, 'other pattern'),
    shortTitle: 'others',
    hint: 'These patterns are too small to display.',
  });
  const unseen = remainderTile({
    id: '#more',
    area: unseen_bytes,
    title: 'not in the sample',
    shortTitle: 'unseen',
    hint:
      'This is often a few very large keys, which "clustrio cluster bigkeys" can find. ' +
      'Click to sample more keys.',
  });
  return [...large.map(patternTile), others, unseen]
    .filter(tile => tile.area > 0)
    .sort((a, b) => b.area - a.area);
}

export function drawTreemap() {
  const oldTiles = tiles;
  tiles = new Map();
  for (const tile of currentTiles()) {
    const element = oldTiles.get(tile.id)?.element ?? h('a', { href: tile.id });
    element.className = `tile ${tile.className}`;
    element.title = tile.tooltip;
    updateChildren(element, tile.children);
    tiles.set(tile.id, { ...tile, element });
  }
  const elements = [...tiles.values()].map(tile => tile.element);
  const focused = document.activeElement;
  const shown = $('map').children;
  const hasChanged =
    elements.length !== shown.length || elements.some((each, i) => each !== shown[i]);
  if (hasChanged) $('map').replaceChildren(...elements);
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
  function worstAspectRatio(count) {
    const row = items.slice(0, count);
    const ratios = row.map(each => (each.area * scale) / depthOf(row) ** 2);
    return Math.max(...ratios.flatMap(ratio => [ratio, 1 / ratio]));
  }
  let count = 1;
  while (count < items.length && worstAspectRatio(count + 1) <= worstAspectRatio(count)) count++;

  const row = items.slice(0, count);
  const depth = depthOf(row);
  const isWide = width >= height;
  const boxes = [];
  let offset = 0;
  for (const { area } of row) {
    const length = (area * scale) / depth || 0;
    boxes.push(isWide ? [x, y + offset, depth, length] : [x + offset, y, length, depth]);
    offset += length;
  }
  const freeBox = isWide
    ? [x + depth, y, width - depth, height]
    : [x, y + depth, width, height - depth];
  return [...boxes, ...squarify(items.slice(count), ...freeBox)];
}

function layOutStrip(items, width, height) {
  const boxes = [];
  let offset = 0;
  for (const { area } of items) {
    const length = (area / totalArea(items)) * width;
    boxes.push([offset, 0, length, height]);
    offset += length;
  }
  return boxes;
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

// Return the size of a tile's font, and the space that its name can't use, in pixels.
function textMetrics({ isStrip, isSmall, isLarge }) {
  if (isSmall) {
    const charWidth = narrowScreen.matches ? 6 : 6.65;
    return { charWidth, lineHeight: 15, marginX: isStrip ? 11 : 7, marginY: 34 };
  }
  if (isLarge) return { charWidth: 9.1, lineHeight: 20, marginX: 30, marginY: 70 };
  return { charWidth: 7.9, lineHeight: 20, marginX: 30, marginY: 50 };
}

function placeTile({ style }, [x, y, width, height]) {
  const left = Math.round(x);
  const top = Math.round(y);
  style.left = `${left}px`;
  style.top = `${top}px`;
  style.width = `${Math.round(x + width) - left}px`;
  style.height = `${Math.round(y + height) - top}px`;
}

// Show the full name if it fits, wrapping it if necessary. Otherwise show its short form, which the
// style sheet truncates.
function fitTileLabel({ title, share, element }, [, , width, height], isStrip, mapHeight) {
  const isNarrow = narrowScreen.matches;
  const isSmall = isStrip || width < (isNarrow ? 120 : 135) || height < (isNarrow ? 80 : 125);
  const isLarge = mapHeight > 560 && width > 220 && height > 220;
  const { charWidth, lineHeight, marginX, marginY } = textMetrics({ isStrip, isSmall, isLarge });
  const columns = Math.floor((width - marginX) / charWidth);
  const lines = isStrip ? 1 : Math.max(1, Math.floor((height - marginY) / lineHeight));
  const parts = title.split(WRAP_POINTS);
  // Only break words in tiles that are wide enough.
  const hasUnbreakableWord = columns < 12 && parts.some(part => part.length > columns);
  const isAbbreviated = countWrappedLines(parts, columns) > lines || hasUnbreakableWord;
  const hidesStripeLabel = share * height < 42 || width < 190 || height < (isNarrow ? 100 : 170);
  const { classList } = element;
  classList.toggle('large', isLarge);
  classList.toggle('long', width > 290);
  classList.toggle('little', !isStrip && isSmall);
  classList.toggle('short', isAbbreviated);
  classList.toggle('cramped', width < 50 || height < 46);
  classList.toggle('tiny', (isAbbreviated && columns < 3) || (!isStrip && height < 28));
  classList.toggle('unlabelled', hidesStripeLabel);
}

export function layOutTiles() {
  const { clientWidth, clientHeight } = $('map');
  const isStrip = !$('inside').hidden;
  const items = [...tiles.values()];
  const boxes = isStrip
    ? layOutStrip(items, clientWidth, clientHeight)
    : squarify(items, 0, 0, clientWidth, clientHeight);
  for (const [i, tile] of items.entries()) {
    placeTile(tile.element, boxes[i]);
    fitTileLabel(tile, boxes[i], isStrip, clientHeight);
  }
}
