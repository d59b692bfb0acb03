// The key browser: a tree of folders, the value of a key with its versions, and new events.
//
// Keys are bytes. The node names them with hexadecimal digits, and adds the text to show.

import { bytes, find, list, make, number, read, repeat } from './elements.js';

const EVENTS_MAX = 200;
const KEY_LINK = '#key=';

const digits = (text) =>
  [...new TextEncoder().encode(text)].map((byte) => byte.toString(16).padStart(2, '0')).join('');

// The tree. Only rows that can be seen are in the document: a folder that is closed is empty.

const tree = find('tree');
const rows = () => [...tree.querySelectorAll('[role=treeitem]')];

/** Moves the focus of the tree to a row, the only one that the Tab key reaches. */
function focus(row, isWanted = true) {
  for (const other of rows()) other.tabIndex = other === row ? 0 : -1;
  if (isWanted) row?.focus();
}

function makeRow({ id, name, keys }, level) {
  const isFolder = keys !== null;
  const label = make('span', { class: 'name' }, name || '(the name of the folder itself)');
  const count = isFolder ? make('span', { class: 'count' }, number(keys)) : '';
  const row = make(
    'li',
    {
      role: 'treeitem',
      tabindex: -1,
      'aria-level': level,
      'aria-expanded': isFolder ? 'false' : undefined,
      'aria-label': isFolder ? `${name}, ${number(keys)} keys` : name,
    },
    make('span', { class: 'row' }, label, count),
  );
  row.open = () => (isFolder ? toggle(row, id, level) : openKey(id, row));
  return row;
}

async function toggle(row, id, level) {
  const isOpen = row.getAttribute('aria-expanded') === 'true';
  row.setAttribute('aria-expanded', String(!isOpen));
  row.querySelector('[role=group]')?.remove();
  if (isOpen) return;
  const group = make('ul', { role: 'group' });
  row.append(group);
  await fill(group, id, id, level + 1);
}

/** Adds a page of entries to a group. The last row leads to the next page. */
async function fill(group, prefix, from, level) {
  const note = make('li', { class: 'note', role: 'none' }, 'Reading …');
  group.append(note);
  try {
    const { entries, next, is_cut: isCut } = await read('/page/keys', { prefix, from });
    const made = entries.map((entry) => makeRow(entry, level));
    note.before(...made);
    if (next) {
      const more = make(
        'li',
        { role: 'treeitem', tabindex: -1, 'aria-level': level, class: 'more' },
        make('span', { class: 'row' }, 'Show more'),
      );
      more.open = async () => {
        const added = await fill(group, prefix, next, level);
        more.remove();
        focus(added[0] ?? rows()[0]);
      };
      note.before(more);
    }
    if (isCut) note.textContent = 'Deleted keys hide the rest until they are compacted.';
    else if (!group.querySelector('[role=treeitem]')) note.textContent = 'There are no keys.';
    else note.remove();
    return made;
  } catch (error) {
    note.textContent = error.isRefusal ? error.message : 'The node does not answer.';
    return [];
  }
}

function onTreeKey(event) {
  const row = event.target.closest('[role=treeitem]');
  if (!row || event.ctrlKey || event.altKey || event.metaKey) return;
  const all = rows();
  const expanded = row.getAttribute('aria-expanded');
  const actions = {
    ArrowDown: () => focus(all[all.indexOf(row) + 1] ?? row),
    ArrowUp: () => focus(all[all.indexOf(row) - 1] ?? row),
    Home: () => focus(all[0]),
    End: () => focus(all.at(-1)),
    ArrowRight: () => {
      if (expanded === 'false') row.open();
      else if (expanded) focus(row.querySelector('[role=treeitem]') ?? row);
    },
    ArrowLeft: () => {
      if (expanded === 'true') row.open();
      else focus(row.parentElement.closest('[role=treeitem]') ?? row);
    },
    Enter: row.open,
    ' ': row.open,
  };
  if (!(event.key in actions)) return;
  event.preventDefault();
  actions[event.key]();
}

// A key.

let shown;

/** The link to a key, such as `#key=/app/a%20b`. It escapes bytes, since a key need not be text. */
function link(id) {
  const escape = (pair) => {
    const character = String.fromCharCode(parseInt(pair, 16));
    return /[\w/.-]/.test(character) ? character : `%${pair}`;
  };
  return KEY_LINK + id.replace(/../g, escape);
}

/** Shows the key that the address of the page names. */
async function followLink() {
  if (!location.hash.startsWith(KEY_LINK)) return;
  const escaped = location.hash.slice(KEY_LINK.length);
  await openKey(escaped.replace(/%([0-9a-f]{2})|./gi, (text, pair) => pair ?? digits(text)));
  find('keys').scrollIntoView();
}

async function openKey(id, row) {
  for (const other of rows()) other.removeAttribute('aria-selected');
  row?.setAttribute('aria-selected', 'true');
  await show(id, 0);
}

async function show(key, revision) {
  const panel = find('key');
  try {
    shown = await read('/page/key', { key, revision });
  } catch (error) {
    const text = error.isRefusal ? error.message : 'The node does not answer.';
    return panel.replaceChildren(make('p', { class: 'note' }, text));
  }
  history.replaceState(null, '', link(key));
  const { name, value } = shown;
  const at = revision || shown.versions[0]?.revision;
  const facts = value
    ? [
        ['Revision', number(value.modified)],
        ['Created at', number(value.created)],
        ['Version', number(value.version)],
        ['Size', bytes(value.size)],
        ['Lease', value.lease || 'none'],
      ]
    : [];
  panel.replaceChildren(
    make('h3', {}, make('a', { href: link(key) }, name)),
    list(facts),
    make('div', { class: 'tools' }, versions(at), value ? forms() : ''),
    value
      ? make('pre', { tabindex: 0, id: 'value', 'aria-label': 'Value' })
      : make('p', { class: 'note' }, absence(revision)),
  );
  if (value) render();
  return undefined;
}

/** Why there is no value at a revision. */
function absence(revision) {
  const { compacted } = shown;
  if (revision === 0 || revision >= compacted) return 'The key does not exist at this revision.';
  return `What the key held at revision ${number(revision)} is compacted.`;
}

/** The list of versions, the newest first. */
function versions(at) {
  const options = shown.versions.map(({ revision, deleted }, index) => {
    const state = deleted ? ', deleted' : index === 0 ? ', current' : '';
    const selected = revision === at ? '' : undefined;
    return make('option', { value: revision, selected }, `${number(revision)}${state}`);
  });
  // An event may show a version that is compacted since, or older than those of the list.
  if (at && !shown.versions.some(({ revision }) => revision === at)) {
    options.push(make('option', { value: at, selected: '' }, number(at)));
  }
  if (shown.has_older) options.push(make('option', { disabled: '' }, 'older ones are not listed'));
  else if (shown.compacted > 0) {
    options.push(make('option', { disabled: '' }, `compacted at ${number(shown.compacted)}`));
  }
  const id = shown.id;
  const change = async (event) => {
    await show(id, Number(event.target.value));
    find('version')?.focus();
  };
  return make('label', {}, 'History ', make('select', { id: 'version', change }, options));
}

/** How the value is shown, and what the user has chosen last. */
let form;
let wanted;

/** The choice between the forms of a value. */
function forms() {
  const { text } = decode();
  const isJson = text !== undefined && isObject(text);
  const possible = { Text: text !== undefined, JSON: isJson, Hex: true };
  const usual = isJson ? 'JSON' : possible.Text ? 'Text' : 'Hex';
  form = possible[wanted] ? wanted : usual;
  const inputs = Object.entries(possible).map(([name, isPossible]) => {
    const change = () => {
      form = wanted = name;
      render();
    };
    const disabled = isPossible ? undefined : '';
    const checked = name === form ? '' : undefined;
    return make(
      'label',
      {},
      make('input', { type: 'radio', name: 'form', change, checked, disabled }),
      name,
    );
  });
  return make('fieldset', {}, make('legend', {}, 'Value as'), inputs);
}

/** The bytes of the value, and its text if it is text. */
function decode() {
  const data = Uint8Array.from(atob(shown.value.bytes), (character) => character.charCodeAt(0));
  const isPart = data.length < shown.value.size;
  try {
    // A character may be cut at the end of a part.
    const text = new TextDecoder('utf-8', { fatal: true }).decode(data, { stream: isPart });
    return { data, text: /[\0-\x08\x0e-\x1f]/.test(text) ? undefined : text };
  } catch {
    return { data };
  }
}

function isObject(text) {
  try {
    return /^\s*[[{]/.test(text) && Boolean(JSON.parse(text));
  } catch {
    return false;
  }
}

/** Indents valid JSON. Numbers stay as they are: JavaScript would round long ones. */
function indent(text) {
  let depth = 0;
  const line = () => `\n${'  '.repeat(depth)}`;
  const tokens = text.match(/"(?:[^"\\]|\\.)*"|[{[]\s*[}\]]|[{}[\],:]|[^\s{}[\],:"]+/g) ?? [];
  return tokens
    .map((token) => {
      if (token === '{' || token === '[') {
        depth += 1;
        return token + line();
      }
      if (token === '}' || token === ']') {
        depth -= 1;
        return line() + token;
      }
      if (token === ',') return token + line();
      return token === ':' ? ': ' : token;
    })
    .join('');
}

/** Lines of 16 bytes: their place, their digits, their characters. */
function dump(data) {
  const lines = [];
  for (let at = 0; at < data.length; at += 16) {
    const part = [...data.subarray(at, at + 16)];
    const pairs = part.map((byte) => byte.toString(16).padStart(2, '0')).join(' ');
    const text = part.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '·'));
    lines.push(`${at.toString(16).padStart(5, '0')}  ${pairs.padEnd(48)} ${text.join('')}`);
  }
  return lines.join('\n');
}

function render() {
  const { data, text } = decode();
  const { object, size } = shown.value;
  const parts = [];
  if (object) {
    const place = [object.namespace, object.name].filter(Boolean).join('/');
    const title = make('strong', {}, `${object.kind} ${place}`);
    parts.push(title, ` (Kubernetes, ${object.apiVersion})\n\n`);
  }
  parts.push({ Text: () => text, JSON: () => indent(text), Hex: () => dump(data) }[form]());
  if (data.length < size) parts.push(`\n\n… ${bytes(size - data.length)} more`);
  if (size === 0) parts.push('(empty)');
  find('value').replaceChildren(...parts);
}

// Events.

let next = 0;

async function follow() {
  if (!find('follow').checked) return;
  const prefix = digits(find('prefix').value);
  const note = find('events-note');
  let found;
  try {
    found = await read('/page/events', { prefix, from: next });
  } catch (error) {
    note.textContent = error.isRefusal ? error.message : 'The node does not answer.';
    return;
  }
  // The prefix may have changed meanwhile.
  if (prefix !== digits(find('prefix').value)) return;
  next = found.next;
  const events = find('events');
  events.prepend(...found.events.reverse().map(makeEvent));
  while (events.children.length > EVENTS_MAX) events.lastChild.remove();
  if (found.has_missed) note.textContent = 'There are more changes than this list can show.';
  else if (events.children.length) note.textContent = '';
  else note.textContent = 'No change since the list was opened.';
}

function makeEvent({ id, name, revision, deleted, preview }) {
  const click = () => show(id, deleted ? 0 : revision);
  const open = make('button', { type: 'button', click }, name);
  return make(
    'tr',
    {},
    make('td', { class: 'number' }, number(revision)),
    make('td', {}, deleted ? '− delete' : '+ put'),
    make('td', {}, open),
    make('td', {}, preview),
  );
}

function reset() {
  const prefix = digits(find('prefix').value);
  next = 0;
  find('events').replaceChildren();
  tree.replaceChildren();
  fill(tree, prefix, prefix, 1).then((made) => focus(made[0], false));
}

export function start() {
  find('to-keys').hidden = false;
  addEventListener('hashchange', followLink);
  followLink();
  tree.addEventListener('keydown', onTreeKey);
  tree.addEventListener('click', (event) => {
    const row = event.target.closest('.row')?.parentElement;
    if (!row) return;
    focus(row);
    row.open();
  });
  let timer;
  find('prefix').addEventListener('input', () => {
    clearTimeout(timer);
    timer = setTimeout(reset, 300);
  });
  reset();
  const now = repeat(follow, 1);
  find('follow').addEventListener('change', () => {
    next = 0;
    now();
  });
}
