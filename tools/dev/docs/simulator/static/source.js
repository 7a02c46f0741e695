// The event source for a simulated cluster. A web worker runs the simulator slightly ahead of
// playback.

import { Lessons } from './lessons.js';

// Playback needs this lookahead to slow down before an important event.
const LOOKAHEAD_MS = 1600;
const STEP_MS = 400;
const URL_ACTIONS = new Set(['kill', 'pause', 'isolate', 'throttle', 'heal', 'failover', 'move']);

export class Source {
  isLive = false;
  delay = 0;

  constructor(onChange) {
    this.onChange = onChange;
    this.worker = new Worker(new URL('./worker.js', import.meta.url), { type: 'module' });
    this.worker.onmessage = ({ data }) => this.receive(data);
    this.worker.onerror = event =>
      onChange(`The simulator cannot start: ${event.message ?? 'a file is missing'}.`);
    this.pendingRequests = new Map();
    this.lastRequestId = 0;
    this.log = [];
    this.simulatedUntil = 0;
  }

  // Play a recording until the simulator is ready. `restart` is a callback that starts a different
  // cluster on the page.
  async playRecording(restart) {
    const url = new URL('./opening.json', import.meta.url);
    const { scenes, bytes } = await (await fetch(url)).json();
    const name = new URLSearchParams(location.hash.slice(1)).get('scene');
    const isScene = Object.hasOwn(scenes, name);
    const { options: recorded, events } = scenes[isScene ? name : 'failover'];
    const options = isScene ? recorded : (readOptionsFromUrl() ?? recorded);
    this.downloadBytes = bytes;
    this.options = options;
    const isSameCluster = ['seed', 'size', 'replicas'].every(
      name => options[name] === recorded[name],
    );
    // Two runs of the same cluster are identical up to the first action.
    const hasSameActions = JSON.stringify(options.actions) === JSON.stringify(recorded.actions);
    const actions = hasSameActions ? [] : [...options.actions, ...recorded.actions];
    const actionTimes = actions.map(([t]) => t);
    this.simulatedUntil = isSameCluster
      ? Math.min(...actionTimes, events.at(-1).t)
      : events.at(-1).t;
    this.log = events.filter(event => event.t < this.simulatedUntil);
    if (isSameCluster) {
      await this.startCluster(options, this.simulatedUntil);
    } else {
      await restart(options);
    }
  }

  // Start a new cluster and return whether that succeeded. The current cluster stays visible in the
  // meantime.
  async startCluster(options, until = 0) {
    const { error } = await this.callWorker('start', { options, until });
    if (!error) this.options = options;
    return !error;
  }

  callWorker(method, params) {
    this.lastRequestId += 1;
    this.worker.postMessage({ id: this.lastRequestId, method, ...params });
    this.isBusy = true;
    return new Promise(resolve => this.pendingRequests.set(this.lastRequestId, resolve));
  }

  receive(data) {
    if (data.loaded) {
      const percent = Math.min(100, 10 * Math.floor((10 * data.loaded) / this.downloadBytes));
      this.onChange(percent < 90 ? `Loading the simulator: ${percent}%` : 'Starting the simulator');
      return;
    }
    this.isBusy = false;
    // The last line of a Python traceback is the error message.
    if (data.error) {
      const message = data.error.trim().split('\n').at(-1);
      this.onChange(`The simulator ${this.isReady ? 'has failed' : 'cannot start'}: ${message}`);
    } else if (data.events) {
      if (data.isNew) {
        this.log = [];
        this.isReady = true;
        this.onChange('');
      }
      if (data.after !== undefined) {
        this.log.length = this.log.findLastIndex(event => event.seq <= data.after) + 1;
      }
      this.log.push(...data.events);
      this.simulatedUntil = data.simulatedUntil;
    }
    this.pendingRequests.get(data.id)?.(data);
    this.pendingRequests.delete(data.id);
  }

  now() {
    return this.simulatedUntil;
  }

  // Keep the simulator ahead of the displayed time `t`.
  prefetch(t) {
    if (!this.isBusy && this.log.length && this.simulatedUntil < t + LOOKAHEAD_MS) {
      this.callWorker('run', { until: Math.round(this.simulatedUntil + STEP_MS) });
    }
  }

  async act(verb, n, params, t) {
    const at = Math.ceil(t);
    const { problem } = await this.callWorker('act', { verb, n, params, t: at });
    if (problem) return problem;
    this.options.actions = [
      ...this.options.actions.filter(action => action[0] <= at),
      [at, verb, n, params],
    ];
    return '';
  }

  // Run a lesson's measurement. The result is a number and, for some lessons, the underlying
  // events.
  measure(lesson, button) {
    return this.callWorker('measure', { lesson, button });
  }

  // Enable the features of the simulated page. `startCluster` is a callback that starts a new
  // cluster.
  setUpPage(startCluster) {
    document.body.classList.toggle('framed', window !== top);
    new Lessons(this, startCluster).openFromUrl();
    this.playRecording(startCluster);
  }

  // Return a URL that reproduces this run exactly.
  shareUrl() {
    const { seed, size, replicas, actions } = this.options;
    const cluster = `seed=${seed}&nodes=${size}&replicas=${replicas}`;
    const script = actions.length ? `&do=${actions.map(encodeAction).join(',')}` : '';
    return `${location.origin}${location.pathname}#${cluster}${script}`;
  }
}

function encodeAction([t, verb, n, params]) {
  const destination = params.to ? `.${params.to}.${params.count}` : '';
  return `${verb}.${n}${destination}@${t}`;
}

function parseBoundedInt(value, min, max, fallback) {
  if (value === null || !Number.isInteger(+value)) return fallback;
  return Math.min(max, Math.max(min, +value));
}

// Parse the run encoded in the URL, if any.
function readOptionsFromUrl() {
  if (!location.hash) return null;
  const params = new URLSearchParams(location.hash.slice(1));
  const size = parseBoundedInt(params.get('nodes'), 3, 40, 6);
  const replicas = parseBoundedInt(params.get('replicas'), 0, 2, 1);
  const actions = (params.get('do') ?? '')
    .split(',')
    .map(text => /^([a-z]+)\.(\d{1,2})(?:\.(\d{1,2})\.(\d{1,5}))?@(\d{1,8})$/.exec(text))
    .filter(match => match && URL_ACTIONS.has(match[1]))
    .map(([, verb, n, to, count, t]) => [+t, verb, +n, to ? { to: +to, count: +count } : {}]);
  return {
    seed: parseBoundedInt(params.get('seed'), 0, 999999, 7),
    size,
    replicas: Math.min(replicas, Math.floor(size / 3) - 1),
    actions,
  };
}
