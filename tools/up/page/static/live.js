// The event source for a live cluster. Receives events and sends actions via the control port.

import { readToken } from './token.js';

const RETRY_MS = 1000;
// Playback lags by this much, so that events have arrived by the time they are shown.
const PLAYBACK_DELAY_MS = 100;
const ACTION_PATHS = { move: '/slots/move', add: '/nodes', requests: '/requests', shape: '/shape' };

export class Live {
  isLive = true;
  delay = PLAYBACK_DELAY_MS;

  // `onChange` is called with an error message, or with an empty string once connected.
  constructor(onChange) {
    this.onChange = onChange;
    this.token = readToken();
    // The data view only exists for a live cluster, so the simulator must not link to it.
    const views = document.getElementById('views');
    const [clusterLink, dataLink] = views.children;
    clusterLink.href = './';
    dataLink.href = 'data/';
    views.hidden = false;
    this.log = [];
    this.lastSeq = 0;
    this.clockOffset = null;
    document.addEventListener('visibilitychange', () => this.abortController.abort());
    this.streamEvents();
  }

  // Return the current cluster time, extrapolated from the events received.
  now() {
    return this.clockOffset === null ? 0 : performance.now() - this.clockOffset;
  }

  async streamEvents() {
    for (;;) {
      this.abortController = new AbortController();
      // A hidden page doesn't display the load, so avoid burdening the cluster with measuring it.
      const quiet = document.hidden ? '&quiet=1' : '';
      try {
        const response = await fetch(`/events?after=${this.lastSeq}${quiet}`, {
          headers: this.headers(),
          signal: this.abortController.signal,
        });
        if (response.status === 403) {
          const problem = this.token
            ? 'The access token of this page is no longer valid'
            : 'This page has no access token';
          this.onChange(`${problem}. Reopen it with: clustrio page`);
          return;
        }
        this.onChange('');
        const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
        let partialLine = '';
        for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
          const lines = (partialLine + chunk.value).split('\n');
          partialLine = lines.pop();
          for (const line of lines) this.addEvent(JSON.parse(line));
        }
      } catch (error) {
        if (error.name === 'AbortError') continue;
        if (!(error instanceof TypeError)) throw error;
      }
      this.onChange('The cluster has stopped or is not responding. Retrying.');
      await new Promise(resolve => setTimeout(resolve, RETRY_MS));
    }
  }

  addEvent(event) {
    this.lastSeq = event.seq;
    this.log.push(event);
    // Delays only increase the offset, so the smallest value is the most accurate.
    const offset = performance.now() - event.t;
    if (this.clockOffset === null || offset < this.clockOffset || this.log.length === 1) {
      this.clockOffset = offset;
    }
  }

  // Nothing to do: past events are in the log, and the server pushes new ones.
  prefetch() {}

  headers() {
    return { Authorization: `Bearer ${this.token}`, 'Content-Type': 'application/json' };
  }

  // Send an action. Return an error message if it fails.
  async act(verb, n, params = {}) {
    const path = ACTION_PATHS[verb] ?? `/nodes/${n}/${verb}`;
    try {
      const response = await fetch(path, {
        method: 'POST',
        headers: this.headers(),
        body: JSON.stringify(params),
      });
      const result = await response.json();
      return result.error && `${result.error}: ${result.next}`;
    } catch {
      return 'The cluster is not responding.';
    }
  }
}
