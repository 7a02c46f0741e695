// Decides which moment of the cluster's history is shown, and how that moment advances.
//
// A live cluster is followed in real time. Simulations and replays are shown in slow motion. All
// times are cluster times in milliseconds, unless they are called screen times.

import { reducedMotion } from './dom.js';
import { StateHistory } from './history.js';
import { TimeScale } from './time-scale.js';

// A replay starts this long before its incident, and returns to the present this long after it.
const REPLAY_LEAD_MS = 400;
const REPLAY_TAIL_MS = 3000;
// How long a single step is played, in screen time.
const STEP_MS = 1700;

const isStep = event => event.what !== 'load';

export class Playback {
  #source;
  #onSpeedReset;
  #history = new StateHistory();
  #t = 0;
  #latestTime = 0;
  #isPlaying = true;
  // The end of the current step.
  #pauseAt = Infinity;
  // The end of the current replay of a live cluster.
  #replayEndsAt = Infinity;
  // Whether a live cluster is shown as it is now. Pausing, stepping or seeking ends that.
  #followsLive = true;
  // Whether the simulator is applying an action, which replaces the events after `#t`.
  #isActionPending = false;
  // Either 'auto', or the cluster time that passes per unit of screen time.
  speed = 'auto';

  // `onSpeedReset` is called whenever `speed` is set back to 'auto'.
  constructor(source, onSpeedReset) {
    this.#source = source;
    this.#onSpeedReset = onSpeedReset;
    this.timeScale = new TimeScale(!source.isLive);
  }

  // The moment that is shown.
  get t() {
    return this.#t;
  }

  // The cluster's state at that moment.
  get state() {
    return this.#history.state;
  }

  get earliestTime() {
    return this.#history.earliestTime;
  }

  // The latest moment that has been shown.
  get latestTime() {
    return this.#latestTime;
  }

  get isPlaying() {
    return this.#isPlaying;
  }

  get isAdvancing() {
    return this.#isPlaying && !this.#isActionPending && this.#source.log.length > 0;
  }

  // How far the shown moment is behind a live cluster.
  get lagMs() {
    return this.#source.isLive ? this.#presentTime() - this.#t : 0;
  }

  // How many times slower than real time the current moment is played.
  get slowdown() {
    return this.speed === 'auto' ? this.timeScale.slowdownAt(this.#t) : 1 / this.speed;
  }

  // Return the screen time since `t`. With reduced motion, animations finish immediately.
  elapsedSince(t) {
    if (reducedMotion.matches) return Infinity;
    return this.timeScale.toScreenTime(this.#t) - this.timeScale.toScreenTime(t);
  }

  // Show the first moment, once the first events have arrived.
  start() {
    this.#seek(this.#source.isLive ? Math.max(0, this.#presentTime()) : 0);
  }

  // Prepare for a new simulated cluster.
  reset() {
    this.#history.reset();
    this.#t = 0;
    this.#latestTime = 0;
    this.#play();
  }

  // Advance by `elapsed` milliseconds of screen time. Return whether a full repaint is needed.
  advance(elapsed) {
    const limit = Math.min(Math.max(this.#presentTime(), this.#t), this.#pauseAt);
    const hasChanged = this.#seek(Math.min(this.#timeAfter(elapsed), limit));
    const hasStepEnded = this.#t >= this.#pauseAt;
    const hasReplayEnded = this.#t >= this.#replayEndsAt;
    if (hasStepEnded) this.#pause();
    if (hasReplayEnded) this.goToPresent();
    return hasChanged || hasStepEnded || hasReplayEnded;
  }

  toggle() {
    if (this.#isPlaying) {
      this.#pause();
    } else {
      this.#play();
    }
  }

  pauseAtTime(t) {
    this.#pause();
    this.#seek(Math.max(this.earliestTime, Math.min(t, this.#latestTime)));
  }

  goToPresent() {
    this.#play();
    this.#replayEndsAt = Infinity;
    this.#followsLive = true;
    this.#resetSpeed();
    this.timeScale.setSlowMotion(false);
    this.#seek(this.#presentTime());
  }

  // Play the next event (1) or the previous one (-1), then pause.
  step(direction) {
    const event = direction > 0 ? this.#nextStep() : this.#previousStep();
    if (!event) return;
    const following = this.#source.log.find(other => isStep(other) && other.t > event.t);
    this.#showInSlowMotion(event.t);
    this.#replayEndsAt = Infinity;
    this.#isPlaying = !reducedMotion.matches;
    const end = this.timeScale.toClusterTime(this.timeScale.toScreenTime(event.t) + STEP_MS);
    // Stop just short of the following event.
    this.#pauseAt = following ? Math.min(end, event.t + 0.999 * (following.t - event.t)) : end;
  }

  // Replay the incident that began at `t`.
  replayIncident(t) {
    if (this.#source.isLive) {
      const incident = this.state.incidents.find(each => each.t === t);
      this.#replayEndsAt = incident.availableAt + REPLAY_TAIL_MS;
    }
    this.#resetSpeed();
    this.#play();
    this.#showInSlowMotion(Math.max(this.earliestTime, t - REPLAY_LEAD_MS));
  }

  // Call this before sending an action to the source, and `endAction` after its reply.
  beginAction() {
    if (this.#source.isLive) {
      this.goToPresent();
      return;
    }
    // An action in the past changes the simulation from there on.
    this.#play();
    this.#isActionPending = true;
    this.#latestTime = this.#t;
    this.#history.discardSnapshotsAfter(this.#t);
  }

  endAction() {
    this.#isActionPending = false;
  }

  #play() {
    this.#isPlaying = true;
    this.#pauseAt = Infinity;
  }

  #pause() {
    this.#isPlaying = false;
    this.#followsLive = false;
  }

  #resetSpeed() {
    this.speed = 'auto';
    this.#onSpeedReset();
  }

  #showInSlowMotion(t) {
    this.#followsLive = false;
    this.timeScale.setSlowMotion(true);
    this.#seek(t);
  }

  // Show the moment `t`, and return whether any events other than load samples were applied.
  #seek(t) {
    this.timeScale.update(this.#source.log);
    this.#t = t;
    this.#latestTime = Math.max(this.#latestTime, t);
    return this.#history.seek(this.#source.log, t);
  }

  #presentTime() {
    return this.#source.now() - this.#source.delay;
  }

  // Return the moment to show after `elapsed` milliseconds of screen time.
  #timeAfter(elapsed) {
    this.timeScale.update(this.#source.log);
    if (this.speed !== 'auto') return this.#t + elapsed * this.speed;
    if (this.#source.isLive && this.#followsLive) return this.#presentTime();
    return this.timeScale.toClusterTime(this.timeScale.toScreenTime(this.#t) + elapsed);
  }

  #nextStep() {
    return this.#source.log.slice(this.#history.appliedCount).find(isStep);
  }

  #previousStep() {
    const shown = this.#source.log.slice(0, this.#history.appliedCount).filter(isStep);
    return shown.findLast(event => event.t < shown.at(-1).t);
  }
}
