// Requests to the backend that serves this page, and a cache of its latest responses.

import { readToken } from '../token.js';
import { h } from './dom.js';

const token = readToken();

export const latest = { activity: null, memory: null };

// Use BigInt for integers that a Number can't represent exactly.
function reviveBigInt(_, value, context) {
  const isInexact = Number.isInteger(value) && !Number.isSafeInteger(value);
  return isInexact && /^-?\d+$/.test(context?.source) ? BigInt(context.source) : value;
}

// On failure, the result has `error` and `next` fields.
export async function callApi(endpoint, body = {}) {
  try {
    const headers = { Authorization: `Bearer ${token}`, 'Content-Type': 'application/json' };
    const response = await fetch(endpoint, { method: 'POST', headers, body: JSON.stringify(body) });
    if (response.status === 403) {
      return {
        error: 'the access token is missing or out of date',
        next: 'open the full URL that was printed in the terminal',
      };
    }
    return JSON.parse(await response.text(), endpoint === 'key' ? reviveBigInt : undefined);
  } catch (error) {
    if (!(error instanceof TypeError)) throw error;
    return { error: 'the process that serves this page has exited', next: 'restart it' };
  }
}

export const isCluster = () => Boolean(latest.activity?.is_cluster);
export const primaries = () => latest.activity?.nodes.filter(node => node.role === 'primary') ?? [];
export const nodeName = n => (isCluster() ? `node ${n}` : 'the server');

// Return the CSS class for the color of a node's shard.
export function shardColorClass(n) {
  const shard = latest.activity?.nodes.find(node => node.number === n)?.shard ?? 0;
  return `s${shard % 8}`;
}

export function nodeBadge(n) {
  return isCluster() && h(`span.dot.${shardColorClass(n)}`, { title: `node ${n}` }, n);
}
