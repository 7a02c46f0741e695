// Selects the event source. The documentation's simulator replaces this file with its own.

export { Live as Source } from './live.js';
