// The overview, pattern and search screens.

import { callApi, latest, nodeBadge, primaries, shardColorClass } from './api.js';
import {
  $,
  button,
  h,
  percentBar,
  renderKeyName,
  screenHref,
  screenLink,
  setChildren,
  showHeadline,
  updateChildren,
} from './dom.js';
import { deleteMatching } from './edits.js';
import {
  USAGE_LABELS,
  capitalize,
  formatCount,
  formatDuration,
  formatError,
  formatNumber,
  formatPercent,
  formatSize,
  roundEstimate,
} from './format.js';
import { describeExpiration, formatKeyCount, groupTitle, isWasted } from './treemap.js';
import { renderPreview } from './value-views.js';

// With this many keys or fewer, a list is more useful than a map.
export const FEW_KEYS_MAX = 200;
// Roughly how many characters of a key fit in the list.
const VISIBLE_KEY_CHARS = 24;

export function breadcrumbs(pattern) {
  return [
    h('a.link', { href: '#' }, 'All keys'),
    pattern != null && [' › ', screenLink('pattern', pattern)],
    '\u2002·\u2002',
  ];
}

export function showOverview() {
  const { patterns, usage, bytes, keys, is_estimate } = latest.memory;
  const misses = latest.activity?.misses;
  if (!patterns.length) {
    if (keys || latest.memory.notes.length) return showHeadline('No keys can be displayed.');
    const [host, port] = (latest.activity?.server ?? 'localhost:6379').split(/:(?=\d+$)/);
    return showHeadline('There are no keys yet.', [
      'Store one with the console below, or from a shell: ',
      renderKeyName(`clustrio cli -h ${host} -p ${port} SET greeting hello`),
    ]);
  }
  const wasted = patterns
    .filter(group => isWasted(group) && group.unused_bytes > 0.1 * bytes)
    .sort((a, b) => b.unused_bytes - a.unused_bytes)[0];
  const group = wasted ?? patterns[0];
  const unused = group.unused_bytes / group.bytes;
  const isSingleKey = group.keys === 1;
  showHeadline(
    [
      renderKeyName(groupTitle(group), 60),
      bytes
        ? ` fills ${is_estimate ? 'about ' : ''}${formatPercent(group.share)} of your data.`
        : ` has ${formatKeyCount(group)}.`,
    ],
    [
      isSingleKey
        ? `This key ${describeExpiration(group)}`
        : group.expiring_share > 0 && group.expiring_share < 0.95
          ? `Of its ${formatKeyCount(group)}, ${describeExpiration(group)}`
          : `Its ${formatKeyCount(group)} ${describeExpiration(group)}`,
      unused > 0.05 && [
        ', and ',
        h(
          `b.${wasted ? 'signal' : ''}`,
          `${isSingleKey ? 'is' : `${formatPercent(unused)} are`} ${USAGE_LABELS[usage].unused}`,
        ),
      ],
      '. ',
      misses?.evicted_per_second > 0 &&
        h(
          'span.wide',
          `Memory is full, so about ${formatCount(roundEstimate(misses.evicted_per_second), 'key')} are evicted per second.`,
        ),
    ],
  );
}

export function showLegend(sampleMemory) {
  const {
    patterns,
    usage,
    keys,
    sampled_keys,
    is_estimate,
    is_growing,
    can_extend,
    age_s,
    receivedAt,
  } = latest.memory;
  const age_ms = age_s * 1000 + Date.now() - receivedAt;
  updateChildren(
    $('legend'),
    patterns.some(group => group.unused_bytes) &&
      h('span', h('i.unread'), USAGE_LABELS[usage].unused),
    patterns.some(isWasted) && h('span', h('i.unread.bad'), 'and never expires'),
    patterns.some(group => group.node) &&
      h(
        'span',
        primaries()
          .slice(0, 8)
          .map(node => h(`i.${shardColorClass(node.number)}`)),
        'on one node',
      ),
    h(
      'p',
      is_estimate
        ? `Estimated from ${formatNumber(sampled_keys)} of ${formatCount(keys, 'key')}`
        : `Counted: ${formatCount(keys, 'key')}`,
      is_growing
        ? ' so far …'
        : [
            age_ms > 60_000 &&
              h('span.wide', `, ${formatCount(Math.floor(age_ms / 60_000), 'minute')} ago`),
            '. ',
            button('Refresh', () => sampleMemory({ again: true })),
            can_extend && [' · ', button('Sample more', () => sampleMemory({ more: true }))],
          ],
    ),
  );
}

// Return the prefix that all keys share, if the list would otherwise cut off the part that differs.
function commonPrefix(keys) {
  if (keys.length < 2 || keys.every(({ key }) => key.length <= VISIBLE_KEY_CHARS)) return '';
  // Split into characters and escapes, so that neither is cut in half.
  const units = keys[0].key.slice(0, 1000).match(/\\x[0-9a-f]{2}|[^]/gu) ?? [];
  let prefix = '';
  for (const unit of units) {
    if (
      !keys.every(
        ({ key }) =>
          key.length > prefix.length + unit.length && key.startsWith(unit, prefix.length),
      )
    ) {
      break;
    }
    prefix += unit;
  }
  return prefix.length > VISIBLE_KEY_CHARS / 3 ? prefix : '';
}

function deleteButton(pattern) {
  return (
    /[^*]/.test(pattern) &&
    h(
      'div.tools',
      h('span'),
      button('Delete matching keys', () => deleteMatching(pattern), 'line'),
    )
  );
}

export function showKeyList(title, keys, currentKey, findMore) {
  const list = $('keys');
  const scrollTop = list.dataset.title === title ? list.scrollTop : 0;
  const prefix = commonPrefix(keys);
  list.hidden = !keys.length;
  list.dataset.title = title;
  setChildren(
    list,
    h('header', h('h2', title), h('span.soft.small', 'largest first')),
    prefix && h('p.shared.soft.small', 'All start with ', renderKeyName(prefix)),
    keys.map(each =>
      h(
        'a.row',
        {
          href: screenHref('key', each.key),
          title: each.key.slice(0, 1000),
          'aria-current': each.key === currentKey ? 'true' : null,
        },
        nodeBadge(each.node),
        h('span.cut', prefix && h('span.soft', '…'), renderKeyName(each.key.slice(prefix.length))),
        h('span.soft', formatSize(each.bytes)),
      ),
    ),
    findMore && button('Find more', findMore, 'line'),
  );
  list.scrollTop = scrollTop;
}

export const keyListTitle = () => (latest.memory?.is_estimate ? 'Keys in the sample' : 'Keys');

// Preview the largest key, unless reading it would count as an access.
async function previewLargestKey(keys, isCurrent) {
  if (!keys.length) return;
  const container = h(
    'div.example',
    h('h2', 'The largest of these is ', screenLink('key', keys[0].key), '.'),
  );
  $('detail').append(container);
  if (latest.activity?.counts_as_use !== false) return;
  const keyInfo = await callApi('key', { key: keys[0].key, cursor: '' });
  if (isCurrent() && keyInfo.exists) container.append(renderPreview(keyInfo) || '');
}

export function showAllKeys(isCurrent) {
  const { keys, bytes, largest } = latest.memory;
  showHeadline(
    `${capitalize(formatCount(keys, 'key'))} ${keys === 1 ? 'takes' : 'take'} ${formatSize(bytes)}.`,
    `With more than ${FEW_KEYS_MAX} keys, this becomes a map of your memory.`,
  );
  showKeyList('All keys', largest);
  setChildren($('detail'));
  return previewLargestKey(largest, isCurrent);
}

function barChart(title, labels, shares, classNames = []) {
  return h(
    'section',
    h('h2', title),
    labels.map((label, i) =>
      h(
        'p.row',
        h('span.soft', label),
        percentBar(shares[i], classNames[i]),
        h('span', shares[i] ? formatPercent(shares[i]) : h('span.soft', '–')),
      ),
    ),
  );
}

export async function showPattern(group, isCurrent, searchFor) {
  const details = await callApi('pattern', { pattern: group.pattern });
  const usage = USAGE_LABELS[latest.memory.usage];
  if (!isCurrent()) return;
  if (details.error) return showHeadline(formatError(details));
  const about = latest.memory.is_estimate ? 'about ' : '';
  const stripes = `unread.${isWasted(group) ? 'bad' : ''}`;
  const unusedIndex = latest.memory.usage === 'idle_s' ? 3 : 0;
  showHeadline(
    [
      renderKeyName(group.pattern, 60),
      ` takes ${about}${formatSize(group.bytes)} in ${formatKeyCount(group)}.`,
    ],
    [
      breadcrumbs(),
      isWasted(group)
        ? [
            'They have no TTL, and ',
            h('b.signal', `${formatSize(group.unused_bytes)} are ${usage.unused}`),
            '.',
          ]
        : `${capitalize(describeExpiration(group)).replace(/^(Never|Expire)/, word => `They ${word.toLowerCase()}`)}.`,
      about && ` Estimated from ${formatCount(group.sampled_keys, 'key')}.`,
    ],
  );
  showKeyList(keyListTitle(), details.keys, null, about && searchFor);
  setChildren(
    $('detail'),
    deleteButton(group.pattern),
    h(
      'div.charts',
      barChart(
        group.expiring_share
          ? `${group.expiring_share === 1 ? 'All' : formatPercent(group.expiring_share)} expire within ${formatDuration(group.longest_lifetime_ms)}.`
          : 'None of them expires.',
        ['within an hour', 'within a day', 'later', 'never'],
        details.ttls,
      ),
      details.uses.some(Boolean) &&
        barChart(
          details.uses[unusedIndex]
            ? `${formatPercent(details.uses[unusedIndex])} are ${usage.unused}.`
            : usage.title,
          usage.classes,
          details.uses,
          { [unusedIndex]: stripes },
        ),
      group.bytes > 0 &&
        barChart(
          `A typical key takes ${formatSize(details.typical_bytes)}.`,
          [...details.size_bounds.map(bound => `up to ${formatSize(bound)}`), 'larger'],
          details.sizes,
        ),
      details.nodes.length > 1 &&
        barChart(
          group.node ? `Node ${group.node} has nearly all of them.` : 'Distribution across nodes',
          details.nodes.map(([n]) => `node ${n}`),
          details.nodes.map(([, share]) => share),
          details.nodes.map(([n]) => shardColorClass(n)),
        ),
    ),
  );
  await previewLargestKey(details.keys, isCurrent);
}

// The most recent search. It only continues when the user asks for more.
let lastSearch = {};
export const searchContaining = key => lastSearch.keys?.has(key) && lastSearch;
export const searchResults = () => [...lastSearch.keys.values()].sort((a, b) => b.bytes - a.bytes);

export async function showSearch(pattern, isCurrent, isContinuation = false) {
  if (!isContinuation) {
    showHeadline(['Searching for ', renderKeyName(pattern, 60), ' …'], breadcrumbs());
    const sampled = await callApi('pattern', { pattern });
    if (!isCurrent()) return;
    lastSearch = {
      pattern,
      cursors: null,
      scannedCount: 0,
      keys: new Map(latest.memory?.is_estimate ? sampled.keys?.map(each => [each.key, each]) : []),
    };
  }
  const search = lastSearch;
  const page = await callApi('search', { pattern, cursors: search.cursors });
  if (!isCurrent()) return;
  if (page.error) return showHeadline(formatError(page), breadcrumbs());
  for (const each of page.keys) search.keys.set(each.key, each);
  Object.assign(search, {
    cursors: page.cursors,
    scannedCount: search.scannedCount + page.looked_at,
  });
  const keys = searchResults();
  const findMore = page.cursors && (() => showSearch(pattern, isCurrent, true));
  const suffix = findMore ? ' so far' : '';
  updateChildren(
    $('headline'),
    renderKeyName(pattern, 60),
    ` matches ${keys.length ? formatCount(keys.length, 'key') : 'nothing'}${suffix}.`,
  );
  setChildren(
    $('advice'),
    breadcrumbs(),
    findMore
      ? [
          `Scanned about ${formatCount(search.scannedCount, 'key')}. `,
          button('Scan more', findMore),
        ]
      : 'All keys were scanned.',
    page.notes.map(note => h('span.signal', ` ${note}`)),
  );
  showKeyList(`Found${suffix}`, keys, null, findMore);
  setChildren($('detail'), (keys.length > 0 || findMore) && deleteButton(pattern));
  await previewLargestKey(keys, isCurrent);
}
