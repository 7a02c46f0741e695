// Entry point of the "Data" view. The current screen is stored in the URL, so that the Back button
// and bookmarks work. No requests are made while the page is hidden.

import { callApi, latest, primaries } from './api.js';
import './console.js';
import {
  $,
  h,
  narrowScreen,
  screenHref,
  setChildren,
  showHeadline,
  showToast,
  updateChildren,
} from './dom.js';
import { showLock, toggleLock } from './edits.js';
import { formatError, formatNumber, roundEstimate } from './format.js';
import { showKey } from './key-screen.js';
import {
  FEW_KEYS_MAX,
  showAllKeys,
  showLegend,
  showOverview,
  showPattern,
  showSearch,
} from './screens.js';
import { showSidebar } from './sidebar.js';
import { drawTreemap, highlightTile, layOutTiles } from './treemap.js';

const POLL_INTERVAL_MS = 2000;
// Resample when the key count has changed by this share, subject to a minimum interval.
const RESAMPLE_THRESHOLD = 0.2;
const RESAMPLE_INTERVAL_MIN_MS = 60_000;

const sleep = ms => new Promise(resolve => setTimeout(resolve, ms));
const urlParams = () => new URLSearchParams(location.hash.slice(1));

async function whenVisible() {
  while (document.hidden) {
    await new Promise(resolve =>
      document.addEventListener('visibilitychange', resolve, { once: true }),
    );
  }
}

// --- screens -------------------------------------------------------------------------------------

let latestScreenId = 0;
let hasFailed = false;

async function showScreen() {
  const screenId = ++latestScreenId;
  const isCurrent = () => screenId === latestScreenId;
  const { memory } = latest;
  const [key, pattern, query] = ['key', 'pattern', 'search'].map(each => urlParams().get(each));
  const isHome = (key ?? pattern ?? query) === null;
  const hasFewKeys = memory?.patterns.length > 0 && memory.keys <= FEW_KEYS_MAX;
  $('inside').hidden = isHome && !hasFewKeys;
  document.body.classList.toggle('inside', !$('inside').hidden);
  highlightTile(pattern);
  layOutTiles();
  hasFailed = false;
  if (key !== null) {
    hasFailed = (await showKey(key, isCurrent)) === false;
    return;
  }
  if (query !== null) return showSearch(query, isCurrent);
  if (!memory) return;
  if (isHome) return hasFewKeys ? showAllKeys(isCurrent) : showOverview();
  const group = memory.patterns.find(each => each.pattern === pattern);
  if (!group) return showSearch(pattern, isCurrent);
  return showPattern(group, isCurrent, () => {
    location.hash = screenHref('search', pattern);
  });
}

function showNotes(error) {
  // Both responses may mention the same unreachable node, so keep only the more recent note.
  const notes = [...(latest.activity?.notes ?? []), ...(latest.memory?.notes ?? [])];
  const prefixes = notes.map(note => note.split(':')[0]);
  const distinctNotes = notes.filter((_, i) => prefixes.indexOf(prefixes[i]) === i);
  const paragraphs = (error ? [error] : distinctNotes).map(note => h('p', note));
  updateChildren($('notes'), paragraphs);
}

// --- sampling ------------------------------------------------------------------------------------

let latestSamplingId = 0;
let isSampling = false;
let sampledPrimaries = '';

function reachablePrimaries() {
  return primaries()
    .filter(node => node.answers)
    .map(node => node.number)
    .join();
}

async function sampleMemory(options) {
  const samplingId = ++latestSamplingId;
  const keysAtStart = latest.activity?.keys;
  isSampling = true;
  for (let request = options; samplingId === latestSamplingId; request = {}) {
    await whenVisible();
    const isFirst = !latest.memory;
    const nodes = reachablePrimaries();
    const memory = await callApi('memory', request);
    if (samplingId !== latestSamplingId) return;
    if (memory.error) break;
    latest.memory = { ...memory, receivedAt: Date.now(), keysAtStart };
    sampledPrimaries = nodes;
    drawTreemap();
    showLegend(sampleMemory);
    showNotes();
    // Avoid redrawing a screen while the user is reading it.
    const wasWaiting = isFirst && !urlParams().has('search');
    const isPatternComplete = urlParams().has('pattern') && !memory.is_growing;
    if (!location.hash || wasWaiting || isPatternComplete) showScreen();
    if (!memory.is_growing) break;
  }
  isSampling = false;
}

// Discard the sample, and ignore the response to any sampling request that is still in flight.
function discardSample() {
  latestSamplingId++;
  isSampling = false;
  latest.memory = null;
}

function hasKeyCountChanged(memory, activity) {
  const difference = Math.abs((activity.keys ?? 0) - (memory.keysAtStart ?? 0));
  if (memory.keys <= FEW_KEYS_MAX) return difference > 0;
  const isOld = Date.now() - memory.receivedAt > RESAMPLE_INTERVAL_MIN_MS;
  return difference > RESAMPLE_THRESHOLD * memory.keys && (isOld || !memory.is_estimate);
}

function resampleIfNeeded() {
  const { memory, activity } = latest;
  if (isSampling) return;
  if (!memory) return sampleMemory({ again: true });
  const hasSkippedNode = memory.notes.some(note => note.startsWith('Node'));
  if (hasSkippedNode || sampledPrimaries !== reachablePrimaries()) {
    return sampleMemory({ again: false });
  }
  if (hasKeyCountChanged(memory, activity)) sampleMemory({ again: true });
}

// --- polling -------------------------------------------------------------------------------------

function renderDatabaseOption(number) {
  const selected = number === latest.activity.database ? '' : null;
  return h('option', { value: number, selected }, `Database ${number}`);
}

function showServerInfo() {
  const { server, is_cluster, requests_per_second: rate, databases } = latest.activity;
  const count = primaries().length;
  const facts = [
    server,
    is_cluster && `${count} ${count === 1 ? 'primary' : 'primaries'}`,
    rate != null && `${formatNumber(roundEstimate(rate))} requests per second`,
  ];
  updateChildren($('source'), facts.filter(Boolean).join(' · '));
  $('database').hidden = databases.length < 2;
  updateChildren($('database'), databases.map(renderDatabaseOption));
}

async function pollActivity() {
  const activity = await callApi('activity');
  if (activity.error) {
    if (!latest.memory) showHeadline('No data is available.');
    return showNotes(formatError(activity));
  }
  latest.activity = activity;
  $('ring').hidden = !activity.has_ring;
  showServerInfo();
  showLock(activity);
  showSidebar();
  showNotes();
  if (latest.memory) showLegend(sampleMemory);
  if (!location.hash && latest.memory?.keys > FEW_KEYS_MAX) showOverview();
  if (hasFailed) showScreen();
  resampleIfNeeded();
}

// --- event handlers ------------------------------------------------------------------------------

onhashchange = async () => {
  if (location.hash === '#more') {
    history.back();
    return sampleMemory({ more: true });
  }
  // This URL has a new token from another run of the program, so reload to pick it up.
  if (/^#[0-9a-f]{32}$/.test(location.hash)) return location.reload();
  $('map').classList.add('moving');
  // Clear the panel, so that the previous key's buttons can't be clicked while this key loads.
  setChildren($('detail'));
  await showScreen();
  // Keep the focus in the list, so that Tab moves to the next key.
  if (!document.activeElement.closest('#keys, #console, dialog')) $('headline').focus();
};

addEventListener('changed', ({ detail: isLarge }) => {
  showScreen();
  if (isLarge || latest.memory?.keys <= FEW_KEYS_MAX) {
    sampleMemory({ again: true }).then(showScreen);
  }
});

onkeydown = event => {
  if ($('ask').open) return;
  const isTyping = event.target.matches('input, textarea, select');
  if (event.key === '/' && !isTyping) {
    event.preventDefault();
    $('find').focus();
  }
  if (event.key === 'Escape') {
    if (isTyping) {
      event.target.blur();
    } else {
      location.hash = '';
    }
  }
};

$('search').onsubmit = event => {
  event.preventDefault();
  const text = $('find').value;
  const targetHash = text && screenHref(text.includes('*') ? 'search' : 'key', text);
  if (targetHash === location.hash) {
    showScreen();
  } else {
    location.hash = targetHash;
  }
};

$('database').onchange = async () => {
  const response = await callApi('database', { number: Number($('database').value) });
  if (response.error) return showToast(formatError(response));
  discardSample();
  location.hash = '';
  pollActivity();
};

$('theme').onclick = () => {
  const { dataset } = document.documentElement;
  const prefersDark = matchMedia('(prefers-color-scheme: dark)').matches;
  const isDark = dataset.theme ? dataset.theme === 'dark' : prefersDark;
  dataset.theme = isDark ? 'light' : 'dark';
};

$('lock').onclick = toggleLock;

// On a phone, collapse the side panels so that only their one-line summaries are visible.
narrowScreen.onchange = () => {
  for (const panel of document.querySelectorAll('#side > details')) {
    panel.open = !narrowScreen.matches;
  }
};

narrowScreen.onchange();
new ResizeObserver(layOutTiles).observe($('map'));

for (let isFirst = true; ; isFirst = false) {
  await whenVisible();
  await pollActivity();
  if (isFirst && latest.activity) showScreen();
  await sleep(POLL_INTERVAL_MS);
}
