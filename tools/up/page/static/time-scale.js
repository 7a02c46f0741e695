// Controls the playback speed. An election takes a tenth of a second, which is too fast to follow,
// so a simulation or a replay slows almost to a stop while the nodes reach a decision.
//
// A TimeScale maps cluster time to screen time by interpolating linearly between keyframes.

// How long each decision stays on the screen.
const DECISION_DISPLAY_MS = {
  fault: 1800,
  suspected: 1800,
  failed: 2200,
  asks: 2600,
  vote: 2300,
  elected: 2800,
  stepped: 1500,
  stuck: 1500,
  step: 1800,
};
// How long the last decision stays visible, in cluster time.
const LAST_DECISION_MS = 120;
// Simultaneous decisions are spaced this far apart, so that they are shown in sequence.
const DECISION_GAP_MIN_MS = 0.01;
// Decisions further apart than this belong to separate scenes.
const SCENE_GAP_MS = 1500;
// The most decisions to slow down for in one scene, since a large cluster can produce hundreds.
const SCENE_DECISIONS_MAX = 16;

export function isDecision(event) {
  // A crash is detected within a tenth of a second, too quickly to follow at normal speed.
  if (event.what === 'fault') return event.fault === 'kill' || event.fault === 'wipe';
  // A slot migration has many steps and is already animated.
  if (event.what === 'step') return event.verb !== 'move';
  if (event.what === 'suspected' || event.what === 'vote') {
    return event.count === 1 || event.count === event.needed;
  }
  return event.what in DECISION_DISPLAY_MS;
}

export class TimeScale {
  constructor(hasSlowMotion) {
    this.setSlowMotion(hasSlowMotion);
  }

  setSlowMotion(isOn) {
    this.hasSlowMotion = isOn;
    this.reset();
  }

  reset() {
    this.keyframes = [{ t: 0, screenTime: 0 }];
    this.processedCount = 0;
    this.lastEvent = undefined;
    this.lastDecisionTime = -Infinity;
    this.sceneDecisionCount = 0;
  }

  // Process new log entries. Start over if earlier entries have changed.
  update(log) {
    if (log[this.processedCount - 1] !== this.lastEvent) this.reset();
    while (this.processedCount < log.length) {
      const event = log[this.processedCount];
      this.processedCount++;
      this.lastEvent = event;
      if (!isDecision(event)) continue;
      event.t = Math.max(event.t, this.lastDecisionTime + DECISION_GAP_MIN_MS);
      this.addDecision(event);
    }
  }

  addDecision({ t, what }) {
    const isSameScene = t - this.lastDecisionTime < SCENE_GAP_MS;
    this.lastDecisionTime = t;
    this.sceneDecisionCount = isSameScene ? this.sceneDecisionCount + 1 : 1;
    const [before, end] = this.keyframes.slice(-2);
    if (!this.hasSlowMotion || this.sceneDecisionCount > SCENE_DECISIONS_MAX) return;
    let screenTime = this.toScreenTime(t);
    if (isSameScene && t - before.t < SCENE_GAP_MS) {
      // Keep showing the previous decision until this one.
      this.keyframes.pop();
      screenTime = Math.max(end.screenTime, before.screenTime + t - before.t);
    }
    this.keyframes.push(
      { t, screenTime },
      { t: t + LAST_DECISION_MS, screenTime: screenTime + DECISION_DISPLAY_MS[what] },
    );
  }

  // Convert cluster time to screen time, and vice versa.
  toScreenTime = t => this.interpolate('t', 'screenTime', t);
  toClusterTime = screenTime => this.interpolate('screenTime', 't', screenTime);

  interpolate(from, to, value) {
    const { keyframes } = this;
    let low = 0;
    let high = keyframes.length - 1;
    while (low < high) {
      const middle = (low + high + 1) >> 1;
      if (keyframes[middle][from] <= value) {
        low = middle;
      } else {
        high = middle - 1;
      }
    }
    const a = keyframes[low];
    const b = keyframes[low + 1];
    const slope = b ? (b[to] - a[to]) / (b[from] - a[from]) : 1;
    return a[to] + (value - a[from]) * slope;
  }

  // Return the slow-motion factor at time `t`, averaged over its scene.
  slowdownAt(t) {
    const scene = this.slowIntervals().findLast(([from, to]) => from <= t && t < to);
    return scene
      ? (this.toScreenTime(scene[1]) - this.toScreenTime(scene[0])) / (scene[1] - scene[0])
      : 1;
  }

  // Return the slow-motion intervals as [start, end] pairs.
  slowIntervals() {
    const intervals = [];
    this.keyframes.forEach((a, i) => {
      const b = this.keyframes[i + 1];
      if (!b || b.screenTime - a.screenTime < 2 * (b.t - a.t)) return;
      if (intervals.at(-1)?.[1] === a.t) {
        intervals.at(-1)[1] = b.t;
      } else {
        intervals.push([a.t, b.t]);
      }
    });
    return intervals;
  }
}
