// The charts of up to an hour: five strips above one time axis, with one cursor for all. The axis
// is as short as the samples allow.
//
// The pointer or the arrow keys move the cursor, and beside each strip stands its exact value
// there. Without a cursor, that is the newest value.

import { bytes, find, make, number, read, repeat, time } from './elements.js';

const HOUR = 3600;
/** Seconds between two samples; without a sample for longer than two of them, the line ends. */
const STEP = 10;
/** The lengths of the axis, in minutes. Each has round quarters. */
const SPANS = [1, 2, 4, 8, 12, 20, 40, 60];
const HEIGHT = 56;
const TOP = 12;

const CHARTS = [
  { field: 'puts', name: 'Puts', show: (value) => `${number(value)} /s` },
  { field: 'gets', name: 'Gets', show: (value) => `${number(value)} /s` },
  { field: 'watchers', name: 'Watchers', show: number },
  { field: 'sync', name: 'Sync p99', show: (value) => `${number(value)} ms` },
  { field: 'size', name: 'Database', show: bytes, base: 1024 },
];

let samples = [];
/** The time at the cursor, if there is one. */
let cursor;

const strips = CHARTS.map((chart) => {
  const value = make('output', { class: 'value' }, '–');
  const plot = make('svg', { height: HEIGHT, 'aria-hidden': 'true' });
  find('strips').append(
    make('div', { class: 'strip' }, make('h3', {}, chart.name), value, plot),
  );
  return { ...chart, value, plot };
});

/** The lowest round number that is not below a value. */
function roundUp(value, base) {
  // Bytes are rounded in their unit, so that the axis has round numbers of MiB.
  const unit = base ? base ** Math.floor(Math.log(Math.max(value, 1)) / Math.log(base)) : 1;
  const power = 10 ** Math.floor(Math.log10(value / unit));
  const steps = [1, 1.5, 2, 3, 4, 5, 6, 8, 10].map((step) => step * power * unit);
  return steps.find((step) => step >= value * 0.999);
}

/** The seconds that the axis covers: the shortest span that holds all samples. */
function span() {
  const covered = samples.length ? samples.at(-1).time - samples[0].time : 0;
  return 60 * (SPANS.find((minutes) => minutes * 60 >= covered) ?? SPANS.at(-1));
}

function drawAxis() {
  const length = span();
  const label = (seconds) => (length < 240 ? `${seconds} s` : `${seconds / 60} min`);
  const earlier = [3, 2, 1].map((quarters) => label((length * quarters) / 4));
  const labels = [`${label(length)} ago`, ...earlier, 'now'];
  find('axis').replaceChildren(...labels.map((text) => make('span', {}, text)));
  const minutes = length === 60 ? 'minute' : `${length / 60} minutes`;
  find('span').textContent = length === HOUR ? 'hour' : minutes;
}

function draw({ field, show, base, value, plot }) {
  const width = plot.clientWidth;
  const end = samples.at(-1)?.time ?? Date.now() / 1000;
  const highest = Math.max(...samples.map((sample) => sample[field] ?? 0), 0);
  const top = highest > 0 ? roundUp(highest, base) : 1;
  const length = span();
  const x = (at) => (1 - (end - at) / length) * (width - 6) + 3;
  const y = (amount) => HEIGHT - 1 - (amount / top) * (HEIGHT - TOP - 1);

  // Samples without a gap between them are a line, and one between two gaps is a dot.
  const runs = [];
  let before = -Infinity;
  for (const sample of samples.filter((it) => it[field] !== null)) {
    if (sample.time - before > 2.5 * STEP) runs.push([]);
    runs.at(-1).push(`${x(sample.time).toFixed(1)} ${y(sample[field]).toFixed(1)}`);
    before = sample.time;
  }
  const lines = runs.map((run) => (run.length > 1 ? `M${run.join('L')}` : ''));
  const dots = runs.map((run) => (run.length > 1 ? '' : `M${run[0]}h.01`));
  const grid = [0, top].map((at) =>
    make('line', { class: 'grid', x1: 0, x2: width, y1: y(at), y2: y(at) }),
  );
  const label = make('text', { x: 2, y: TOP - 3 }, show(top));
  const curves = [
    make('path', { class: 'curve', d: lines.join('') }),
    make('path', { class: 'curve dots', d: dots.join('') }),
  ];
  const sample = cursor === undefined ? samples.at(-1) : nearest(cursor);
  const marks = [];
  if (cursor !== undefined && sample) {
    const at = x(sample.time);
    marks.push(make('line', { class: 'cursor', x1: at, x2: at, y1: 0, y2: HEIGHT }));
    if (sample[field] !== null) {
      marks.push(make('circle', { class: 'cursor', cx: at, cy: y(sample[field]), r: 3 }));
    }
  }
  plot.replaceChildren(...grid, ...(highest > 0 ? [label] : []), ...curves, ...marks);
  value.textContent = describe({ field, show }, sample);
}

const describe = ({ field, show }, sample) =>
  sample && sample[field] !== null ? show(sample[field]) : '–';

function nearest(at) {
  const distance = (sample) => Math.abs(sample.time - at);
  return samples.reduce((best, next) => (distance(next) < distance(best) ? next : best));
}

function drawAll() {
  strips.forEach(draw);
  drawAxis();
  const sample = cursor === undefined ? samples.at(-1) : samples.length && nearest(cursor);
  const slider = find('strips');
  slider.setAttribute('aria-valuenow', sample ? samples.indexOf(sample) : 0);
  slider.setAttribute('aria-valuemax', Math.max(samples.length - 1, 0));
  const values = strips.map((strip) => `${strip.name} ${describe(strip, sample)}`);
  slider.setAttribute(
    'aria-valuetext',
    sample ? `${time(sample.time)}: ${values.join(', ')}` : 'no samples yet',
  );
  const note = sample ? `at ${time(sample.time)}` : 'The first values come after ten seconds.';
  find('moment').textContent = note;
}

function move(to) {
  cursor = to;
  drawAll();
}

function onPointer(event) {
  const { left, width } = strips[0].plot.getBoundingClientRect();
  if (!samples.length || event.clientX < left) return move(undefined);
  move(samples.at(-1).time - span() * (1 - (event.clientX - left) / width));
}

function onKey(event) {
  const last = samples.length - 1;
  const at = cursor === undefined ? last : samples.indexOf(nearest(cursor));
  const steps = { ArrowLeft: -1, ArrowRight: 1, PageUp: -30, PageDown: 30, Home: -last, End: last };
  if (event.key === 'Escape') return move(undefined);
  if (!(event.key in steps) || last < 0) return undefined;
  event.preventDefault();
  return move(samples[Math.min(Math.max(at + steps[event.key], 0), last)].time);
}

async function update() {
  const after = samples.at(-1)?.time ?? 0;
  // The page of the status says that the node does not answer.
  const newer = await read('/page/samples', { after }).catch(() => []);
  samples.push(...newer);
  const oldest = (samples.at(-1)?.time ?? 0) - HOUR;
  samples = samples.filter((sample) => sample.time >= oldest);
  drawAll();
}

export function start() {
  const slider = find('strips');
  slider.addEventListener('pointermove', onPointer);
  slider.addEventListener('pointerleave', () => move(undefined));
  slider.addEventListener('blur', () => move(undefined));
  slider.addEventListener('keydown', onKey);
  new ResizeObserver(drawAll).observe(slider);
  repeat(update, STEP);
}
