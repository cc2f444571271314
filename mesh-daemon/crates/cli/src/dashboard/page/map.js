// Lays the map of services out in columns, from clients to what they call, and draws it.

const WIDTH = 164, HEIGHT = 54, GAP_X = 124, GAP_Y = 26, LANE = 10, MARGIN = 12;
// A longer name takes further lines, because a cut one may read like another.
const MAX_LINE = 16, LINE_HEIGHT = 16;
// A column is centred, but begins within the first screen.
const MAX_INDENT = 240;

function svg(tag, attributes, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

// A box stands right of all that call it. A call that closes a circle runs backwards.
function rank(boxes) {
  const order = [];
  const visit = (box) => {
    if (box.visited) return;
    box.visited = true;
    box.calls.forEach(visit);
    order.unshift(box);
  };
  [...boxes.filter((box) => !box.isCalled), ...boxes].forEach(visit);
  order.forEach((box, index) => { box.index = index; });
  for (const box of order) {
    for (const next of box.calls) if (next.index > box.index) next.column = Math.max(next.column, box.column + 1);
  }
}

// A line that spans columns gets a lane in each, so that it crosses no box.
function route(edge, columns) {
  const [left, right] = [edge.from, edge.to].sort((a, b) => a.column - b.column);
  const way = [left];
  for (let column = left.column + 1; column < right.column; column++) {
    way.push({ column, height: LANE, neighbours: [] });
    columns[column].push(way.at(-1));
  }
  way.push(right);
  way.slice(1).forEach((stop, at) => { stop.neighbours.push(way[at]); way[at].neighbours.push(stop); });
  edge.way = left === edge.from ? way : way.reverse();
}

// Moves each box towards the middle of its neighbours, in a few sweeps; returns the height.
function place(columns) {
  const heightOf = (column) => column.reduce((sum, box) => sum + box.height + GAP_Y, -GAP_Y);
  const height = Math.max(...columns.map(heightOf));
  const stack = (column) => column.reduce((top, box) => {
    box.y = top + box.height / 2;
    return top + box.height + GAP_Y;
  }, MARGIN + Math.min(MAX_INDENT, (height - heightOf(column)) / 2));
  columns.forEach(stack);
  for (let sweep = 0; sweep < 4; sweep++) {
    for (const column of columns) {
      for (const box of column) box.pull = box.neighbours.reduce((sum, it) => sum + it.y, 0) / box.neighbours.length;
      stack(column.sort((a, b) => a.pull - b.pull));
    }
  }
  return height + 2 * MARGIN;
}

const left = (box) => MARGIN + box.column * (WIDTH + GAP_X);

// Gives each edge its bends, as pairs of points. The lines at one side of a box fan out, in the order of their other ends.
function bend(edges) {
  const sides = new Map();
  const point = (box, other) => {
    const x = left(box) + (other.column > box.column ? WIDTH : 0), point = { x, y: box.y, towards: other.y };
    if (box.key) sides.set(`${x} ${box.y}`, [...sides.get(`${x} ${box.y}`) ?? [], point]);
    return point;
  };
  for (const edge of edges) edge.bends = edge.way.slice(1).map((stop, at) => [point(edge.way[at], stop), point(stop, edge.way[at])]);
  for (const points of sides.values()) {
    const step = Math.min(13, (HEIGHT - 16) / points.length);
    points.sort((a, b) => a.towards - b.towards).forEach((it, at) => { it.y += (at - (points.length - 1) / 2) * step; });
  }
}

function drawEdge({ bends, kind, title, weight }) {
  const curves = bends.map(([a, b], at) => `${at ? 'L' : 'M'}${a.x} ${a.y}C${(a.x + b.x) / 2} ${a.y} ${(a.x + b.x) / 2} ${b.y} ${b.x} ${b.y}`);
  const [start, end] = bends.at(-1);
  return svg('g', { class: `edge ${kind}` }, svg('title', {}, title),
    svg('path', { class: 'line', d: curves.join(''), 'stroke-width': weight }),
    svg('path', { class: 'head', d: `M${end.x} ${end.y}l${start.x < end.x ? -8 : 8} -5v10z` }));
}

// A label takes the first free place on its line, or is left out. Those with words tell of trouble, and choose first.
function drawLabels(edges) {
  const taken = [];
  return edges.filter((edge) => edge.label).sort((a, b) => b.label.length - a.label.length).flatMap(({ bends: [[a, b]], label, kind }) => {
    const half = 3.8 * label.length + 3;
    const places = [0.5, 0.68, 0.32, 0.8, 0.2].map((t) => (
      { x: a.x + (b.x - a.x) * (1.5 * t * (1 - t) + t ** 3), y: a.y + (b.y - a.y) * t * t * (3 - 2 * t), half }));
    const free = places.find((it) => taken.every((other) => Math.abs(it.x - other.x) > half + other.half || Math.abs(it.y - other.y) > 15));
    if (!free) return [];
    taken.push(free);
    return svg('g', { class: `label ${kind}` }, svg('rect', { x: free.x - half, y: free.y - 8, width: 2 * half, height: 16, rx: 8 }),
      svg('text', { x: free.x, y: free.y + 4 }, label));
  });
}

// Breaks a name after its separators where that is possible.
function lines(name) {
  const parts = name.match(new RegExp(`[^-_]{1,${MAX_LINE - 1}}[-_]?|.`, 'g'));
  return parts.reduce((all, part) => (all.at(-1).length + part.length > MAX_LINE ? [...all, part] : all.with(-1, all.at(-1) + part)), ['']);
}

function drawBox(box) {
  const cut = (text, most) => (text.length > most ? `${text.slice(0, most - 1)}…` : text);
  const opens = box.id ? { 'data-service': box.id } : box.filter && { 'data-filter': box.filter };
  const button = opens && { tabindex: 0, role: 'button', 'data-key': `map ${box.id ?? box.key}`, ...opens };
  const transform = `translate(${left(box)} ${box.y - box.height / 2})`;
  return svg('g', { class: `box ${box.kind}`, transform, ...button }, svg('title', {}, `${box.name}: ${box.note}`),
    svg('rect', { width: WIDTH, height: box.height, rx: 10 }), svg('circle', { cx: 17, cy: 19, r: 4.5 }),
    svg('text', { class: 'name' }, ...lines(box.name).map((line, at) => svg('tspan', { x: 29, y: 24 + at * LINE_HEIGHT }, line))),
    svg('text', { x: 12, y: box.height - 11, class: 'note' }, cut(box.note, 25)));
}

// Each box is an end of some edge, and an edge names its ends by their keys.
export function drawMap(ends, calls) {
  const heightOf = (end) => HEIGHT + (lines(end.name).length - 1) * LINE_HEIGHT;
  const boxes = new Map(ends.map((end) => [end.key, { ...end, column: 0, height: heightOf(end), calls: [], neighbours: [] }]));
  const edges = calls.map((call) => ({ ...call, from: boxes.get(call.from), to: boxes.get(call.to) }));
  for (const { from, to } of edges) { from.calls.push(to); to.isCalled = true; }
  rank([...boxes.values()]);
  const columns = [];
  for (const box of boxes.values()) (columns[box.column] ??= []).push(box);
  edges.forEach((edge) => route(edge, columns));
  const height = place(columns), width = left({ column: columns.length }) - GAP_X + MARGIN;
  bend(edges);
  const inOrder = columns.flat().filter((box) => box.key);
  const map = svg('svg', { viewBox: `0 0 ${width} ${height}`, role: 'group' }, ...edges.map(drawEdge), ...drawLabels(edges), ...inOrder.map(drawBox));
  Object.assign(map.style, { maxWidth: `${width * 1.1}px`, minWidth: `${width * 0.72}px` });
  return map;
}
