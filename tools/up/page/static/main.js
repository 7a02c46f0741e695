// The page's entry point: view state, painting and input handling.

import { $, setHtml, setText, sizeOf } from './dom.js';
import { formatClock } from './messages.js';
import { slotCountOf } from './nodes.js';
import {
  paintHeadline,
  paintIncidentLog,
  paintNodeList,
  paintPlan,
  paintToolbar,
} from './panels.js';
import { Playback } from './playback.js';
import { focusNode, nodesInRingOrder, paintAnimations, paintRing } from './ring.js';
import { Source } from './source.js';
import { paintStats, paintTimeline, visibleRange } from './timeline.js';

// A smaller delay behind a live cluster isn't pointed out.
const NOTICEABLE_LAG_MS = 1500;
// The repaint interval for text while there are no new events.
const IDLE_REPAINT_MS = 100;
const SHORTCUTS = {
  k: 'kill',
  p: 'pause',
  c: 'isolate',
  s: 'throttle',
  t: 'failover',
  m: 'move',
  r: 'heal',
  a: 'add',
  w: 'wipe',
  escape: 'cancel',
};

// The event source's current error or status message, if any.
let sourceStatus = '';
const source = new Source(text => {
  sourceStatus = text;
  requestAnimationFrame(paint);
});
const playback = new Playback(source, () => {
  $('speed').value = 'auto';
});
// What the painting functions need besides the cluster's state.
const view = {
  selectedNode: 1,
  // The source of a slot migration, while the user is choosing the target.
  moveSource: null,
  searchedKey: '',
  hasShortcuts: true,
  isLive: source.isLive,
  get t() {
    return playback.t;
  },
  get incident() {
    return playback.state.incidents.at(-1);
  },
  elapsedSince: t => playback.elapsedSince(t),
};

// --- painting ------------------------------------------------------------------------------------

function paint() {
  const state = playback.state;
  if (!state.nodes.has(view.selectedNode) && state.nodes.size) {
    view.selectedNode = state.nodes.keys().next().value;
  }
  // If there is no cluster yet, the headline shows the message instead.
  $('offline').hidden = !sourceStatus || !state.nodes.size;
  setText($('offline'), sourceStatus);
  paintToolbar(state, view);
  paintPlan(state);
  paintRing(state, view);
  paintText(state);
  // During playback, the animation loop paints the moving parts.
  if (!playback.isPlaying) paintAnimations(state, view);
  setText($('go'), playback.isPlaying ? '❚❚' : '▶');
  $('go').setAttribute('aria-label', playback.isPlaying ? 'Pause' : 'Play');
  const port = +[...state.nodes.values()][0]?.addr.split(':').at(-1);
  if (port && source.isLive) {
    setHtml($('connect'), `RedisCluster("127.0.0.1", ${port})<br>redis-cli -c -p ${port}`);
    setText($('source'), `Live on this machine, port ${port}`);
  }
}

function paintText(state) {
  paintHeadline(state, sourceStatus);
  paintIncidentLog(state, view);
  paintNodeList(state, view);
  paintStats(state);
  paintTimeline(source.log, playback);
}

function showToast(text) {
  $('toast').hidden = !text;
  setText($('toast'), text ?? '');
  clearTimeout(showToast.timer);
  if (text) showToast.timer = setTimeout(() => showToast(), 6000);
}

// --- mouse, touch and keyboard input -------------------------------------------------------------

async function sendAction(verb, n, params = {}) {
  playback.beginAction();
  if (source.isLive) paint();
  showToast(await source.act(verb, n, params, playback.t));
  playback.endAction();
}

function goToPresent() {
  playback.goToPresent();
  paint();
}

function selectNode(n) {
  const state = playback.state;
  if (view.moveSource && n !== view.moveSource && !state.nodes.get(n)?.primary) {
    const count = Math.min(1000, Math.ceil(slotCountOf(state, view.moveSource) / 2));
    const from = view.moveSource;
    view.moveSource = null;
    sendAction('move', from, { from, to: n, count });
  } else {
    view.moveSource = null;
    view.selectedNode = n;
  }
  paint();
}

function runCommand(verb, n = view.selectedNode) {
  const state = playback.state;
  const node = state.nodes.get(n);
  if (!node) return;
  view.selectedNode = n;
  if (verb === 'cancel') {
    view.moveSource = null;
  } else if (verb === 'move') {
    view.moveSource = slotCountOf(state, n) ? n : null;
  } else if (verb === 'add') {
    if (view.isLive) sendAction('add', n, {});
  } else if (verb === 'wipe') {
    if (state.plan) sendAction(verb, n);
  } else if ((verb === 'heal') === Boolean(node.fault)) {
    sendAction(node.crashed ? 'restart' : verb, n);
  }
  paint();
}

function resizeCluster(name, delta) {
  // Use the latest plan, because the displayed state may be in the past.
  const { shards, replicas } =
    source.log.findLast(event => event.what === 'plan') ?? playback.state.plan;
  const shape = { shards, replicas };
  sendAction('shape', null, { ...shape, [name]: shape[name] + delta });
}

function togglePlayback() {
  playback.toggle();
  paint();
}

function stepToEvent(direction) {
  playback.step(direction);
  paint();
}

function toggleTheme() {
  const { dataset } = document.documentElement;
  const prefersDark = matchMedia('(prefers-color-scheme: dark)').matches;
  const isDark = dataset.theme ? dataset.theme === 'dark' : prefersDark;
  dataset.theme = isDark ? 'light' : 'dark';
}

async function copyLink() {
  const link = source.shareUrl();
  history.replaceState(null, '', link);
  try {
    await navigator.clipboard.writeText(link);
    showToast('Link copied. Anyone who opens it will see exactly this run.');
  } catch {
    showToast('The link is now in the address bar. Anyone who opens it will see exactly this run.');
  }
}

// Start a new cluster and reset playback.
async function restart(options) {
  if (!(await source.startCluster(options))) return;
  playback.reset();
  view.selectedNode = 1;
  view.moveSource = null;
}

const BUTTON_HANDLERS = {
  go: togglePlayback,
  next: () => stepToEvent(1),
  back: () => stepToEvent(-1),
  now: goToPresent,
  send: () => sendAction('requests', null, { on: !playback.state.isSendingRequests }),
  theme: toggleTheme,
  share: copyLink,
  fresh: () => $('setup').showModal(),
  help: () => $('keys').showModal(),
};

document.addEventListener('click', event => {
  const element = event.target.closest('button, .node');
  if (!element) return;
  const { act: verb, n, pick: picked, do: action, t, find, shape, by } = element.dataset;
  if (find !== undefined) {
    $('find').value = find;
    view.searchedKey = find;
    paint();
  } else if (shape) {
    resizeCluster(shape, +by);
  } else if (verb) {
    runCommand(verb, n ? +n : undefined);
  } else if (n || picked) {
    selectNode(+(n ?? picked));
  } else if (action === 'again') {
    playback.replayIncident(+t);
    paint();
  } else {
    BUTTON_HANDLERS[element.id]?.();
  }
});
document.addEventListener('dblclick', event => {
  const n = +event.target.closest('.node')?.dataset.n;
  if (n) runCommand(playback.state.nodes.get(n).fault ? 'heal' : 'kill', n);
});

function moveFocus(element, step) {
  const order = nodesInRingOrder();
  const to = order.at((order.indexOf(+element.dataset.n) + step) % order.length);
  if (!view.moveSource) selectNode(to);
  focusNode(to);
}

document.addEventListener('keydown', event => {
  const element = document.activeElement;
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (document.querySelector('dialog[open]') || element.matches('#find, select')) return;
  const key = event.key.toLowerCase();
  const isNode = element.matches('.node');
  if (isNode && (key === 'enter' || key === ' ')) {
    selectNode(+element.dataset.n);
  } else if (isNode && key.startsWith('arrow')) {
    moveFocus(element, ['arrowright', 'arrowdown'].includes(key) ? 1 : -1);
  } else if (!view.hasShortcuts && key !== 'escape') {
    return;
  } else if (SHORTCUTS[key]) {
    runCommand(SHORTCUTS[key]);
  } else if (key === ' ' && !element.matches('button, summary, input')) {
    togglePlayback();
  } else if (key === '.' || key === ',') {
    stepToEvent(key === '.' ? 1 : -1);
  } else if (key === '?') {
    $('keys').showModal();
  } else if (key === '/') {
    $('find').focus();
  } else {
    return;
  }
  event.preventDefault();
});
$('find').addEventListener('input', event => {
  view.searchedKey = event.target.value;
  paint();
});
$('find').addEventListener('keydown', event => event.key === 'Escape' && event.target.blur());
$('seek').addEventListener('input', event => {
  const { begin } = visibleRange(playback, sizeOf($('chart')).w);
  playback.pauseAtTime(playback.timeScale.toClusterTime(Math.max(begin, +event.target.value)));
  paint();
});
$('speed').addEventListener('change', event => {
  playback.speed = event.target.value;
});
$('single').addEventListener('change', event => {
  view.hasShortcuts = event.target.checked;
});
if (!source.isLive) {
  source.setUpPage(restart);
  setText($('source'), 'Simulated in your browser');
  for (const element of document.querySelectorAll('.simulated')) element.hidden = false;
  for (const element of document.querySelectorAll('.live')) element.hidden = true;
  const form = $('setup').querySelector('form').elements;
  form.size.addEventListener('input', () => setText($('many'), form.size.value));
  $('setup').addEventListener('close', () => {
    if ($('setup').returnValue !== 'start') return;
    const size = +form.size.value;
    const replicas = Math.min(+form.replicas.value, Math.floor(size / 3) - 1);
    restart({ seed: +form.seed.value || 0, size, replicas, actions: [] });
  });
}
new ResizeObserver(() => {
  $('ring').classList.add('still');
  paint();
  setTimeout(() => $('ring').classList.remove('still'), 60);
}).observe($('ring'));

// --- the animation loop --------------------------------------------------------------------------

let lastFrameAt = performance.now();
let lastPaintAt = 0;
function onAnimationFrame(now) {
  const elapsed = Math.max(0, Math.min(100, now - lastFrameAt));
  lastFrameAt = now;
  if (!playback.state.nodes.size && source.log.length) {
    playback.start();
    paint();
  }
  if (playback.isAdvancing) {
    const hasChanged = playback.advance(elapsed);
    if (hasChanged) {
      paint();
    } else if (now - lastPaintAt > IDLE_REPAINT_MS) {
      paintText(playback.state);
    }
    if (hasChanged || now - lastPaintAt > IDLE_REPAINT_MS) lastPaintAt = now;
    paintAnimations(playback.state, view);
  }
  source.prefetch(playback.t);
  paintClock();
  requestAnimationFrame(onAnimationFrame);
}

function paintClock() {
  const { lagMs, slowdown } = playback;
  $('now').hidden = lagMs < NOTICEABLE_LAG_MS;
  setText($('clock'), formatClock(playback.t));
  setText($('behind'), lagMs > NOTICEABLE_LAG_MS ? `${(lagMs / 1000).toFixed(0)} s ago` : '');
  setText($('pace'), slowdown > 1 ? `shown ${Number(slowdown.toPrecision(1))} times slower` : '');
}
requestAnimationFrame(onAnimationFrame);
paint();
