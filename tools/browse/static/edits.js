// The read-only lock and the edit dialogs. Each edit previews its command before it is sent. The
// lock is enforced by the backend; this module only displays its state.

import { callApi, latest } from './api.js';
import {
  $,
  button,
  h,
  renderKeyName,
  setChildren,
  showToast,
  truncate,
  updateChildren,
} from './dom.js';
import { formatCount, formatError, formatNumber, roundEstimate } from './format.js';

let isUnlocked = false;

// `isLarge` means that the change may have made the memory map obsolete.
export function notifyChanged(isLarge = false) {
  return dispatchEvent(new CustomEvent('changed', { detail: isLarge }));
}

// Quote an argument using the console's syntax.
export function quoteArg(arg) {
  return /^[^\s"'\\]+$/.test(arg)
    ? arg
    : `"${arg.replace(/\\(?!x[0-9a-f]{2})|"/g, '\\$&').replaceAll('\n', '\\n')}"`;
}

export function showLock({ unlocked_s }) {
  isUnlocked = unlocked_s > 0;
  document.body.classList.toggle('unlocked', isUnlocked);
  $('shackle').setAttribute(
    'd',
    isUnlocked ? 'M3 6V4a3 3 0 0 1 5.8-1.2' : 'M3 6V4a3 3 0 0 1 6 0v2',
  );
  updateChildren(
    $('locked'),
    ($('lock').ariaLabel = isUnlocked
      ? `Unlocked for ${Math.ceil(unlocked_s / 60)} min`
      : 'Read-only'),
  );
}

// The dialog stays open if `send` returns an error, so that the user's input isn't lost.
function showConfirmDialog(title, body, submitLabel, send, onSuccess) {
  const errorLine = h('p.signal', { role: 'alert' });
  const submitButton = h('button.go', submitLabel);
  async function onsubmit(event) {
    event.preventDefault();
    if (submitButton.ariaDisabled) return;
    submitButton.ariaDisabled = 'true';
    const response = await send();
    submitButton.ariaDisabled = null;
    if (response.error) return setChildren(errorLine, formatError(response));
    // The user may have cancelled this dialog and opened another in the meantime.
    if (submitButton.isConnected) $('ask').close();
    onSuccess(response);
  }
  $('ask').replaceChildren(
    h(
      'form',
      { onsubmit },
      h('h2', { id: 'question' }, title),
      body,
      errorLine,
      h(
        'footer',
        button('Cancel', () => $('ask').close(), 'line'),
        submitButton,
      ),
    ),
  );
  $('ask').showModal();
  return submitButton;
}

export function unlock(onSuccess) {
  const { server = 'this server', requests_per_second: rate, may_unlock } = latest.activity ?? {};
  if (may_unlock === false) {
    return showToast('This page was started with --read-only, and cannot be unlocked.');
  }
  const warning = `${rate ? `It is serving about ${formatNumber(roundEstimate(rate))} requests per second. ` : ''}Changes cannot be undone. The page locks itself again after 15 minutes.`;
  showConfirmDialog(
    `Allow changes to ${server}?`,
    h('p.soft', warning),
    'Unlock',
    () => callApi('lock', { unlock: true }),
    response => {
      showLock(response);
      onSuccess?.();
    },
  );
}

export async function toggleLock() {
  if (!isUnlocked) return unlock();
  const response = await callApi('lock', { unlock: false });
  if (response.error) {
    showToast(formatError(response));
  } else {
    showLock(response);
  }
}

// `writeCommand` builds the command from the entered text. The command is only sent if the reply to
// `readCommand` still matches `version`.
export function openEditDialog(edit) {
  if (!isUnlocked) return unlock(() => openEditDialog(edit));
  const { title, text, isSingleLine, writeCommand, readCommand = [], version = '' } = edit;
  const preview = h('code');
  const command = () => writeCommand(field?.value);
  const oninput = () => setChildren(preview, truncate(command().map(quoteArg).join(' '), 300));
  const field =
    text == null
      ? null
      : h(isSingleLine ? 'input' : 'textarea', {
          'aria-labelledby': 'question',
          rows: isSingleLine
            ? null
            : Math.min(12, 1 + text.split('\n').length + Math.floor(text.length / 60)),
          spellcheck: false,
          oninput,
        });
  if (field) field.value = text;
  oninput();
  const conditionNote =
    readCommand.length > 0 &&
    h(
      'p.soft.small',
      'The change is only sent if the value is unchanged since you opened it. Escape bytes as \\xNN.',
    );
  showConfirmDialog(
    title,
    [field, preview, conditionNote],
    'Send',
    () => callApi('change', { command: command(), if: readCommand, version }),
    () => notifyChanged(),
  );
}

function renderDeletionPreview({ keys, groups, other_keys, is_complete, notes }) {
  const row = (label, count) => h('p.row', label, h('span', formatCount(count, 'key')));
  return [
    groups.map(each =>
      row(
        h(
          'span.group',
          renderKeyName(each.keys > 1 ? each.pattern : each.example, 100),
          each.keys > 1 && h('span.soft.small', 'such as ', renderKeyName(each.example, 100)),
        ),
        each.keys,
      ),
    ),
    other_keys > 0 && row(h('span.group', 'other patterns'), other_keys),
    notes.map(note => h('p.signal', note)),
    !is_complete &&
      h(
        'p.signal',
        'The preview stopped at its size limit, so more keys may match. Repeat the deletion to remove them.',
      ),
    h(
      'p.soft.small',
      keys ? 'Only the keys counted here are deleted. This cannot be undone.' : 'No keys match.',
    ),
  ];
}

// Preview the keys that match a pattern, and delete them once the user confirms. Both phases take
// one request per step, so closing the dialog stops them.
export async function deleteMatching(pattern) {
  if (!isUnlocked) return unlock(() => deleteMatching(pattern));
  const body = h('div.preview');
  const status = h('p.soft', { role: 'status' }, 'Looking for matching keys …');
  const isOpen = () => $('ask').open && body.isConnected;
  let preview;
  async function send() {
    for (;;) {
      const response = await callApi('delete', { ticket: preview.ticket });
      if (response.error) notifyChanged(true);
      if (response.error || !response.left || !isOpen()) return response;
      setChildren(
        status,
        `Deleted ${formatNumber(response.deleted)} of ${formatCount(preview.keys, 'key')} …`,
      );
    }
  }
  const submitButton = showConfirmDialog(
    ['Delete the keys that match ', renderKeyName(pattern, 100), '?'],
    [status, body],
    'Delete',
    send,
    ({ deleted, left }) => {
      showToast(
        `Deleted ${formatCount(deleted, 'key')}${left ? `, and stopped with ${formatNumber(left)} left` : ''}.`,
      );
      notifyChanged(true);
    },
  );
  submitButton.disabled = true;
  for (
    preview = await callApi('preview', { pattern });
    isOpen() && !preview.error && !preview.is_ready;
    preview = await callApi('preview', { ticket: preview.ticket })
  ) {
    setChildren(
      status,
      `Found ${formatCount(preview.keys, 'key')} among about ${formatNumber(preview.looked_at)} so far …`,
    );
  }
  if (!isOpen()) return;
  if (preview.error) return setChildren(status, h('span.signal', formatError(preview)));
  setChildren(status);
  setChildren(body, renderDeletionPreview(preview));
  setChildren(
    submitButton,
    `Delete ${preview.keys === 1 ? 'one key' : `${formatNumber(preview.keys)} keys`}`,
  );
  submitButton.disabled = !preview.keys;
}
