// The tables of `kat-agent top` and `kat-agent du`: the load of all members in the last minute,
// and the space that each prefix takes. A prefix of the second one opens on a click. The third
// table is that of `kat-agent history`.

import { bytes, find, make, number, read, repeat } from './elements.js';

const hex = (text) =>
  [...new TextEncoder().encode(text)].map((byte) => byte.toString(16).padStart(2, '0')).join('');

/** A table. Each column has a title, makes the cell of a row, and may have a class. */
function table(columns, rows) {
  const head = columns.map(([title, , kind]) => make('th', { scope: 'col', class: kind }, title));
  const body = rows.map((row) =>
    make('tr', {}, columns.map(([, cell, kind]) => make('td', { class: kind }, cell(row)))),
  );
  return make('table', {}, make('thead', {}, make('tr', {}, head)), make('tbody', {}, body));
}

/** Reads a table and shows it, unless the user has asked for another one meanwhile. */
async function fill(id, parameters, render) {
  const asked = JSON.stringify(parameters());
  let shown;
  try {
    const answer = await read(`/page/${id}`, parameters());
    shown = render(answer);
    shown.notes.push(`Asked ${answer.asked}.`);
  } catch (error) {
    shown = { tables: [], notes: [error.isRefusal ? error.message : 'There is no answer.'] };
  }
  if (asked !== JSON.stringify(parameters())) return fill(id, parameters, render);
  // The keyboard keeps its place when the rows are replaced.
  const focused = find(id).contains(document.activeElement) && document.activeElement.textContent;
  find(id).replaceChildren(...shown.tables);
  [...find(id).querySelectorAll('button')].find((it) => it.textContent === focused)?.focus();
  find(`${id}-note`).textContent = shown.notes.filter(Boolean).join(' ');
  return undefined;
}

function showLoad({ by, rows, missing, estimate }) {
  const about = (show) => (row) => (row.estimate ? '~' : '') + show(row);
  const name = ({ key }) => (key === null ? '–' : key || '(all keys)');
  const client = (row) => row.client + (row.clients > 1 ? ` and ${row.clients - 1} more` : '');
  const keys = [by === 'key' ? 'Key' : 'Prefix', name, 'key'];
  const clients = ['Client', client, 'key'];
  const rate = by === 'watch' ? 'eventsPerSecond' : 'callsPerSecond';
  const columns = [
    by === 'client' ? clients : keys,
    ['Operation', (row) => row.op],
    ['Work', about((row) => `${Math.round(row.workPercent)} %`), 'number'],
    [by === 'watch' ? 'Events/s' : 'Calls/s', about((row) => number(row[rate])), 'number'],
    ['In/s', about((row) => bytes(row.inBytesPerSecond)), 'number'],
    ['Out/s', about((row) => bytes(row.outBytesPerSecond)), 'number'],
    ['p99', (row) => (row.p99Ms === null ? '–' : `${number(row.p99Ms)} ms`), 'number'],
    by === 'client' ? keys : clients,
  ];
  return {
    tables: rows.length ? [table(columns, rows)] : [],
    notes: [
      !rows.length && 'There was no load in the last minute.',
      estimate && '~ marks an estimate.',
      ...missing.map(({ member, reason }) => `Without ${member}: ${reason}.`),
    ],
  };
}

/** The prefixes that the user has opened; the last one is shown. */
const opened = [''];
let updateSpace;

function open(change) {
  change();
  find('du-prefix').textContent = opened.at(-1);
  find('du-back').hidden = opened.length === 1;
  updateSpace();
}

function showSpace({ rows, others, longHistories, quotas, growthSeconds, complete }) {
  const name = (row) => {
    if (row === others) return '(others)';
    if (row.isKey || row.prefix === opened.at(-1)) return row.prefix;
    return make('button', { click: () => open(() => opened.push(row.prefix)) }, row.prefix);
  };
  const growth = ({ growthBytes, growthIsEstimate }) =>
    `${growthIsEstimate ? '~' : ''}${growthBytes < 0 ? '−' : '+'}${bytes(Math.abs(growthBytes))}`;
  const history = ['History', (row) => bytes(row.historyBytes), 'number'];
  const columns = [
    ['Prefix', name, 'key'],
    ['Keys', (row) => number(row.keys), 'number'],
    ['Live', (row) => bytes(row.liveBytes), 'number'],
    history,
    ['Last hour', growth, 'number'],
  ];
  const ofKeys = [
    ['Key with a long history', (row) => row.key, 'key'],
    ['Versions', (row) => number(row.versions), 'number'],
    history,
  ];
  const ofQuotas = [
    ['Prefix with a quota', (row) => row.prefix, 'key'],
    ['Live', (row) => bytes(row.liveBytes), 'number'],
    ['Quota', (row) => (row.auto ? 'auto' : bytes(row.quotaBytes)), 'number'],
    ['State', (row) => (row.closed ? '▲ closed' : 'open'), 'number'],
  ];
  const all = others ? [...rows, others] : rows;
  const minutes = Math.ceil(growthSeconds / 60);
  return {
    tables: [
      ...(all.length ? [table(columns, all)] : []),
      ...(longHistories.length ? [table(ofKeys, longHistories)] : []),
      ...(quotas.length ? [table(ofQuotas, quotas)] : []),
    ],
    notes: [
      !all.length && 'There are no keys.',
      minutes < 60 && `The growth is that of ${minutes} min: the member has not run for longer.`,
      !complete && 'Small prefixes are only in (others).',
    ],
  };
}

function showHistory({ rows, notes }) {
  const columns = [
    ['Revision', (row) => String(row.revision), 'number'],
    ['Time', (row) => (row.millis ? new Date(row.millis).toLocaleString() : 'unknown')],
    ['Change', (row) => row.change, 'key'],
    ['By', (row) => row.by, 'key'],
  ];
  return {
    tables: rows.length ? [table(columns, rows.reverse())] : [],
    notes: [!rows.length && 'No change is found.', ...notes],
  };
}

export function start() {
  // Only on demand: each query lists the archive.
  const prefix = find('history-prefix');
  const updateHistory = () => fill('history', () => ({ prefix: hex(prefix.value) }), showHistory);
  find('history-show').addEventListener('click', updateHistory);
  prefix.addEventListener('keydown', (event) => event.key === 'Enter' && updateHistory());
  const updateLoad = repeat(() => fill('top', () => ({ by: find('by').value }), showLoad), 3);
  updateSpace = repeat(() => fill('du', () => ({ prefix: hex(opened.at(-1)) }), showSpace), 10);
  find('by').addEventListener('change', updateLoad);
  find('du-back').addEventListener('click', () => open(() => opened.pop()));
}
