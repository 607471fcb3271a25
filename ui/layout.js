// Layout of a directed graph in columns, after Sugiyama, Tagawa and Toda (1981): break cycles, assign columns, reduce
// crossings, assign heights. It depends on the lines alone, not on their figures.
//
// Each project has a horizontal band, so its box contains no other node.

const NODE_HEIGHT = 38;
const NODE_GAP = 14;
// Each line meets the node on its right at a port of its own, with room for a label above it.
const PORT_HEIGHT = 17;
const EXIT_HEIGHT = 5;
// Room for a line that passes a column, and above a node that calls itself.
const PASSAGE_HEIGHT = 6;
const LOOP_HEIGHT = 18;
// Room for the name of a project, and between two bands.
const TITLE_HEIGHT = 20;
const BAND_GAP = 14;
const SWEEPS = 12;
// After a change of the lines, another order must have at most this share of the previous order's crossings.
const REORDER_BELOW = 0.7;

// `lines` are `{key, from, to}` with ends `{key, project}`; `previous` is an earlier result, whose order is preferred.
// Returns `boxes` by node key as `{column, top, height, project}`, `projects` by name as `{first, last, top, height}` with
// their outer columns, and `routes` by line key as `{column, heights, isReversed}`: the heights of a line in consecutive
// columns from left to right. A self-call has no route.
export function layOut(lines, previous) {
  const nodes = new Map();
  const node = ({ key, project }) => nodes.get(key) || nodes.set(key, { ...cell(key, 0, project), project, ins: [], outs: [], isNode: true }).get(key);
  const edges = [];
  for (const line of lines.toSorted((a, b) => a.key < b.key ? -1 : 1)) {
    const edge = { key: line.key, from: node(line.from), to: node(line.to), isReversed: false };
    if (edge.from === edge.to) {
      edge.from.above = LOOP_HEIGHT;
      continue;
    }
    edge.from.outs.push(edge);
    edge.to.ins.push(edge);
    edges.push(edge);
  }
  const sorted = breakCycles([...nodes.values()], edges);
  assignColumns(sorted);
  const columns = fillColumns(sorted, edges);
  reduceCrossings(columns, previous?.centres);
  const { height, projects } = stackBands(columns);
  for (const box of nodes.values()) {
    box.top = box.y - box.height / 2;
    assignPorts(box);
  }
  const routes = new Map(edges.map(({ key, from, links, isReversed }) =>
    [key, { column: from.column, heights: [links[0].start, ...links.map(link => link.end ?? link.right.y)], isReversed }]));
  return { boxes: nodes, projects, routes, height, columns: columns.length, centres: new Map(columns.flat().map(({ key, y }) => [key, y])) };
}

// A node, or the passage of a line through a column. `lefts` and `rights` are its links to the adjacent columns.
function cell(key, column, band) {
  return { key, column, band, lefts: [], rights: [], height: PASSAGE_HEIGHT, above: 0, index: 0, y: 0, isNode: false };
}

// Reverses the edges that close a cycle in a depth-first search, and returns the nodes in topological order.
function breakCycles(nodes, edges) {
  const finished = new Set(), entered = new Set();
  const visit = node => {
    if (entered.has(node)) return;
    entered.add(node);
    for (const edge of node.outs) {
      edge.isReversed = entered.has(edge.to) && !finished.has(edge.to);
      visit(edge.to);
    }
    finished.add(node);
  };
  nodes.toSorted((a, b) => a.ins.length - b.ins.length).forEach(visit);
  for (const node of nodes) Object.assign(node, { ins: [], outs: [] });
  for (const edge of edges) {
    if (edge.isReversed) [edge.from, edge.to] = [edge.to, edge.from];
    edge.from.outs.push(edge);
    edge.to.ins.push(edge);
  }
  return [...finished].reverse();
}

// Puts each node behind its callers, then moves it towards its callees if that shortens more lines than it lengthens.
// A caller of a project that nothing calls, such as a host, stands in the project's band, to the left of its box.
function assignColumns(sorted) {
  const visitors = sorted.filter(node => !node.project && !node.ins.length && node.outs.some(edge => edge.to.project));
  for (const node of visitors) node.band = node.outs.find(edge => edge.to.project).to.project;
  for (const node of sorted) node.column = Math.max(node.project && visitors.length ? 1 : 0, ...node.ins.map(edge => edge.from.column + 1));
  for (const node of sorted.toReversed()) {
    if (node.outs.length > node.ins.length && !visitors.includes(node)) node.column = Math.min(...node.outs.map(edge => edge.to.column)) - 1;
  }
}

// Splits edges into links between adjacent columns. The first order is depth-first, which draws trees without crossings.
function fillColumns(sorted, edges) {
  for (const edge of edges) {
    edge.links = [];
    for (let left = edge.from; left !== edge.to;) {
      const column = left.column + 1;
      const link = { left, right: column === edge.to.column ? edge.to : cell(`${column} ${edge.key}`, column, edge.to.band) };
      left.rights.push(link);
      link.right.lefts.push(link);
      edge.links.push(link);
      left = link.right;
    }
  }
  const columns = Array.from({ length: Math.max(-1, ...sorted.map(node => node.column)) + 1 }, () => []);
  const seen = new Set();
  const visit = item => {
    if (seen.has(item)) return;
    seen.add(item);
    columns[item.column].push(item);
    for (const link of item.rights) visit(link.right);
  };
  sorted.toReversed().filter(node => !node.ins.length).forEach(visit);
  for (const node of sorted) node.height = Math.max(NODE_HEIGHT, PORT_HEIGHT * node.ins.length + 4, EXIT_HEIGHT * node.outs.length);
  return columns;
}

const mean = (numbers, otherwise) => numbers.length ? numbers.reduce((sum, number) => sum + number) / numbers.length : otherwise;
const leftOf = item => item.lefts.map(link => link.left);
const rightOf = item => item.rights.map(link => link.right);
const around = item => [...leftOf(item), ...rightOf(item)];

// Projects by name, and then all other nodes.
const compareBands = (a, b) => a === b ? 0 : !a || b && a > b ? 1 : -1;

function sortColumn(column, weight) {
  for (const item of column) item.weight = weight(item);
  column.sort((a, b) => compareBands(a.band, b.band) || a.weight - b.weight).forEach((item, index) => item.index = index);
}

// Sorts each column by the mean position of its neighbours, in alternating directions, and keeps the best order.
function reduceCrossings(columns, centres) {
  const known = item => centres.get(item.key) ?? mean(around(item).map(other => centres.get(other.key)).filter(Number.isFinite), Number.MAX_VALUE);
  for (const column of columns) sortColumn(column, centres ? known : () => 0);
  let best = columns.map(column => [...column]);
  let fewest = crossings(columns) * (centres ? REORDER_BELOW : 1);
  for (let sweep = 0; sweep < SWEEPS && fewest > 0; sweep++) {
    const [order, neighbours] = sweep % 2 ? [columns.toReversed(), rightOf] : [columns, leftOf];
    const position = item => (item.index + 0.5) / columns[item.column].length;
    for (const column of order) sortColumn(column, item => mean(neighbours(item).map(position), position(item)));
    columns.forEach(swapNeighbours);
    const found = crossings(columns);
    if (found >= fewest) continue;
    fewest = found;
    best = columns.map(column => [...column]);
  }
  best.forEach((column, number) => sortColumn(columns[number] = column, () => 0));
}

// Crossings between the links of two cells of a column, if `upper` is above `lower`.
function crossingsOf(upper, lower) {
  let count = 0;
  for (const a of upper.lefts) for (const b of lower.lefts) count += a.left.index > b.left.index;
  for (const a of upper.rights) for (const b of lower.rights) count += a.right.index > b.right.index;
  return count;
}

function swapNeighbours(column) {
  const isBetterAbove = (lower, upper) => lower.band === upper.band && crossingsOf(lower, upper) < crossingsOf(upper, lower);
  for (let index = 1; index < column.length; index++) {
    for (let at = index; at > 0 && isBetterAbove(column[at], column[at - 1]); at--) {
      [column[at - 1], column[at]] = [column[at], column[at - 1]];
    }
  }
  column.forEach((item, index) => item.index = index);
}

function crossings(columns) {
  let count = 0;
  for (const column of columns) {
    const ends = column.flatMap(item => item.rights.map(link => link.right.index).sort((a, b) => a - b));
    for (let i = 1; i < ends.length; i++) for (let j = 0; j < i; j++) count += ends[j] > ends[i];
  }
  return count;
}

// Puts the bands below each other. Returns the total height, and the box of each project.
function stackBands(columns) {
  const projects = new Map();
  let top = 0;
  for (const band of [...new Set(columns.flat().map(item => item.band))].sort(compareBands)) {
    const part = columns.map(column => column.filter(item => item.band === band));
    assignHeights(part);
    const items = part.flat(), reach = item => item.height / 2 + NODE_GAP / 2;
    const shift = top + (band ? TITLE_HEIGHT : 0) - Math.min(...items.map(item => item.y - item.above - reach(item)));
    for (const item of items) item.y += Math.round(shift);
    const height = Math.ceil(Math.max(...items.map(item => item.y + reach(item)))) - top;
    const used = items.filter(item => item.project).map(item => item.column);
    if (band) projects.set(band, { first: Math.min(...used), last: Math.max(...used), top, height });
    top += height + BAND_GAP;
  }
  return { height: top - BAND_GAP, projects };
}

// Moves the cells of a band towards the height of their neighbours, in their order and without overlap.
function assignHeights(columns) {
  const sizes = columns.map(column => {
    let size = 0;
    for (const item of column) {
      const gap = item.isNode ? NODE_GAP / 2 : 0;
      item.y = item.packed = size + gap + item.above + item.height / 2;
      size = item.packed + item.height / 2 + gap;
    }
    return size;
  });
  // Some spare room straightens lines.
  const height = Math.max(0, ...sizes) + NODE_HEIGHT;
  columns.forEach((column, number) => column.forEach(item => item.y *= height / sizes[number]));
  for (let sweep = 0; sweep < SWEEPS; sweep++) {
    for (const column of sweep % 2 ? columns.toReversed() : columns) {
      // Cells that would overlap become a block, which moves by the mean of their shifts (pool adjacent violators).
      const blocks = [];
      for (const item of column) {
        const block = { items: [item], sum: mean(around(item).filter(other => other.band === item.band).map(other => other.y), item.y) - item.packed };
        while (blocks.length && blocks.at(-1).sum / blocks.at(-1).items.length > block.sum / block.items.length) {
          const upper = blocks.pop();
          block.items = upper.items.concat(block.items);
          block.sum += upper.sum;
        }
        blocks.push(block);
      }
      for (const { items, sum } of blocks) {
        const shift = Math.min(Math.max(0, sum / items.length), height - sizes[items[0].column]);
        for (const item of items) item.y = Math.round(item.packed + shift);
      }
    }
  }
}

function assignPorts({ lefts, rights, y, height }) {
  const offset = (links, index) => index - (links.length - 1) / 2;
  lefts.sort((a, b) => a.left.y - b.left.y).forEach((link, index) => link.end = y + PORT_HEIGHT * offset(lefts, index) + (lefts.length > 1 ? 4 : 0));
  const step = Math.min(PORT_HEIGHT, (height - 8) / rights.length);
  rights.sort((a, b) => a.right.y - b.right.y).forEach((link, index) => link.start = y + step * offset(rights, index));
}
