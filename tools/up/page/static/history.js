// Computes the state at any point in time by folding the events, with snapshots for rewinding.

import { applyEvent, initialState } from './state.js';

const EVENTS_PER_SNAPSHOT = 3000;
const EVENTS_MAX = 60000;

export class StateHistory {
  constructor() {
    this.reset();
  }

  reset() {
    this.state = initialState();
    this.appliedCount = 0;
    this.snapshots = [];
    // The earliest moment that can still be shown.
    this.earliestTime = 0;
  }

  // Seek to time `t`, and return whether any events other than load samples were applied.
  seek(log, t) {
    if (t < this.state.t) this.rewind(t);
    let hasChanged = false;
    while (this.appliedCount < log.length && log[this.appliedCount].t <= t) {
      const event = log[this.appliedCount++];
      applyEvent(this.state, event);
      hasChanged ||= event.what !== 'load';
      if (this.appliedCount % EVENTS_PER_SNAPSHOT === 0) {
        this.snapshots.push({
          appliedCount: this.appliedCount,
          state: structuredClone(this.state),
        });
      }
    }
    this.trimLog(log);
    return hasChanged;
  }

  rewind(t) {
    this.discardSnapshotsAfter(t);
    const snapshot = this.snapshots.at(-1);
    this.state = snapshot ? structuredClone(snapshot.state) : initialState();
    this.appliedCount = snapshot?.appliedCount ?? 0;
  }

  // Discard the snapshots taken after time `t`.
  discardSnapshotsAfter(t) {
    while (this.snapshots.length && this.snapshots.at(-1).state.t > t) this.snapshots.pop();
  }

  // Drop old events to limit the memory usage of a page that stays open for a long time.
  trimLog(log) {
    if (log.length < EVENTS_MAX || this.snapshots.length < 3) return;
    const droppedCount = this.snapshots[1].appliedCount;
    log.splice(0, droppedCount);
    this.appliedCount -= droppedCount;
    this.snapshots = this.snapshots
      .slice(1)
      .map(snapshot => ({ ...snapshot, appliedCount: snapshot.appliedCount - droppedCount }));
    this.earliestTime = this.snapshots[0].state.t;
  }
}
