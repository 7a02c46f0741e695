// The page's entry point: view state, playback and input handling.

import { $, reducedMotion, setHtml, setText, sizeOf } from './dom.js';
import { StateHistory } from './history.js';
import { formatClock } from './messages.js';
import { slotCountOf } from './nodes.js';
import {
  paintHeadline,
  paintIncidentLog,
  paintNodeList,
  paintPlan,
  paintToolbar,
} from './panels.js';
import { focusNode, nodesInRingOrder, paintAnimations, paintRing } from './ring.js';
import { Source } from './source.js';
import { TimeScale } from './time-scale.js';
import { paintStats, paintTimeline, visibleRange } from './timeline.js';

// A replay returns to the present this long after the end of its incident.
const REPLAY_TAIL_MS = 3000;
// How long a single step is played.
const STEP_MS = 1700;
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
const stateHistory = new StateHistory();
const timeScale = new TimeScale(!source.isLive);
const view = {
  t: 0,
  earliestTime: 0,
  latestTime: 0,
  isPlaying: true,
  pauseAt: Infinity,
  replayEndsAt: Infinity,
  speed: 'auto',
  selectedNode: 1,
  moveSource: null,
  searchedKey: '',
  hasShortcuts: true,
  followsLive: true,
  isLive: source.isLive,
};
// Return the screen time since `t`. With reduced motion, animations finish immediately.
view.elapsedSince = t =>
  reducedMotion.matches ? Infinity : timeScale.toScreenTime(view.t) - timeScale.toScreenTime(t);

// --- playback: a live cluster in real time, and simulations and replays in slow motion -----------

function seek(t) {
  timeScale.update(source.log);
  view.t = t;
  view.latestTime = Math.max(view.latestTime, t);
  const hasChanged = stateHistory.seek(source.log, t);
  view.earliestTime = stateHistory.earliestTime;
  view.incident = stateHistory.state.incidents.at(-1);
  return hasChanged;
}

// Return the cluster time to display after `elapsed` milliseconds of screen time.
function nextClusterTime(elapsed) {
  timeScale.update(source.log);
  if (view.speed !== 'auto') return view.t + elapsed * view.speed;
  if (source.isLive && view.followsLive) return presentTime();
  return timeScale.toClusterTime(timeScale.toScreenTime(view.t) + elapsed);
}

const presentTime = () => source.now() - source.delay;

// --- painting ------------------------------------------------------------------------------------

function paint() {
  const state = stateHistory.state;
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
  if (!view.isPlaying) paintAnimations(state, view);
  setText($('go'), view.isPlaying ? '❚❚' : '▶');
  $('go').setAttribute('aria-label', view.isPlaying ? 'Pause' : 'Play');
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
  paintTimeline(source.log, view, timeScale);
}

function showToast(text) {
  $('toast').hidden = !text;
  setText($('toast'), text ?? '');
  clearTimeout(showToast.timer);
  if (text) showToast.timer = setTimeout(() => showToast(), 6000);
}

// --- mouse, touch and keyboard input -------------------------------------------------------------

async function sendAction(verb, n, params = {}) {
  if (source.isLive) {
    goToPresent();
  } else {
    // An action in the past changes the run from there on.
    view.isPlaying = true;
    view.pauseAt = Infinity;
    view.isActionPending = true;
    view.latestTime = view.t;
    stateHistory.discardSnapshotsAfter(view.t);
  }
  showToast(await source.act(verb, n, params, view.t));
  view.isActionPending = false;
}

function resetSpeed() {
  view.speed = 'auto';
  $('speed').value = 'auto';
}

function goToPresent() {
  view.isPlaying = true;
  view.pauseAt = Infinity;
  view.replayEndsAt = Infinity;
  view.followsLive = true;
  resetSpeed();
  timeScale.setSlowMotion(false);
  seek(presentTime());
  paint();
}

function selectNode(n) {
  const state = stateHistory.state;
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
  const state = stateHistory.state;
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
    source.log.findLast(event => event.what === 'plan') ?? stateHistory.state.plan;
  const shape = { shards, replicas };
  sendAction('shape', null, { ...shape, [name]: shape[name] + delta });
}

function togglePlayback() {
  view.isPlaying = !view.isPlaying;
  view.pauseAt = Infinity;
  if (!view.isPlaying) view.followsLive = false;
  paint();
}

// Play the next or previous event, then pause.
function stepToEvent(direction) {
  const isEvent = event => event.what !== 'load';
  const pastEvents = source.log.slice(0, stateHistory.appliedCount).filter(isEvent);
  const event =
    direction > 0
      ? source.log.slice(stateHistory.appliedCount).find(isEvent)
      : pastEvents.findLast(other => other.t < pastEvents.at(-1).t);
  if (!event) return;
  const next = source.log.find(other => isEvent(other) && other.t > event.t);
  timeScale.setSlowMotion(true);
  seek(event.t);
  view.replayEndsAt = Infinity;
  view.followsLive = false;
  view.isPlaying = !reducedMotion.matches;
  const end = timeScale.toClusterTime(timeScale.toScreenTime(event.t) + STEP_MS);
  // Stop just short of the following event.
  view.pauseAt = next ? Math.min(end, event.t + 0.999 * (next.t - event.t)) : end;
  paint();
}

function replayFrom(t) {
  resetSpeed();
  view.isPlaying = true;
  view.followsLive = false;
  if (source.isLive) {
    const incident = stateHistory.state.incidents.find(each => each.t === t);
    view.replayEndsAt = incident.availableAt + REPLAY_TAIL_MS;
  }
  timeScale.setSlowMotion(true);
  view.pauseAt = Infinity;
  seek(Math.max(view.earliestTime, t - 400));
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
  stateHistory.reset();
  Object.assign(view, {
    t: 0,
    earliestTime: 0,
    latestTime: 0,
    isPlaying: true,
    pauseAt: Infinity,
    selectedNode: 1,
    moveSource: null,
  });
}

const BUTTON_HANDLERS = {
  go: togglePlayback,
  next: () => stepToEvent(1),
  back: () => stepToEvent(-1),
  now: goToPresent,
  send: () => sendAction('requests', null, { on: !stateHistory.state.isSendingRequests }),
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
    replayFrom(+t);
  } else {
    BUTTON_HANDLERS[element.id]?.();
  }
});
document.addEventListener('dblclick', event => {
  const n = +event.target.closest('.node')?.dataset.n;
  if (n) runCommand(stateHistory.state.nodes.get(n).fault ? 'heal' : 'kill', n);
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
  const { begin } = visibleRange(view, timeScale, sizeOf($('chart')).w);
  view.isPlaying = false;
  view.followsLive = false;
  const chosenTime = timeScale.toClusterTime(Math.max(begin, +event.target.value));
  seek(Math.max(view.earliestTime, Math.min(chosenTime, view.latestTime)));
  paint();
});
$('speed').addEventListener('change', event => {
  view.speed = event.target.value;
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
  if (!stateHistory.state.nodes.size && source.log.length) {
    seek(source.isLive ? Math.max(0, presentTime()) : 0);
    paint();
  }
  const isAdvancing = view.isPlaying && !view.isActionPending && source.log.length;
  if (isAdvancing) {
    const latestTime = Math.max(presentTime(), view.t);
    const hasChanged = seek(Math.min(latestTime, nextClusterTime(elapsed), view.pauseAt));
    if (view.t >= view.pauseAt) togglePlayback();
    if (view.t >= view.replayEndsAt) goToPresent();
    if (hasChanged) {
      paint();
    } else if (now - lastPaintAt > IDLE_REPAINT_MS) {
      paintText(stateHistory.state);
    }
    if (hasChanged || now - lastPaintAt > IDLE_REPAINT_MS) lastPaintAt = now;
    paintAnimations(stateHistory.state, view);
  }
  source.prefetch(view.t);
  paintClock();
  requestAnimationFrame(onAnimationFrame);
}

function paintClock() {
  const lagMs = source.isLive ? presentTime() - view.t : 0;
  const slowdown = view.speed === 'auto' ? timeScale.slowdownAt(view.t) : 1 / view.speed;
  $('now').hidden = lagMs < 1500;
  setText($('clock'), formatClock(view.t));
  setText($('behind'), lagMs > 1500 ? `${(lagMs / 1000).toFixed(0)} s ago` : '');
  setText($('pace'), slowdown > 1 ? `shown ${Number(slowdown.toPrecision(1))} times slower` : '');
}
requestAnimationFrame(onAnimationFrame);
paint();
